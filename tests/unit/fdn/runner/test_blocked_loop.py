"""Code that blocks the loop past its time limit, in virtual time."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.testing.clock import VirtualLoop


@pytest.mark.parametrize("waits_again", [False, True])
@virtual
async def test_a_late_result_is_kept_and_only_a_later_wait_is_cancelled(waits_again: bool):
    app, loop, runs = fdn.App(), asyncio.get_running_loop(), list[str]()
    assert isinstance(loop, VirtualLoop)

    async def block(kind: str) -> str:
        runs.append(kind)
        loop.advance_clock(1)
        if waits_again:
            await asyncio.sleep(0.1)
        return kind

    @app.task(timeout=0.5, retries=0)
    async def job() -> str:
        return await block("task")

    @app.workflow
    async def order(flow: fdn.Flow) -> str:
        return await flow.step(block, "step", timeout=0.5)

    @app.actor("counter")
    class Counter:
        state: int

        async def add(self) -> None:
            self.state += 1
            await block("actor")

        async def read(self) -> int:
            return self.state

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        for function in (job, order):
            run = await node.submit(function)
            with pytest.raises(fdn.DeadlineExceeded, match="timeout") if waits_again else contextlib.nullcontext():
                assert await run.result(30) == runs[-1]
        assert await node.actor(Counter, "a").read() == 0
        with contextlib.suppress(fdn.DeadlineExceeded):
            await node.actor(Counter, "a", timeout=0.5).add()
        assert await node.actor(Counter, "a").read() == (0 if waits_again else 1)
    assert runs == ["task", "step", "actor"]
