"""A node that starts while the rest of its cluster is down."""

import asyncio

import pytest

import fdn
from fdn.settings import DiscoverySettings
from fdn.testing import Cluster, virtual
from tests.integration.node.keyed import Keys


class Switch(fdn.Config):
    is_open: bool = True


def shop(seen):
    """Return an app that records the switch in each run of its service and its timer."""
    app = fdn.App("shop")

    def look(node: fdn.Node) -> None:
        seen.append(node.config(Switch).now.is_open)

    app.service("look")(look)
    app.every(1, at_once=True)(look)
    return app


def discovering(tmp_path, *names):
    (file := tmp_path / "nodes").write_text("".join(f"memory://{name}\n" for name in names))
    return {"join": (), "discovery": DiscoverySettings(sources=(f"file://{file}",))}


@pytest.mark.parametrize(("found", "has_keys"), [(None, True), ((), True), ((), False), (("n1", "n2", "state"), False)])
@virtual
async def test_a_lone_worker_serves_nothing_and_fails_to_start(tmp_path, found, has_keys):
    keys, seen = Keys(tmp_path / "keys"), []
    ways = {"join": ["memory://n1", "memory://state"]} if found is None else discovering(tmp_path, *found)
    own, other, user = ({"key_file": keys.of(it)} if has_keys else {} for it in ("n1", "n2", "shop"))
    async with Cluster(stateless=True) as cluster:
        workers = [cluster.make("n1", shop(seen), **ways, **own), cluster.make("n2", shop(seen), **ways, **other)]
        starts = [asyncio.create_task(it.start()) for it in workers[: 2 if found else 1]]
        await cluster.advance(6)
        with pytest.raises(fdn.Unreachable):
            await cluster.client("n1", timeout=2, **user).call("look")
        for start in starts:
            with pytest.raises(fdn.Unreachable, match="has met no state node"):
                await start
    assert not seen


@virtual
async def test_a_worker_runs_the_release_of_a_state_node_that_returns(tmp_path):
    async with Cluster() as cluster:
        state, seen = await cluster.start("state"), []
        await state.config(Switch).set(is_open=False)
        await state.stop()
        worker = cluster.make("n1", shop(seen), stateless=True, **discovering(tmp_path, "n1", "state"))
        starting = asyncio.create_task(worker.start())
        await cluster.advance(3)
        await cluster.start("state")
        await starting
        await cluster.client(worker).call("look")
        assert set(seen) == {False}


@pytest.mark.parametrize("listed", [("state", "n1", "n2"), ("n1",)])
@virtual
async def test_a_waiting_worker_lets_no_other_start(listed):
    async with Cluster() as cluster:
        state, seen = await cluster.start("state"), []
        await state.config(Switch).set(is_open=False)
        await state.stop()
        joins = {"n1": ("state", "n1", "n2"), "n2": listed}
        starting = asyncio.gather(
            *(
                cluster.make(name, shop(seen), stateless=True, join=[f"memory://{it}" for it in join]).start()
                for name, join in joins.items()
            )
        )
        await cluster.advance(6)
        assert not seen
        await cluster.start("state", join=())
        await starting
        await cluster.advance(1)
        assert set(seen) == {False}


@virtual
async def test_a_worker_starts_with_a_serving_worker_although_another_is_down():
    async with Cluster(stateless=True) as cluster:
        join = [f"memory://n{it}" for it in (1, 2, 3)]
        _, second, third = await asyncio.gather(*(cluster.start(f"n{it}", shop([]), join=join) for it in (1, 2, 3)))
        await asyncio.gather(second.stop(), third.stop())
        await (await cluster.start("n2", shop([]), join=join)).call("look@n1")


@pytest.mark.parametrize("listed", [("n1",), ("n1", "n2")])
@virtual
async def test_workers_start_with_a_node_that_their_join_lists(listed):
    async with Cluster(stateless=True) as cluster:
        join = [f"memory://{name}" for name in listed]
        first, _ = await asyncio.gather(*(cluster.start(name, shop([]), join=join) for name in ("n1", "n2")))
        await first.call("look@n2")


@virtual
async def test_a_member_that_only_joins_others_publishes_once_it_has_met_them(tmp_path):
    async with Cluster() as cluster:
        state = await cluster.start("state")
        await state.streams.create("orders", "orders.>")
        await state.stop()
        web = await cluster.start("web", data_dir="", **discovering(tmp_path, "state"))
        for publisher in (web, cluster.client(web, timeout=30)):
            with pytest.raises(fdn.Unreachable, match="has not met its cluster"):
                await publisher.publish("orders.new", 1, delivery="at_least_once")
        publishing = asyncio.ensure_future(web.publish("orders.new", 2))
        state = await cluster.start("state")
        await publishing
        assert [it.payload async for it in state.replay("orders.>")] == [2]


@virtual
async def test_a_lone_node_that_discovery_lists_publishes(tmp_path):
    async with Cluster() as cluster:
        web = await cluster.start("web", **discovering(tmp_path, "web"))
        events = await web.subscribe("news")
        await web.publish("news", 1)
        assert (await anext(events)).payload == 1


@virtual
async def test_a_call_to_a_node_that_cannot_join_is_unreachable():
    async with Cluster() as cluster:
        starting = asyncio.create_task(cluster.start("n2", join=["memory://n1"]))
        await cluster.advance(1)
        with pytest.raises(fdn.Unreachable, match="has not joined its cluster"):
            await cluster.client("n2", timeout=2).call("look")
        with pytest.raises(fdn.Unreachable):
            await starting
