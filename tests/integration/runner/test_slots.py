"""The slots of `tasks.concurrency`, with real threads and worker processes."""

import asyncio
import threading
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


@pytest.mark.long(keep_one_in=2)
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


@pytest.mark.parametrize("face", ["node", "client"])
def test_a_plain_def_that_waits_for_a_task_ends_at_its_timeout(face: str):
    app, has_ended = fdn.App(), threading.Event()

    @app.task(timeout="100ms")
    def parent(node: fdn.sync.Node) -> None:
        try:
            (node if face == "node" else client).tasks.run("unserved", "child").result()
        finally:
            has_ended.set()

    with fdn.sync.Node(app, data_dir=":temp:") as own, fdn.sync.Client(own.endpoint) as client:
        client.submit("unserved", id="child")
        with pytest.raises(fdn.DeadlineExceeded):
            own.submit(parent).result()
        assert has_ended.wait(10)  # one poll for the child's end lasts 20 s
