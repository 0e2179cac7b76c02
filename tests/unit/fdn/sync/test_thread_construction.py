"""A class with `threads=1` and only plain methods is built on its thread."""

import asyncio
import contextlib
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


@pytest.mark.parametrize("debug", ["", "1"])
@pytest.mark.parametrize(
    "need",
    [
        lambda node: asyncio.get_event_loop().call_later(60, print),
        lambda node: asyncio.create_task(asyncio.sleep(0)),
        lambda node: node.serve("other", lambda: 1),
        lambda node: asyncio.ensure_future(node.publish("built", 1)),
    ],
)
def test_a_constructor_that_needs_the_loop_runs_once(need, debug, monkeypatch):
    monkeypatch.setenv("PYTHONASYNCIODEBUG", debug)
    runs = []

    class Needy(Device):
        def __init__(self, node: fdn.Node) -> None:
            runs.append(None)
            need(node)
            super().__init__()

        def read(self) -> int:
            assert asyncio._get_running_loop() is None
            return super().read()

    assert (read(Needy), len(runs)) == (7, 1)


def insist_on_main_thread():
    assert threading.current_thread() is threading.main_thread()


@pytest.mark.parametrize(
    "need",
    [
        lambda: signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2)),
        lambda: asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, print),
        insist_on_main_thread,
    ],
)
def test_a_constructor_that_needs_the_main_thread_fails_once_and_its_remedy_works(need):
    runs = []

    class Strict:
        def __init__(self) -> None:
            runs.append(None)
            need()

        def read(self) -> int:
            return 7

    async def main():
        async with fdn.Node() as node:
            with pytest.raises((ValueError, RuntimeError, AssertionError), match="serve an instance"):
                node.serve("device", Strict, threads=1)
            assert len(runs) == 1
            node.serve("device", Strict(), threads=1)
            assert await node.call("device.read", timeout=30) == 7

    asyncio.run(main())


def test_a_constructor_that_refuses_a_running_loop_fails_once():
    runs = []

    class Blocking(Device):
        def __init__(self) -> None:
            runs.append(None)
            with contextlib.closing(asyncio.sleep(0)) as coroutine:
                asyncio.run(coroutine)

    with pytest.raises(RuntimeError, match="first call of a method"):
        read(Blocking)
    assert len(runs) == 1


def test_a_constructor_that_fails_for_another_reason_runs_once():
    runs = []

    class Broken(Device):
        def __init__(self) -> None:
            runs.append(None)
            raise OSError("no such device")

    with pytest.raises(OSError, match="no such device"):
        read(Broken)
    assert len(runs) == 1
