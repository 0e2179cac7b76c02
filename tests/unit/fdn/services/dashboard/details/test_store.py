import pytest

import fdn
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import act, feed


@virtual
async def test_looking_does_not_start_consensus():
    async with Cluster(1) as cluster:
        for name in ("consensus", "claims", "keys", "key"):
            await feed(cluster[0], name, key="a")
        await cluster.advance(10)
        assert not (await feed(cluster[0], "consensus"))["begun"]


@virtual
async def test_pages_of_keys_skip_the_reserved_ones_and_survive_large_values():
    async with Cluster(1) as cluster:
        here, names = (
            cluster[0],
            [f"{prefix}{number:02}" for prefix in ("a", "fdn.", "fdn/", "z") for number in range(60)],
        )
        for name in names:
            await here.kv.put(name, b"\xff" * 2**20 if name >= "z55" else "text")
        rows, page = {}, {"next": ""}
        while page["next"] is not None:
            page = await feed(here, "keys", start=page["next"])
            rows |= page["rows"]
        assert list(rows) == names[:60] + names[180:]
        assert (rows["z59"]["form"], len(rows["z59"]["value"])) == ("binary excerpt", 160)
        for send, name in ((feed, "key"), (feed, "keys"), (act, "kv.put"), (act, "kv.delete")):
            with pytest.raises(fdn.Denied):
                await send(here, name, key="fdn/00", prefix="fdn/", value="", modified=0)
        with pytest.raises(fdn.Denied):
            await act(here, "kv.put", key="fdn.alerts/ledger", value="{}", modified=0)


@virtual
async def test_a_change_applies_only_to_the_revision_that_was_seen():
    async with Cluster(1) as cluster:
        here = cluster[0]
        await act(here, "kv.put", key="a", value="1", modified=0)
        seen = (await feed(here, "key", key="a"))["modified"]
        newer = await here.kv.put("a", "2")
        for name, modified in (("kv.put", 0), ("kv.put", seen), ("kv.delete", seen)):
            with pytest.raises(fdn.Conflict):
                await act(here, name, key="a", value="3", modified=modified)
        await act(here, "kv.delete", key="a", modified=newer)
        assert await feed(here, "key", key="a") == {"modified": 0}
        await act(here, "kv.put", key="a", value="2", modified=await here.kv.put("a", "1", ephemeral=True))
        assert [(row.value, bool(row.session)) for row in await here.kv.list("a")] == [(b"2", True)]


@virtual
async def test_a_node_without_a_log_shows_the_group_and_its_claims():
    async with Cluster(1, consensus=ConsensusSettings(voters_target=1, learners_target=0)) as cluster:
        await cluster[0].queue("mail").put("x")
        here = await cluster.start("n2")
        await cluster.advance(5)
        assert (await feed(here, "consensus"))["peers"]["n1"]["role"] == "leader"
        async with here.lock("report"):
            claims = await feed(here, "claims")
        assert (claims["claims"]["report lock"]["owners"], claims["queues"]["mail queue"]["items"]) == (["n2"], 1)
