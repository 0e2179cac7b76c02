import asyncio
import sqlite3
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from fdn.errors import Corrupt
from fdn.services.log.disk import StoreFault, StreamDisk
from fdn.services.log.settings import StreamingSettings
from fdn.testing import until, virtual


@virtual
async def test_a_failed_write_is_retried_in_order_with_the_waiting_writes():
    store, done, problems = Mock(path=Path("file")), [], []
    store.write.side_effect = [sqlite3.OperationalError("disk I/O error"), None]
    store.usage.return_value = (0, 2**40)
    disk = StreamDisk(store, StreamingSettings(), asyncio.get_running_loop(), lambda: problems.append(disk.problem))
    for number in range(3):
        disk.write(number, lambda number=number: done.append(number))
    await until(lambda: done == [0, 1, 2])
    assert [call.args[0] for call in store.write.call_args_list] == [[0], [0, 1, 2]]
    store.usage.return_value = (0, 1000)
    await disk.run(disk.measure)
    with pytest.raises(Corrupt):
        await disk.run(Mock(side_effect=sqlite3.DatabaseError("malformed")))
    await disk.close()
    assert problems == [
        "file cannot be written: disk I/O error",
        "",
        "the disk of file is full (streaming.reserve_bytes=64MiB)",
        "file is damaged: malformed",
    ]


def test_a_disk_that_finishes_nothing_is_reported_and_does_not_keep_the_node_from_stopping(monkeypatch):
    monkeypatch.setattr("fdn.services.log.disk._WATCH_S", 0.01)
    store, thawed = Mock(path=Path("file")), threading.Event()
    store.write.side_effect = lambda _: thawed.wait()
    store.usage.return_value, settings = (0, 1), Mock(hang_after_s=0.03, reserve_bytes=0, disk_bytes_max=0)

    async def hang():
        reported = asyncio.Event()
        disk = StreamDisk(store, settings, asyncio.get_running_loop(), reported.set, is_virtual=False)
        disk.write(1)
        await reported.wait()
        await disk.close()
        return disk

    disk = asyncio.run(hang())
    assert (disk.fault, store.close.called) == (StoreFault.HANGING, False)
    thawed.set()
    disk._thread.join()
