import pytest

import fdn
from fdn.testing import Cluster, virtual

KEYS = [
    "\0",
    "a",
    "ab",
    "f",
    "fd",
    "fdn",
    "fdn-x",
    "fdn0",
    "fd\U0010ffff",
    "fig",
    "é",
    "\ud7ff",
    "\ue000",
    "\U0010ffff",
]
OWN = ["fdn.counter/invoices", "fdn/own"]


async def fill(kv, keys):
    for start in range(0, len(keys), 100):
        await kv.txn(then=[fdn.Put(key, "1") for key in keys[start : start + 100]])


async def keys_of(kv, among):
    return {row.key for row in await kv.list()} & set(among)


@virtual
async def test_a_prefix_spares_own_keys_unless_it_names_them():
    async with Cluster(3) as cluster, cluster.client() as client:
        for kv in (cluster[0].kv, cluster[2].kv, client.kv):
            for prefix in ("", "f", "fd", "fdn", "fdn.counter/", "fdn/o"):
                await fill(kv, KEYS + OWN)
                gone = [key for key in (OWN if len(prefix) > 3 else KEYS) if key.startswith(prefix)]
                result = await kv.txn(then=[fdn.Delete(prefix, prefix=True)])
                assert [[row.key for row in rows] for rows in result.rows] == [gone]
                assert await keys_of(kv, KEYS + OWN) == {*KEYS, *OWN} - set(gone)


@virtual
async def test_a_transaction_keeps_its_order_and_its_rows():
    steps = [fdn.Put("ü", "1"), fdn.Delete("f", True), fdn.Get("a"), fdn.Delete("", True), fdn.Put("new", "1")]
    async with Cluster(1) as cluster, cluster.client() as client:
        for kv in (cluster[0].kv, client.kv):
            await fill(kv, ["a", "fig", "new", *OWN])
            result = await kv.txn([{"key": "a", "value": "2"}], [fdn.Get("a")], steps, ttl="1h")
            assert [[row.key for row in rows] for rows in result.rows] == [[], ["fig"], ["a"], ["a", "new", "ü"], []]
            assert await keys_of(kv, ["a", "fig", "new", "ü", *OWN]) == {"new", *OWN}


@virtual
async def test_only_a_lone_deletion_may_exceed_one_transaction():
    keys = [chr(0x4E00 + it) for it in range(130)] + [f"k{it}" for it in range(1100)]
    async with Cluster(1) as cluster, cluster.client() as client:
        for kv in (cluster[0].kv, client.kv):
            await fill(kv, keys + OWN)
            with pytest.raises(fdn.BadRequest, match="to spare fdn's own keys"):
                await kv.txn(then=[fdn.Delete("", True), fdn.Put("a", "1")])
            result = await kv.txn(then=[fdn.Delete("", True)])
            assert (result.count, len(result.rows[0])) == (len(keys), 1000)
            assert await keys_of(kv, keys + OWN) == set(OWN)


@virtual
async def test_a_duplicate_request_gets_its_first_reply_and_deletes_nothing():
    async with Cluster(1) as cluster, cluster.client() as client:
        await fill(client.kv, KEYS)
        session = await client.call("fdn.session.open", {}, channel="coordination")
        then = [{"op": "delete", "key": "", "prefix": True}, {"op": "put", "key": "z", "value": "1"}]
        request = {"then": then, "session": session, "sequence": 1}
        first = await client.call("fdn.kv.txn", request, channel="coordination")
        await fill(client.kv, ["ö"])
        assert await client.call("fdn.kv.txn", request, channel="coordination") == first
        assert await cluster[0].kv.delete("", prefix=True) == 2
