import asyncio
from typing import Any

import pytest

from fdn.runtime.loops.core_pump import CorePump
from fdn.topologies.swim import Tick
from tests.unit.fdn.harness import VirtualLoop, until, virtual


class Echo:
    """A core that asks for what it is told, and for a tick at `due`."""

    def __init__(self) -> None:
        self.inputs: list[tuple[Any, float]] = []
        self.due: float | None = None

    def handle(self, input: Any, now: float) -> list[Any]:
        self.inputs.append((input, now))
        if isinstance(input, Tick):
            self.due = None
            return ["tick"]
        if input == "bad":
            raise ValueError("bad")
        return list(input) if isinstance(input, list) else []

    def next_deadline(self) -> float | None:
        return self.due


@virtual
async def test_effects_come_in_order_and_inputs_that_arise_wait_for_their_end():
    done: list[str] = []
    pump = CorePump(asyncio.get_running_loop(), lambda: done.append("settled"))
    core = Echo()

    def carry_out(effect: str) -> None:
        done.append(effect)
        if effect == "a":
            driven.feed(["later"])

    driven = pump.drive(core, carry_out, lambda: done.append("after"))
    driven.feed(["a", "b"])
    assert done == ["a", "b", "after", "later", "after", "settled"]


@virtual
async def test_an_input_fed_at_once_comes_before_the_effects_that_follow():
    done: list[str] = []
    pump = CorePump(asyncio.get_running_loop(), lambda: None)
    other = pump.drive(Echo(), done.append)

    def carry_out(effect: str) -> None:
        done.append(effect)
        if effect == "a":
            other.feed_now(["at once"])

    pump.drive(Echo(), carry_out).feed(["a", "b"])
    assert done == ["a", "at once", "b"]


@virtual
async def test_each_core_has_its_ticks_and_a_late_one_leaves_the_loop_its_turn():
    loop = asyncio.get_running_loop()
    done: list[str] = []
    pump = CorePump(loop, lambda: None)
    core, idle = Echo(), Echo()
    pump.drive(core, done.append)
    pump.drive(idle, done.append)
    core.due = loop.time() - 5
    pump.set_timer()
    assert done == []
    await until(lambda: done == ["tick"])
    assert idle.inputs == []
    core.due = loop.time() + 3
    pump.set_timer()
    await asyncio.sleep(2.9)
    assert done == ["tick"]
    await asyncio.sleep(0.2)
    assert done == ["tick", "tick"]


@virtual
async def test_the_deadlines_are_looked_at_once_for_all_inputs_of_a_pass():
    looked: list[None] = []

    class Asked(Echo):
        def next_deadline(self) -> float | None:
            looked.append(None)
            return self.due

    loop = asyncio.get_running_loop()
    done: list[str] = []
    pump, core = CorePump(loop, lambda: None), Asked()
    driven = pump.drive(core, done.append)
    for _ in range(10):
        core.due = loop.time() + 3
        driven.feed(["a"])
    await asyncio.sleep(1)
    assert len(looked) == 1
    await asyncio.sleep(3)
    assert done == ["a"] * 10 + ["tick"]


@virtual
async def test_an_unhandled_input_raises_and_nothing_is_stuck():
    done: list[str] = []
    pump = CorePump(asyncio.get_running_loop(), lambda: None)
    driven = pump.drive(Echo(), done.append)
    with pytest.raises(ValueError, match="bad"):
        driven.feed("bad")
    driven.feed(["good"])
    assert done == ["good"]


@virtual
async def test_no_input_is_fed_after_the_end():
    loop = asyncio.get_running_loop()
    done: list[str] = []
    pump = CorePump(loop, lambda: None)
    core = Echo()
    driven = pump.drive(core, done.append)
    core.due = loop.time() + 1
    pump.set_timer()
    pump.close()
    pump.close()
    driven.feed(["a"])
    await asyncio.sleep(5)
    assert done == []


@virtual
async def test_a_late_loop_reads_what_has_come_before_a_core_judges_others():
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    done: list[Any] = []

    def on_late(lag_s: float) -> float:
        done.append(round(lag_s, 3))
        return 0.1

    pump, core = CorePump(loop, lambda: None), Echo()
    driven = pump.drive(core, done.append, on_late=on_late)
    core.due = loop.time() + 1
    pump.set_timer()
    loop.advance_clock(10)
    loop.call_later(0.05, driven.feed, ["an answer"])  # it takes a moment until it has come up to us
    await asyncio.sleep(0.2)
    assert done == [9.0, "an answer", "tick"]


@virtual
async def test_the_lag_notification_comes_before_any_other_input():
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    done: list[Any] = []

    def on_late(lag_s: float) -> float:
        done.append(round(lag_s, 3))
        return 0.1

    pump, core = CorePump(loop, lambda: None), Echo()
    driven = pump.drive(core, done.append, on_late=on_late)
    core.due = loop.time() + 1
    pump.set_timer()
    loop.advance_clock(10)
    driven.feed(["an answer"])
    assert done == [9.0, "an answer"]
    await asyncio.sleep(0.2)
    assert done == [9.0, "an answer", "tick"]


@pytest.mark.parametrize("on_late", [None, lambda lag_s: 0.5])
@virtual
async def test_a_loop_that_is_always_late_and_has_always_something_to_read_has_ticks_too(on_late: Any):
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    done: list[Any] = []
    pump = CorePump(loop, lambda: None)
    core = Echo()
    driven = pump.drive(core, done.append, on_late=on_late)
    core.due = loop.time()
    pump.set_timer()

    def read() -> None:
        loop.advance_clock(1)
        driven.feed(["a"])
        if len(done) < 10:
            loop.call_soon(read)

    read()
    await asyncio.sleep(20)
    assert "tick" in done[:5]


@virtual
async def test_the_lag_of_another_timer_reaches_the_cores():
    loop, lags = asyncio.get_running_loop(), []
    pump = CorePump(loop, lambda: None)
    pump.drive(Echo(), print, on_late=lambda lag_s: lags.append(round(lag_s, 3)) or 0.0)
    pump.on_other_timer(loop.time() - 0.01)
    pump.on_other_timer(loop.time() - 0.3)
    pump.run(lambda: None)
    assert lags == [0.3]
