import asyncio

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import ask, journal, loaded, started


async def outcome(config):
    async with asyncio.timeout(60):
        while (release := (await config.history(1))[0]).state == "trial":  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    return release


@pytest.mark.long
@virtual
async def test_a_harmful_value_is_reverted_and_a_harmless_one_stays():
    async with started() as (cluster, configs):
        async with loaded(cluster.nodes):
            for values, state in (
                ({"share": 0.3}, "reverted"),
                ({"batch": 5}, "reverted"),
                ({"open": False}, "stable"),
            ):
                before = configs[0].now
                await configs[0].set(values, first=0.2, watch="3s")
                assert sum(it.now != before for it in configs) == 1
                with pytest.raises(fdn.Conflict, match="on trial"):
                    await configs[1].set(values)
                ended = await outcome(configs[0])
                await cluster.advance(0.2)
                assert (ended.state, {it.now == before for it in configs}) == (state, {state == "reverted"})
                assert "p99" in ended.evidence
                assert ended.evidence in await journal(cluster[0])
        (name,) = (await configs[0].set(batch=3, watch="10m")).nodes
        cluster.kill(name)
        assert "does not answer" in (await outcome(configs[name == "n1"])).evidence


@virtual
async def test_learning_keeps_what_is_better_and_suggest_changes_nothing():
    async with started(2) as (cluster, (config, _)), loaded(cluster.nodes):
        assert ((await ask(cluster[0], "suggest", path="shop.batch"))["next"], await config.history()) == (2, [])
        await ask(cluster[0], "learn", path="shop.batch", watch_s=1)
        await cluster.advance(7)
        found = await ask(cluster[1], "suggest", path="shop.batch")
        assert [(it["tried"], it["kept"]) for it in found["experiments"]] == [(2, True), (3, False)]
        assert (found["next"], found["best"], config.now.batch) == (None, [{"load": 16, "value": 2}], 2)
        await config.set(batch=4)
        assert not (await ask(cluster[0], "status"))["learning"]


@virtual
async def test_a_worse_version_gets_a_warning():
    async def slow(number):
        await asyncio.sleep(0.03)

    async with fdn.testing.Cluster(2, parts={"config": {"deployment_watch_s": 10}}) as cluster:
        cluster[0].serve("pay", lambda number: None, version="1")
        await cluster.settle()
        cluster[1].serve("pay", slow, version="2")
        async with loaded(cluster.nodes, "pay"):
            await cluster.advance(3)
        assert "pay 2 on n2 is worse than 1; call.in pay" in await journal(cluster[0])
