"""The slots of `tasks.concurrency`, with real threads and worker processes."""

import asyncio
from typing import Any

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual
from fdn.workers.pool import WorkerPool


@virtual
async def test_a_pool_that_cannot_start_keeps_no_slot_takes_no_further_task_and_uses_no_retry(
    monkeypatch: pytest.MonkeyPatch,
):
    app = fdn.App()

    @app.task(processes=2, retries=0)
    def heavy(context: fdn.TaskContext) -> int:
        return context.attempt

    @app.task
    async def healthy() -> str:
        return "done"

    async def refuse(*_: Any) -> None:
        raise OSError("no memory")

    monkeypatch.setattr(WorkerPool, "_start_worker", refuse)
    async with Cluster(1, app=app, parts={"tasks": {"concurrency": 1}}) as cluster:
        first = await cluster[0].submit(heavy)
        await cluster.advance(5)
        second = await cluster[0].submit(heavy)
        await cluster.advance(30)
        assert await (await cluster[0].submit(healthy)).result(timeout=30) == "done"
        assert [await first.status(), await second.status()] == ["running", "waiting"]
        monkeypatch.undo()
        assert [await first.result(timeout=120), await second.result(timeout=120)] == [1, 1]


@pytest.mark.parametrize("processes", [0, 1])
@virtual
async def test_the_timeout_of_a_plain_def_pauses_while_it_waits_for_its_lent_slot(processes: int):
    app = fdn.App()

    @app.task
    async def other() -> None:
        await asyncio.sleep(1.5)

    @app.task
    async def child(node: fdn.Node) -> None:
        await node.submit(other)
        await asyncio.sleep(0.05)

    @app.task(timeout=1.2, retries=0, processes=processes)
    def parent(node: fdn.sync.Node) -> str:
        node.submit("child").result()
        return "done"

    async with Cluster(1, app=app, parts={"tasks": {"concurrency": 1}}) as cluster:
        assert await (await cluster[0].submit(parent)).result(timeout=30) == "done"
