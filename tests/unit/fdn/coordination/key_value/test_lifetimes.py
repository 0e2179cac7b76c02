"""A change of a value keeps the expiry and the owner of its key, before and after an upgrade is confirmed."""

import asyncio
import contextlib
import math

import pytest

import fdn
from fdn.runtime.membership.version_gate import OLDEST_VERSION
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True])
stages = pytest.mark.parametrize("is_confirmed", [False, True])
# Each changes the value 1 to 2.
CHANGES = {
    "update": lambda kv, key, **options: kv.update(key, int, lambda count: count + 1, **options),
    "cas": lambda kv, key, **options: kv.cas(key, "2", expected="1", **options),
    "add": lambda kv, key, **options: kv.txn(then=[fdn.Add(key)], **options),
}


@contextlib.asynccontextmanager
async def upgraded(is_confirmed):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("fdn.upgrade/stored", "")
        if not is_confirmed:
            identity = cluster[0]._identity
            await cluster.stop("n1")
            identity.confirm(OLDEST_VERSION)
            assert not (await cluster.start("n1"))._identity.may_write("key_rules")
        yield cluster
        if not is_confirmed:
            log = cluster[0]._kernel.consensus.started_member.group.log
            stored = b"".join(it.data for it in log.entries(1, log.last_index))
            assert b"Put/1" in stored
            assert not [tag for tag in (b"Replace/1", b"Add/2", b"Expire/1") if tag in stored]


@faces
@stages
@virtual
async def test_a_change_keeps_the_time_of_the_expiry_unless_it_states_another(is_client, is_confirmed):
    async with upgraded(is_confirmed) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        ttls = {"kept": None, "longer": 20, "for good": math.inf, "put": None}
        keys = {(name, case): f"k/{case}/{name}" for name in CHANGES for case in ttls}
        for key in keys.values():
            await kv.put(key, "1", ttl=10)
        await asyncio.sleep(6)
        for (name, case), key in keys.items():
            if case == "put":
                await kv.put(key, "1")  # leaves an outdated expiry record
            await CHANGES[name](kv, key, ttl=ttls[case])
        for wait_s, gone in ((3, ()), (2, ("kept",)), (16, ("kept", "longer"))):
            await asyncio.sleep(wait_s)
            assert await kv.list("k/", returns=int) == {key: 2 for (_, case), key in keys.items() if case not in gone}
        assert not await kv.list("fdn.ttl/")
        for name, change in CHANGES.items():  # too long for an expiry record
            await kv.put(name.ljust(1024), "1")
            await change(kv, name.ljust(1024))


@faces
@stages
@virtual
async def test_a_change_keeps_the_owner_or_is_refused_until_the_confirmation(is_client, is_confirmed):
    async with upgraded(is_confirmed) as cluster:
        owner, other = (cluster.client() if is_client else cluster[0]).kv, cluster.client().kv
        for name, change in CHANGES.items():
            for kv in (owner, other):
                await owner.put("k", "1", ephemeral=True)
                session = (await kv.get("k")).session
                is_refused = not is_confirmed and (kv is other or name == "add")
                with pytest.raises(fdn.Conflict, match="confirmed") if is_refused else contextlib.nullcontext():
                    await change(kv, "k")
                row = await kv.get("k")
                assert (row.session, row.value) == (session, b"1" if is_refused else b"2")
                await owner.put("k", "1", ephemeral=True)
                await change(kv, "k", ttl=math.inf)
                assert not (await kv.get("k")).session
        await owner.put("k", "1", ephemeral=True)
        await other.cas("k", "2", expected="1", ephemeral=False)
        assert not (await other.get("k")).session


@stages
@virtual
async def test_a_replacement_keeps_the_expiry_and_a_key_that_is_made_anew_does_not(is_confirmed):
    async with upgraded(is_confirmed) as cluster:
        kv = cluster.client().kv
        await kv.txn(then=[fdn.Put("k/a", "1"), fdn.Put("k/b", "1")], ttl=5)
        result = await kv.txn(then=[{"op": "replace", "key": "k/a", "value": "2"}, fdn.Delete("k/b"), fdn.Add("k/b")])
        assert (len(result.rows), await kv.list("k/", returns=int)) == (3, {"k/a": 2, "k/b": 1})
        await asyncio.sleep(6)
        with contextlib.nullcontext() if is_confirmed else pytest.raises(fdn.Conflict):
            await kv.txn(then=[{"op": "replace", "key": "k/a", "value": "3"}])
        assert await kv.list("k/", returns=int) == {"k/b": 1}


@virtual
async def test_a_counter_expires_while_additions_never_pause():
    async with Cluster(3) as cluster:
        for pair in ((0, 1), (0, 2), (1, 2)):
            cluster.slow(*pair, 0.05)
        created = await cluster[0].kv.put("hits", "0", ttl=1)
        ends_at = asyncio.get_running_loop().time() + 2

        async def count(number):
            await asyncio.sleep(number / 50)
            while asyncio.get_running_loop().time() < ends_at:
                await cluster[number % 3].kv.txn(then=[fdn.Add("hits")])

        await asyncio.gather(*map(count, range(9)))
        assert (await cluster[0].kv.get("hits")).created > created


@virtual
async def test_a_cluster_without_a_disk_changes_an_ephemeral_key():
    async with Cluster(1, data_dir="") as cluster:
        await cluster[0].kv.put("k", "1", ephemeral=True)
        assert await CHANGES["update"](cluster.client().kv, "k") == 2
        with pytest.raises(fdn.ConfigError, match="data_dir"):
            await CHANGES["update"](cluster[0].kv, "k", ttl=math.inf)
