"""The driver of the pure cores: feeds them inputs and the time, carries out their effects, and runs their timer.

A *core* is a sans-I/O state machine; see `ProtocolCore`. All cores of a pump share one timer.

Inputs run to completion. An input that is passed to `feed` while effects are being carried out is queued, so a core is
never re-entered. `feed_now` bypasses the queue. Use it when one core's effect is another core's input, and must take
effect before the following effects.

A loop that runs late has unread replies in its sockets. The ticks of a core with `on_late` are therefore delayed until
the loop has had time to read them. Otherwise a failure detector would suspect peers that replied in time. A lag is
handled in three steps:

1. `run` finds the loop at least `_LATE_S` past `_due_at`. Any input can reveal that, even before the overdue timer
   fires. Running an empty step does only this check and `settled`.
2. `_notice_lag` queues the `on_late` callbacks ahead of the input. It sets `_due_at` to infinity, so that one lag is
   reported once.
3. `_report_lag` sets the core's `waits_until`. That defers only its ticks: other inputs, such as the replies, still
   reach the core.
"""

import asyncio
import collections
import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from fdn.topologies.swim import Tick

__all__ = ("CorePump", "DrivenCore", "ProtocolCore")

_TIMER_DELAY_S_MIN = 0.001  # so that a core with an overdue deadline cannot keep the loop from reading its sockets
# The loop counts as late when a timer is overdue by this much.
_LATE_S = 0.05


class ProtocolCore[InputT, EffectT](Protocol):
    """A sans-I/O state machine, which maps an input and the time to effects. Every core accepts `Tick`."""

    def handle(self, input: InputT, now: float, /) -> Sequence[EffectT]: ...

    def next_deadline(self) -> float | None: ...


