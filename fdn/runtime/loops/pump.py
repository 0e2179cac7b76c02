"""The driver of every pure core: hands it inputs with the time, has its effects carried out, keeps one timer for all.

`feed` takes its turn: an input that arises while effects are carried out waits until all of them are, so that a core is
never entered twice. `feed_now` is for an input that one core's effect is to another: what follows from it is carried
out at once, before the effects that come after.

A loop that goes round late has answers in its sockets that it has not read. A core that judges others has its ticks
only after it had a moment to read them: a failure detector would else accuse those who had answered in time.
"""

import asyncio
import collections
import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, Protocol, TypeVar

from fdn.topologies.swim import Tick

__all__ = ("CorePump", "Driven", "ProtocolCore")

_Input = TypeVar("_Input", contravariant=True)
_Effect = TypeVar("_Effect", covariant=True)
_LEAST_PAUSE_S = 0.001  # a core whose deadline has passed must not keep the loop from its sockets
_LATE_S = 0.05


class ProtocolCore(Protocol[_Input, _Effect]):
    """What all cores have in common; each takes `Tick` among its inputs."""

    def handle(self, input: _Input, now: float, /) -> Sequence[_Effect]: ...

    def next_deadline(self) -> float | None: ...


class Driven(Generic[_Input]):
    """One core with its driver.

    Args:
        pump: The pump that drives the core.
        core: The core.
        carry_out: Called with each effect, in order.
        after: Called when the effects of one input have been carried out.
        on_late: See `CorePump.drive`.

    Attributes:
        waits_until: Its ticks wait until this time, because the loop was late or has more urgent work.
        slack_s: See `CorePump.drive`.
    """

    def __init__(
        self,
        pump: "CorePump",
        core: ProtocolCore[Any, Any],
        carry_out: Callable[[Any], None],
        after: Callable[[], None],
        on_late: Callable[[float], float] | None,
    ) -> None:
        self.on_late = on_late
        self.waits_until = -math.inf
        self.slack_s = 0.0
        self._pump = pump
        self.core = core
        self._carry_out = carry_out
        self._after = after

    def feed(self, input: _Input) -> None:
        """Hand in an input when its turn has come."""
        self._pump.run(lambda: self.feed_now(input))

    def feed_now(self, input: _Input) -> None:
        """Hand in what another core's effect is to this one."""
        for effect in self.core.handle(input, self._pump.loop.time()):
            self._carry_out(effect)
        self._after()

    def feed_all_now(self, inputs: Iterable[_Input]) -> None:
        """Hand in a batch as `feed_now` does, and call `after` only once."""
        now = self._pump.loop.time()
        for input in inputs:
            for effect in self.core.handle(input, now):
                self._carry_out(effect)
        self._after()


class CorePump:
    """Feeds inputs to the cores of one loop, carries out their effects, and runs their timers.

    Args:
        loop: For the time, and the timer.
        settled: Called when nothing is left to be done; what it feeds is done, too.

    Attributes:
        on_wake: Called first whenever the timer has woken the loop, for work that needs no timer of its own.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, settled: Callable[[], None]) -> None:
        self.loop = loop
        self._settled = settled
        self.on_wake: Callable[[], None] = lambda: None
        self._ends_at = math.inf  # the timer
        self._due_at = math.inf  # the same, until it was noticed that we are late
        self._driven: list[Driven[Any]] = []
        self._waiting: collections.deque[Callable[[], None]] = collections.deque()
        self._is_pumping = False
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._looks_soon = False  # at the deadlines

    def drive(
        self,
        core: ProtocolCore[_Input, _Effect],
        carry_out: Callable[[_Effect], None],
        after: Callable[[], None] = lambda: None,
        on_late: Callable[[float], float] | None = None,
        slack_s: float = 0.0,
    ) -> Driven[_Input]:
        """Drive a core from now on; see `Driven`.

        Args:
            on_late: For one that judges others: called first when the loop turns out to be late, with by how many
                seconds. Returns how many its ticks wait for what has come to be read.
            slack_s: How long a tick may wait for the timer of another core, which saves a wake-up.
        """
        driven: Driven[_Input] = Driven(self, core, carry_out, after, on_late)
        driven.slack_s = slack_s
        self._driven.append(driven)
        return driven

    def run(self, step: Callable[[], None]) -> None:
        """Do something that may feed cores, when its turn has come."""
        if self._is_closed:
            return
        self._waiting.append(step)
        if self._is_pumping:
            return
        self._is_pumping = True
        self._notice_lag()
        try:
            while self._waiting:
                self._waiting.popleft()()
                if not self._waiting:
                    self._settled()
        finally:
            self._is_pumping = False
        if not self._looks_soon:  # once for all inputs of one pass of the loop: no timer ends within it
            self._looks_soon = True
            self.loop.call_soon(self._look)

    def on_other_timer(self, due_at: float) -> None:
        """Tell the cores if another timer of this loop, set for `due_at`, has fired late."""
        if self.loop.time() - due_at >= _LATE_S:
            own_due_at, self._due_at = self._due_at, min(self._due_at, due_at)
            self.run(lambda: None)
            if own_due_at > self.loop.time():
                self._due_at = own_due_at

    def set_timer(self) -> None:
        """Look at all deadlines again."""
        deadlines = [due + driven.slack_s for driven in self._driven if (due := self._due(driven)) is not None]
        if not deadlines or self._is_closed:
            return self._cancel_timer()
        first = min(deadlines)
        at = max(first, self.loop.time() + _LEAST_PAUSE_S)
        # An earlier timer stays, or a busy loop would postpone it for ever, unless nothing is due until well after it.
        if self._timer is None or at < self._ends_at or first > self._ends_at + _LATE_S:
            self._cancel_timer()
            self._ends_at = self._due_at = at
            self._timer = self.loop.call_at(at, self._on_timer)
        return None

    def _due(self, driven: Driven[Any]) -> float | None:
        due = driven.core.next_deadline()
        return None if due is None or driven.waits_until == math.inf else max(due, driven.waits_until)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._due_at = math.inf

    def _notice_lag(self) -> None:
        """Before anything else is done."""
        now = self.loop.time()
        lag_s = now - self._due_at
        if lag_s < _LATE_S:
            return
        self._due_at = math.inf
        for driven in self._driven:
            if driven.on_late is not None:
                self._waiting.appendleft(functools.partial(self._tell_late, driven, driven.on_late, lag_s, now))

    def _tell_late(self, driven: Driven[Any], on_late: Callable[[float], float], lag_s: float, now: float) -> None:
        wait_s, due = on_late(lag_s), driven.core.next_deadline()
        # One that is due since it waited last does not wait again: a loop that is always late has ticks, too.
        if due is not None and due > driven.waits_until:
            driven.waits_until = now + wait_s

    def _look(self) -> None:
        self._looks_soon = False
        self.set_timer()

    def close(self) -> None:
        """Stop feeding the cores. Idempotent."""
        self._is_closed = True
        self._waiting.clear()
        self.set_timer()

    def _on_timer(self) -> None:
        now = self.loop.time()
        if now - self._due_at >= _LATE_S:
            self.run(lambda: None)  # notices it
        self._cancel_timer()  # it has ended
        try:
            self.on_wake()
            for driven in self._driven:
                due = self._due(driven)
                if due is not None and due <= now:
                    driven.feed(Tick())
        finally:  # a fault in one core must not stop the clock of all
            if not self._looks_soon:
                self.set_timer()
