"""A class with `threads=1` and only plain methods is built on its thread."""

import asyncio
import signal
import sqlite3
import threading

import pytest

import fdn.sync

pytestmark = [pytest.mark.timeout(60), pytest.mark.filterwarnings("error::RuntimeWarning")]


class Device:
    def __init__(self) -> None:
        self.driver = sqlite3.connect(":memory:")

    def read(self) -> int:
        try:
            return self.driver.execute("select 7").fetchone()[0]
        finally:
            self.driver.close()


class DeviceWithNode(Device):
    def __init__(self, node: fdn.sync.Node) -> None:
        super().__init__()
        with pytest.raises(fdn.Error, match="would wait for itself"):
            node.call("device.read")


class MixedDevice(Device):
    async def read(self) -> int:
        return super().read()

    def plain(self) -> None: ...


def read(kind):
    async def main():
        async with fdn.Node() as node:
            node.serve("device", kind, threads=1)
            return await node.call("device.read", timeout=30)

    return asyncio.run(main())


@pytest.mark.parametrize("kind", [Device, DeviceWithNode, MixedDevice])
def test_a_method_uses_the_thread_bound_driver_of_its_constructor(kind):
    assert read(kind) == 7


@pytest.mark.parametrize(
    "need",
    [
        asyncio.get_running_loop,
        lambda: asyncio.create_task(asyncio.sleep(0)),
        lambda: signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2)),
    ],
)
def test_a_constructor_that_needs_the_loop_or_the_main_thread_runs_there(need):
    class Needy:
        def __init__(self) -> None:
            need()
            self.thread = threading.get_ident()

        def read(self) -> int:
            return self.thread

    assert read(Needy) == threading.get_ident()


def test_a_constructor_that_fails_for_another_reason_runs_once():
    runs = []

    class Broken(Device):
        def __init__(self) -> None:
            runs.append(None)
            raise OSError("no such device")

    with pytest.raises(OSError, match="no such device"):
        read(Broken)
    assert len(runs) == 1
