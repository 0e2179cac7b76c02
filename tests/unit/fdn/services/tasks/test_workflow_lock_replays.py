"""A replay is back inside the block of a lock before anything cancels the code there."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual

UNCACHED = {"tasks": {"cache_bytes_max": 0}}


def shop(effects: list[str], cause: str, *, locks: str = "a", timeout: float = 999) -> fdn.App:
    """Return an app whose workflow begins a step of 3 s under `locks`. A time limit or a race ends it after 1 s."""
    app = fdn.App("shop")

    async def do(what: str, seconds: float = 0) -> str:
        await asyncio.sleep(seconds)
        effects.append(what)
        return what

    async def undo(what: str) -> None:
        effects.append(f"-{what}")

    @app.workflow
    async def order(flow: fdn.Flow, node: fdn.Node) -> None:
        async def branch() -> None:
            async with contextlib.AsyncExitStack() as stack:
                for name in locks:
                    await stack.enter_async_context(node.lock(name, timeout=timeout))
                try:
                    await flow.step(do, "rent", 3, undo=undo if cause == "undone" else None)
                finally:
                    await flow.step(do, "stop", 2)

        if cause == "race":
            await flow.race(branch(), flow.sleep(1))
        else:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(branch(), None if cause == "operator" else 1)
        await flow.sleep(5)

    return app


@virtual
async def test_a_stored_time_limit_waits_for_the_stand_in():
    async with Cluster(1, app=shop(effects := [], "undone"), parts=UNCACHED) as cluster:
        await (await cluster[0].submit("order")).result(30)
        assert effects == ["rent", "-rent", "stop"]


@pytest.mark.parametrize("locks", ["a", "ab"])
@pytest.mark.parametrize("cause", ["limit", "race", "operator"])
@virtual
async def test_a_crash_inside_the_block_does_not_skip_its_cleanup(cause, locks):
    async with Cluster(1, app=shop(effects := [], cause, locks=locks)) as cluster, cluster.client(timeout=60) as client:
        run = await client.submit("order")
        await cluster.advance(1)
        if cause == "operator":
            await run.cancel()
        await cluster.advance(1)
        cluster.crash(0)
        await cluster.start(0)
        await cluster.advance(90)
        assert (await run.status(), effects) == ("cancelled" if cause == "operator" else "succeeded", ["stop"])


@virtual
async def test_a_time_limit_ends_the_wait_for_a_lock_that_the_workflow_never_had():
    async with Cluster(1, app=shop(effects := [], "limit"), parts=UNCACHED) as cluster, cluster[0].lock("a"):
        await (await cluster[0].submit("order")).result(10)
        assert effects == []


@virtual
async def test_the_cleanup_outwaits_a_rival_that_has_got_the_lock_after_a_crash():
    app = shop(effects := [], "operator", timeout=1)
    async with Cluster(1, app=app) as cluster, cluster.client(timeout=60) as client:
        run = await client.submit("order")
        await cluster.advance(1)
        rival = asyncio.create_task((lock := client.lock("a", timeout=999)).acquire())
        await run.cancel()
        await cluster.advance(1)
        cluster.crash(0)
        await cluster.start(0)
        await rival
        await cluster.advance(20)
        assert effects == []
        await lock.release()
        await cluster.advance(5)
        assert (await run.status(), effects) == ("cancelled", ["stop"])
