import asyncio
import threading
from pathlib import Path
from typing import IO

import pytest

from fdn.blobs.disk_threads import BlobThreadPool
from tests.unit.fdn.harness import virtual


@virtual
async def test_work_runs_elsewhere():
    threads = BlobThreadPool()
    assert await threads.run(threading.get_ident) != threading.get_ident()
    threads.close()


@virtual
async def test_cancelling_waits_for_the_end():
    threads = BlobThreadPool()
    began, go, done = threading.Event(), threading.Event(), []

    def work() -> None:
        began.set()
        go.wait(10)
        done.append(True)

    task = asyncio.ensure_future(threads.run(work))
    await asyncio.to_thread(began.wait, 10)
    task.cancel()
    asyncio.get_running_loop().call_soon(go.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert done
    threads.close()


@virtual
async def test_a_resource_opened_for_a_cancelled_caller_is_closed(tmp_path: Path):
    threads = BlobThreadPool()
    began, go = threading.Event(), threading.Event()
    opened: list[IO[bytes]] = []

    def work() -> IO[bytes]:
        began.set()
        go.wait(10)
        opened.append((tmp_path / "a").open("wb"))
        return opened[0]

    task = asyncio.ensure_future(threads.run(work))
    await asyncio.to_thread(began.wait, 10)
    task.cancel()
    asyncio.get_running_loop().call_soon(go.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert opened[0].closed
    threads.close()
