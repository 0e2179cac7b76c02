"""The order of one caller's calls, their placement in a rollout, and the reports about doubtful calls."""

import asyncio
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, virtual


def log_app(has_new_method: bool = False, version: int = 1) -> fdn.App:
    app = fdn.App()

    @app.actor("log", version=version)
    class Log:
        state: list[int]
        me: fdn.ActorContext
        node: fdn.Node

        def add(self, number: int) -> Any:
            self.state.append(number)
            return self.state

        async def pass_on(self, call_id: str) -> None:
            await self.node.actor("log", "inner", id=call_id).add(1)
            await asyncio.sleep(2)

        def close(self, state: list[int], has_alarm: bool) -> None:
            self.me.alarm(self.add, 1, after=1)
            self.me.delete()
            self.state = state
            if has_alarm:
                self.me.alarm(self.add, 1, after=1)

        if has_new_method:

            def new(self) -> None: ...

    return app


@virtual
async def test_the_calls_of_one_caller_to_an_actor_that_is_not_in_memory_run_in_order():
    async with Cluster(3, app=log_app()) as cluster, cluster.client() as client:
        await client.actor("log", "first").add(0)
        await cluster.advance(10)
        for key in range(6):
            replies = await asyncio.gather(*map(client.actor("log", key).add, range(20)))
            assert replies[-1] == [*range(20)]


@virtual
async def test_a_call_of_a_new_method_starts_its_actor_on_a_node_that_has_the_method():
    async with Cluster(2, app=log_app()) as cluster, cluster.client() as client:
        await cluster.start("n3", log_app(has_new_method=True))
        await client.actor("log", "first").add(0)
        await cluster.advance(10)
        await asyncio.gather(*(client.actor("log", key, timeout=5).new() for key in range(12)))


@pytest.mark.parametrize("returns", [True, False])
@virtual
async def test_a_call_waits_for_the_restart_of_the_only_node_with_its_version(returns):
    async with Cluster(2, app=log_app()) as cluster, cluster.client() as client:
        await cluster.start("n3", log_app(version=2))
        log = client.actor("log", "a", timeout=20)
        await log.add(0)
        await cluster.advance(10)
        await client.actors.move("log", "a", to="n3")
        await log.add(1)
        await cluster.stop("n3")
        call = asyncio.create_task(log.add(2))
        await cluster.advance(3)
        if returns:
            await cluster.start("n3")
            assert await call == [0, 1, 2]
        else:
            with pytest.raises(fdn.VersionMismatch):
                await call


@pytest.mark.parametrize(("call_id", "kills"), [("", True), ("", False), ("order-1", True)])
@virtual
async def test_a_repeated_method_that_calls_an_actor_without_an_id_warns(call_id, kills, caplog):
    async with Cluster(3, app=log_app()) as cluster, cluster.client() as client:
        outer = client.actor("log", "outer", timeout=60)
        await outer.add(0)
        await cluster.advance(10)
        await client.actors.move("log", "outer", to="n3")
        call = asyncio.create_task(outer.pass_on(call_id))
        await cluster.advance(1)
        if kills:
            cluster.kill("n3")
        await call
    assert ("inner_call_repeated" in caplog.text) == (kills and not call_id)


@pytest.mark.parametrize(("state", "has_alarm"), [([], False), ([1], False), ([], True)])
@virtual
async def test_a_new_state_or_alarm_after_a_delete_warns(state, has_alarm, caplog):
    async with Cluster(1, app=log_app()) as cluster:
        await cluster[0].actor("log", "a").close(state, has_alarm)
        assert await cluster[0].actor("log", "a").add(2) == [2]
    assert ("change_after_delete" in caplog.text) == bool(state or has_alarm)


@virtual
async def test_a_result_that_breaks_its_annotation_is_reported_as_a_call_that_has_run():
    app = fdn.App()

    @app.actor("box")
    class Box:
        async def put(self) -> int: ...

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.BadRequest, match=r"box/a\.put has run, but its result"):
            await cluster[0].actor(Box, "a").put()
