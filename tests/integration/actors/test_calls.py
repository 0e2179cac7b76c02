"""The order of one caller's calls, their placement in a rollout, and the effects that commit with a call."""

import asyncio
import contextlib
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

        def add(self, number: int) -> Any:
            self.state.append(number)
            return self.state

        def close(self, then: str) -> Any:
            self.me.alarm(self.add, 7, after=1)
            self.me.delete()
            if then == "alarm":
                self.me.alarm(self.add, 1, after=1)
            elif then == "append":
                self.state.append(1)
            elif then:
                self.state = {"same": self.state, "new": [1], "empty": []}[then]
            return self.state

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


@pytest.mark.long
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


@pytest.mark.parametrize(
    ("then", "state"), [("", None), ("empty", None), ("new", [1]), ("same", [0]), ("alarm", [1]), ("append", [0])]
)
@virtual
async def test_a_state_or_an_alarm_after_a_delete_begins_a_fresh_actor(then, state):
    async with Cluster(1, app=log_app()) as cluster:
        node = cluster[0]
        await node.actor("log", "a").add(0)
        with pytest.raises(fdn.BadRequest, match=r"after me\.delete") if then == "append" else contextlib.nullcontext():
            await node.actor("log", "a").close(then)
        await node.actors.stop("log", "a")
        await cluster.advance(15)
        assert bool(await node.actors.ls("log")) == bool(state)
        assert await node.actor("log", "a").add(2) == [*(state or ()), 2]


@pytest.mark.parametrize("is_saved", [True, False])
@pytest.mark.parametrize("through", ["method", "service"])
@virtual
async def test_a_delay_commits_with_the_call_of_a_saved_actor(is_saved, through):
    app, sent = fdn.App(), []

    @app.task
    async def mail(fails: bool) -> None:
        sent.append(fails)

    @app.service("post")
    async def post(fails: bool) -> None:
        await mail.delay(fails).aget()

    @app.actor("cart")
    class Cart:
        if is_saved:
            state: int

        def method(self, fails: bool) -> None:
            mail.delay(fails)
            if fails:
                raise fdn.Conflict("refused")

        async def service(self, fails: bool, node: fdn.Node) -> None:
            await node.call("post", fails)
            if fails:
                raise fdn.Conflict("refused")

    async with Cluster(1, app=app) as cluster:
        call = getattr(cluster[0].actor("cart", "a"), through)
        with pytest.raises(fdn.Conflict):
            await call(True)
        await call(False)
        await cluster.advance(10)
    assert sorted(sent) == ([False] if is_saved and through == "method" else [False, True])


@virtual
async def test_a_result_that_breaks_its_annotation_is_reported_as_a_call_that_has_run():
    app = fdn.App()

    @app.actor("box")
    class Box:
        async def put(self) -> int: ...

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.BadRequest, match=r"box/a\.put has run, but its result"):
            await cluster[0].actor(Box, "a").put()
