import pytest

import fdn
from fdn.testing import until, virtual
from tests.unit.fdn.services.config.shop import Shop, ask, journal, started


@pytest.mark.long
@virtual
async def test_a_cut_off_node_goes_on_and_its_changes_are_offered_or_merged():
    async with started() as (cluster, (one, _, cut)):
        await one.set(batch=2, flags={"a": False})
        cluster.partition([2])
        with pytest.raises(fdn.NoQuorum, match="override"):
            await cut.set(batch=3, banner="both")
        assert (await one.set(banner="ours", flags={"a": True})).silent == ("n3",)
        assert (await cut.set(banner="theirs", flags={"a": False, "b": True})).state == "pending"
        await cut.override(open=False, ttl="10s")
        assert (cut.now.batch, cut.now.banner, cut.now.open) == (2, "theirs", False)
        assert [it.number for it in await cut.history()] == [1]
        cluster.heal()
        await until(lambda: one.now.flags == cut.now.flags == {"a": True, "b": True})
        assert one.now.open
        await until(lambda: cut.now.open)
        conflict = (await one.history())[0].conflicts[0]
        assert (conflict.ours, conflict.theirs, conflict.kept) == ("ours", "theirs", "theirs")
        told = await journal(cluster[0])
        assert '"ours" met the cut-off edit "theirs"' in told
        assert "fdn config keep shop.open" in told
        await ask(cluster[0], "keep", path="shop")
        assert (one.now.open, cut.now.open, (await ask(cluster[2], "status"))["overrides"]) == (False, False, [])


@pytest.mark.long
@virtual
async def test_a_node_without_a_verdict_leaves_its_trial():
    async with started(preset="wan") as (cluster, configs):
        (name,) = (await configs[0].set(batch=2, watch=5)).nodes
        for node in cluster.nodes:
            if node.name != name:
                cluster.kill(node)
        assert cluster[name].config(Shop).now.batch == 2
        await cluster.advance(61)
        assert cluster[name].config(Shop).now.batch == 1
        cluster.kill(name)
        assert (await cluster.start(name)).config(Shop).now.batch == 1


@virtual
async def test_ended_overrides_free_capacity_and_running_ones_do_not():
    async with started(2, parts={"config": {"release_bytes_max": 1024}}) as (cluster, (one, two)):
        await one.override(banner="x" * 600, node="n1", ttl=1)
        with pytest.raises(fdn.BadRequest, match="release_bytes_max"):
            await two.override(banner="y" * 600, node="n2")
        await cluster.advance(1.1)
        await two.override(banner="y" * 600, node="n2")
        for node in cluster.nodes:
            assert [it["path"] for it in (await ask(node, "status"))["overrides"]] == ["shop.banner@n2"]
        assert "is forgotten" in await journal(cluster[0])


@virtual
async def test_an_override_of_the_majority_covers_a_node_that_joins_later():
    async with started() as (cluster, (one, _, cut)):
        cluster.partition([2])
        await one.override(open=False, ttl="5m")
        await one.override(batch=3, node="n1")
        await cut.override(mode="fast")
        cluster.heal()
        await until(lambda: not cut.now.open)
        late = (await cluster.start()).config(Shop)
        assert (late.now.open, late.now.batch, late.now.mode) == (False, 1, "safe")
        await ask(cluster[0], "drop", path="shop.open")
        assert late.now.open


@virtual
async def test_keeping_a_section_spares_a_release_that_is_newer_than_an_ended_override():
    async with started(1) as (cluster, (config,)):
        await config.override(batch=5, ttl=1)
        await cluster.advance(2)
        await config.set(batch=2)
        await config.override(open=False)
        assert "keep shop.batch" in (await ask(cluster[0], "keep", path="shop"))["notes"][0]
        assert (config.now.batch, config.now.open) == (2, False)
        await ask(cluster[0], "keep", path="shop.batch")
        assert config.now.batch == 5
