"""Tasks on real threads and worker processes, through the blocking faces."""

import asyncio
import os
import threading
import time
from collections.abc import Iterator

import pytest

import fdn
import fdn.sync

app = fdn.App()
ended = threading.Event()


@app.task(timeout=0.2)
def spin() -> None:
    try:
        while True:
            time.sleep(0.005)
    finally:
        ended.set()


@app.task(timeout=0.05, retries=1, backoff=0)
async def dawdle() -> None:
    await asyncio.Event().wait()


@app.task(processes=1, timeout=30)
def compute(action: str, task: fdn.TaskContext) -> int:
    if action == "die":
        os._exit(3)
    task.progress(os.getpid())
    if action == "hang":
        threading.Event().wait()
    return os.getpid()


@pytest.fixture(scope="module")
def node() -> Iterator[fdn.sync.Node]:
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", parts={"tasks": {"crashes_max": 3}}) as running:
        yield running


def test_a_timeout_ends_a_thread_and_a_coroutine(node: fdn.sync.Node):
    with pytest.raises(fdn.DeadlineExceeded, match="passed its timeout of 200ms"):
        node.submit(spin).result(30)
    assert ended.wait(30)
    run = node.submit(dawdle)
    with pytest.raises(fdn.DeadlineExceeded, match="passed its timeout"):
        run.result(30)
    assert run.info().attempts == 2


def test_a_worker_process_is_killed_by_cancel_and_its_death_counts_as_a_crash(node: fdn.sync.Node):
    with fdn.sync.Client(node.endpoint) as client:
        hanging = client.submit(compute, "hang")
        while (info := hanging.info()).progress is None:
            assert not info.is_finished
            time.sleep(0.02)
        assert hanging.cancel()
        assert client.submit(compute, "return").result(30) not in (os.getpid(), info.progress.done)
        dying = client.submit(compute, "die")
        with pytest.raises(fdn.Error, match="crashed in 3 runs"):
            dying.result(30)
        assert client.tasks.get(dying.id).attempts == 0
