import asyncio
import linecache
import sys
import threading

import pytest

from fdn.runtime.control.data_side import LoopSide
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.membership.view import EMPTY_VIEW, View
from fdn.testing import eventually


def test_everything_is_handed_to_the_users_loop_in_order():
    got: list[object] = []

    async def main() -> None:
        done = asyncio.Event()

        def on_beat() -> None:
            got.append(threading.get_ident())
            done.set()

        side = LoopSide(
            asyncio.get_running_loop(),
            threading.get_ident(),
            lambda view: got.append(view),
            lambda fact: got.append(fact),
            on_beat,
        )

        def control() -> None:
            side.view_changed(EMPTY_VIEW)
            side.fact(Fact(1.0))
            side.beat()

        thread = threading.Thread(target=control)
        thread.start()
        async with asyncio.timeout(20):
            await done.wait()
        thread.join()

    asyncio.run(main())
    assert got == [EMPTY_VIEW, Fact(1.0), threading.get_ident()]


def test_a_loop_that_is_behind_gets_the_newest_view_alone():
    got: list[View] = []

    async def main() -> None:
        side = LoopSide(asyncio.get_running_loop(), 0, got.append, lambda _: None, lambda: None)
        newest = View({}, {})
        side.view_changed(EMPTY_VIEW)
        side.view_changed(newest)
        await asyncio.sleep(0)
        side.view_changed(EMPTY_VIEW)
        await asyncio.sleep(0)
        assert [id(view) for view in got] == [id(newest), id(EMPTY_VIEW)]

    asyncio.run(main())


def test_the_code_that_blocks_the_loop_is_named():
    async def main() -> str:
        me = threading.get_ident()
        side = LoopSide(asyncio.get_running_loop(), me, lambda _: None, lambda _: None, lambda: None)
        found: list[str] = []
        held = threading.Event()

        def look() -> None:
            assert held.wait(20)
            found.append(side.blocking_code())

        thread = threading.Thread(target=look)
        thread.start()

        def holds_the_loop() -> None:
            held.set()
            while not found and thread.is_alive():
                pass

        holds_the_loop()
        thread.join(20)
        return found[0]

    linecache.clearcache()
    where = asyncio.run(main())
    assert "holds_the_loop (test_data_side.py:" in where
    assert "called from" in where
    assert not any(name.endswith("test_data_side.py") for name in linecache.cache)  # no file was read for it


def test_naming_it_reads_no_source_file():
    linecache.clearcache()
    loop = asyncio.new_event_loop()
    side = LoopSide(loop, threading.get_ident(), lambda _: None, lambda _: None, lambda: None)
    assert "test_naming_it_reads_no_source_file" in side.blocking_code()
    assert not linecache.cache  # the control plane's loop would stand meanwhile
    loop.close()


def test_a_thread_that_is_gone():
    loop = asyncio.new_event_loop()
    side = LoopSide(loop, -1, lambda _: None, lambda _: None, lambda: None)
    assert side.blocking_code() == "its thread is gone"
    loop.close()


def test_a_closed_loop_gets_no_notifications():
    loop = asyncio.new_event_loop()
    loop.close()
    got: list[object] = []
    side = LoopSide(loop, 0, got.append, got.append, lambda: got.append(None))
    side.view_changed(EMPTY_VIEW)
    side.fact(Fact(1.0))
    side.beat()
    assert got == []


@pytest.mark.skipif(sys.platform != "linux", reason="other systems wake the loop for every beat")
def test_a_sleeping_loop_is_not_woken_unless_it_has_chores_and_a_blocked_one_is_noticed():
    asyncio.run(beat_a_sleeping_and_a_blocked_loop())


async def beat_a_sleeping_and_a_blocked_loop():
    loop, chores = asyncio.get_running_loop(), []
    done = threading.Event()
    side = LoopSide(loop, threading.get_ident(), print, print, done.set, lambda: bool(chores))
    blocked, released = threading.Event(), threading.Event()

    def control():
        eventually("the loop counts as idle", side.beat)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(20)  # behind the beats that were posted
        done.clear()
        chores.append("a link")
        eventually("the chores are done", lambda: side.beat() and done.is_set())
        chores.clear()
        eventually("the loop counts as idle again", side.beat)
        loop.call_soon_threadsafe(lambda: (blocked.set(), released.wait(20)))
        assert blocked.wait(20)
        answers = [side.beat() for _ in range(3)]
        released.set()
        return answers

    assert await loop.run_in_executor(None, control) == [False] * 3


def test_a_row_of_facts_wakes_the_loop_once_and_survives_a_failing_reader():
    class Loop:
        def __init__(self):
            self.callbacks, self.faults = [], []
            self.call_soon_threadsafe, self.call_exception_handler = self.callbacks.append, self.faults.append

    loop, read = Loop(), []
    side = LoopSide(loop, 0, print, lambda fact: read.append(1 / fact), print)
    for fact in (1, 0, 2):
        side.fact(fact)
    (callback,) = loop.callbacks
    callback()
    assert (read, len(loop.faults)) == ([1.0, 0.5], 1)
    side.fact(4)
    assert len(loop.callbacks) == 2