class DrivenCore[InputT]:
    """One core that a `CorePump` drives, with the methods that feed it.

    Args:
        carry_out: Called with each effect, in order.
        after: Called when the effects of one input have been carried out.
        on_late: See `CorePump.drive`.

    Attributes:
        waits_until: The core's ticks are deferred until this time, because the loop was late or has more urgent work.
        slack_s: See `CorePump.drive`.
        deadline: The core's last known deadline.
        is_fed: Whether the core has had an input since, so that `deadline` may be outdated.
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
        self.deadline: float | None = None
        self.is_fed = True
        self._carry_out = carry_out
        self._after = after

    def feed(self, input: InputT) -> None:
        """Queue an input behind those that the pump is processing. An idle pump processes it at once."""
        self._pump.run(lambda: self.feed_now(input))

    def feed_now(self, input: InputT) -> None:
        """Process an input and its effects at once, ahead of the queue. Call it only inside a step of the pump."""
        self.is_fed = True
        for effect in self.core.handle(input, self._pump.loop.time()):
            self._carry_out(effect)
        self._after()

    def feed_all_now(self, inputs: Iterable[InputT]) -> None:
        """Process several inputs as `feed_now` does, and call `after` only once."""
        now = self._pump.loop.time()
        for input in inputs:
            self.is_fed = True
            for effect in self.core.handle(input, now):
                self._carry_out(effect)
        self._after()


class CorePump:
    """Feeds inputs to the cores of one loop, carries out their effects, and runs their timers.

    Args:
        settled: Called whenever the queue has become empty. Inputs that it feeds are processed too.
        has_pure_cores: Whether only inputs change the cores' deadlines. Only the fed cores are then queried.

    Attributes:
        on_wake: Called first whenever the timer has woken the loop, for work that needs no timer of its own.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, settled: Callable[[], None], *, has_pure_cores: bool = False
    ) -> None:
        self._has_pure_cores = has_pure_cores
        self.loop = loop
        self._settled = settled
        self.on_wake: Callable[[], None] = lambda: None
        self._ends_at = math.inf  # when the timer fires
        self._due_at = math.inf  # the reference for measuring lag: `_ends_at`, until a lag has been reported
        self._driven: list[DrivenCore[Any]] = []
        self._waiting: collections.deque[Callable[[], None]] = collections.deque()
        self._is_pumping = False
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._is_rearm_due = False  # whether a call of `set_timer` is scheduled

    def drive[InputT, EffectT](
        self,
        core: ProtocolCore[InputT, EffectT],
        carry_out: Callable[[EffectT], None],
        after: Callable[[], None] = lambda: None,
        on_late: Callable[[float], float] | None = None,
        slack_s: float = 0.0,
    ) -> DrivenCore[InputT]:
        """Register a core, and return the object that feeds it; see `DrivenCore`.

        Args:
            on_late: For a core that times its peers. Called first when the loop runs late, with the lag in seconds.
                Returns how long to defer the core's ticks, so that pending replies are read first.
            slack_s: How long a tick may wait for the timer of another core, which saves a wake-up.
        """
        driven: DrivenCore[InputT] = DrivenCore(self, core, carry_out, after, on_late)
        driven.slack_s = slack_s
        self._driven.append(driven)
        return driven

    def run(self, step: Callable[[], None]) -> None:
        """Queue a step that may feed cores, and process the queue unless that is already in progress."""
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
        if not self._is_rearm_due:  # once per loop iteration is enough, because no timer fires within one
            self._is_rearm_due = True
            self.loop.call_soon(self._rearm)

    def on_other_timer(self, due_at: float) -> None:
        """Tell the cores if another timer of this loop, set for `due_at`, has fired late."""
        if self.loop.time() - due_at >= _LATE_S:
            # Measure the lag against the other timer, let `run` report it, and then restore our own timer's time if it
            # is still ahead.
            own_due_at, self._due_at = self._due_at, min(self._due_at, due_at)
            self.run(lambda: None)
            if own_due_at > self.loop.time():
                self._due_at = own_due_at

    def set_timer(self) -> None:
        """Set the timer to the earliest deadline of all cores."""
        deadlines = [due + driven.slack_s for driven in self._driven if (due := self._due(driven)) is not None]
        if not deadlines or self._is_closed:
            return self._cancel_timer()
        first = min(deadlines)
        at = max(first, self.loop.time() + _TIMER_DELAY_S_MIN)
        # Keep an earlier timer, or a busy loop would postpone it forever. Replace it only if nothing is due until well
        # after it.
        if self._timer is None or at < self._ends_at or first > self._ends_at + _LATE_S:
            self._cancel_timer()
            self._ends_at = self._due_at = at
            self._timer = self.loop.call_at(at, self._on_timer)
        return None

    def _due(self, driven: DrivenCore[Any]) -> float | None:
        """Return when a core's next tick is due. Return None if it has no deadline, or is deferred indefinitely."""
        if driven.is_fed or not self._has_pure_cores:
            driven.deadline = driven.core.next_deadline()
            driven.is_fed = False
        due = driven.deadline
        return None if due is None or driven.waits_until == math.inf else max(due, driven.waits_until)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._due_at = math.inf

    def _notice_lag(self) -> None:
        """If the loop runs late, put the `on_late` callbacks at the head of the queue."""
        now = self.loop.time()
        lag_s = now - self._due_at
        if lag_s < _LATE_S:
            return
        self._due_at = math.inf
        for driven in self._driven:
            if driven.on_late is not None:
                self._waiting.appendleft(functools.partial(self._report_lag, driven, driven.on_late, lag_s, now))

    def _report_lag(self, driven: DrivenCore[Any], on_late: Callable[[float], float], lag_s: float, now: float) -> None:
        wait_s, due = on_late(lag_s), driven.core.next_deadline()
        # A deadline is deferred only once, so that a loop that is always late still has ticks.
        if due is not None and due > driven.waits_until:
            driven.waits_until = now + wait_s

    def _rearm(self) -> None:
        self._is_rearm_due = False
        self.set_timer()

    def close(self) -> None:
        """Stop feeding the cores. Idempotent."""
        self._is_closed = True
        # On a closed pump, `set_timer` cancels the timer.
        self._waiting.clear()
        self.set_timer()

    def _on_timer(self) -> None:
        now = self.loop.time()
        if now - self._due_at >= _LATE_S:
            self.run(lambda: None)  # `run` reports the lag
        self._cancel_timer()  # the timer has fired
        try:
            self.on_wake()
            for driven in self._driven:
                due = self._due(driven)
                if due is not None and due <= now:
                    driven.feed(Tick())
        finally:  # a bug in one core must not stop the timer of all
            if not self._is_rearm_due:
                self.set_timer()
