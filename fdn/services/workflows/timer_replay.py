"""Recording and replay of the asyncio timers in a workflow's code, so that a timeout acts alike in each replay.

A timer that fires while an operation is in flight is stored with its position among the outcomes. A replay fires it at
that position, without waiting. Every other timer waits its full time again.

The cancellation of a step is stored with the timers, unless an outcome caused it. So the step stays cancelled in a
replay, even if a thread or an unrecognised timer cancelled it.
"""

import asyncio
import contextvars
import dataclasses
import math
from collections.abc import Callable
from typing import Any, Final

from fdn.services.tasks.records import FIRED_TIMERS_MAX
from fdn.services.workflows.history_cursor import FlowCursor

__all__ = ("ReplayedTimers",)

_CANCELLED: Final = "cancelled "  # the prefix that marks a step's key among the stored timers
_OVERRIDDEN: Final = -1  # the position of a cancellation that changed code has overridden
_SLACK: Final = 0.1  # the tolerance for one timer's delay between two passes, both in seconds and as a fraction


@dataclasses.dataclass(eq=False, slots=True)
class _Timer:
    key: str
    delay_s: float
    fire: Callable[[], object]
    handle: asyncio.TimerHandle = dataclasses.field(init=False)


class ReplayedTimers:
    """The asyncio timers of one pass.

    A timer's key consists of its family, the sequence number of the last outcome before it was set, and its ordinal
    since that outcome. Each family has its own counter, so that support for another family changes no stored key.

    Args:
        history: Holds the stored timers in its head.
        wake: Wakes the scheduler.

    Attributes:
        cancelled: The last sequence number before the cancellation of each step, by the step's key.
        unsent: The timers that the leader must store before the next effect. See `WorkflowRow.timers`.
    """

    def __init__(self, history: FlowCursor, wake: Callable[[], None]) -> None:
        self._history = history
        self._wake: Callable[[], None] | None = wake
        # By key: the order of storing, the last sequence number before the timer fired, and its delay.
        self._stored = {key: (index, *it) for index, (key, it) in enumerate(history.head.timers.items())}
        self.cancelled = {
            key.removeprefix(_CANCELLED): it[1] for key, it in self._stored.items() if key.startswith(_CANCELLED)
        }
        self._free_entries = FIRED_TIMERS_MAX - len(self._stored) + len(self.cancelled)
        self._counters: dict[str, tuple[int, int]] = {}
        # The armed timers that have fired in an earlier pass, each with its value from `_stored`.
        self._replayed: dict[_Timer, tuple[int, int, float]] = {}
        self._expired: list[_Timer] = []
        self.unsent: dict[str, tuple[int, float]] = {}

    @property
    def has_work(self) -> bool:
        """Whether `fire_next` may find a timer."""
        return bool(self._replayed or self._expired)

    def arm(
        self,
        set_timer: Callable[..., asyncio.TimerHandle],
        family: str,
        delay_s: float,
        *call: Any,
        context: contextvars.Context,
    ) -> asyncio.TimerHandle:
        """Set a timer that runs `call`, a function and its arguments, in the timer's turn. Return the timer's handle.

        `set_timer` sets the real timer on the event loop.
        """
        reached = self._history.reached
        after, count = self._counters.get(family, (0, 0))
        count = count + 1 if after == reached else 1
        self._counters[family] = reached, count
        timer = _Timer(f"{family}{reached}:{count}", delay_s, lambda: context.copy().run(*call))
        timer.handle = set_timer(self._on_expired, timer, context=context)
        stored = self._stored.get(timer.key)
        if stored is not None and math.isclose(stored[2], delay_s, rel_tol=_SLACK, abs_tol=_SLACK):
            self._replayed[timer] = stored
        return timer.handle

    def note_cancelled(self, key: str, last: int = _OVERRIDDEN) -> bool:
        """Record that a step was cancelled after the outcome `last`.

        Without `last`, record that the step runs after all.

        Return False if the history cannot hold another cancellation.
        """
        if key not in self.cancelled and len(self.cancelled) >= FIRED_TIMERS_MAX:
            return False
        self.cancelled[key] = last
        self.unsent[_CANCELLED + key] = last, 0.0
        return True

    def is_cancelled(self, key: str) -> bool:
        """Return whether the cancellation of a step is stored."""
        return self.cancelled.get(key, _OVERRIDDEN) != _OVERRIDDEN

    def fire_next(self, last: int, upcoming: float, *, should_record: bool) -> bool:
        """Fire one timer whose turn has come, and return whether there was one.

        Args:
            last: The highest sequence number that the code has received.
            upcoming: The order of the next outcome that waits for its turn, or infinity.
            should_record: Whether to record a timer that fires now. Its position matters only while an operation is in
                flight.
        """
        # A stored timer has fired after the outcome `after`. It is due once the code has received that outcome. It is
        # also due if the next outcome and all entries that the code must still reach are newer.
        for timer, (_, after, _) in sorted(self._replayed.items(), key=lambda it: it[1]):
            if timer.handle.cancelled():
                del self._replayed[timer]
            elif after <= last or (after < upcoming and all(after < it.sequence for it in self._history.ahead())):
                del self._replayed[timer]
                return _fire(timer)
        # A timer whose real time has passed waits until no outcome is next.
        while self._expired and upcoming == math.inf:
            if not (timer := self._expired.pop(0)).handle.cancelled():
                if should_record and self._free_entries > 0:
                    self._free_entries -= 1
                    self.unsent[timer.key] = last, timer.delay_s
                return _fire(timer)
        return False

    def close(self) -> None:
        """Let the timers fire directly from here on.

        A library's task may have set one, and may outlive the workflow.
        """
        self._wake = None
        self._replayed.clear()
        while self._expired:
            self._on_expired(self._expired.pop(0))

    def _on_expired(self, timer: _Timer) -> None:
        if self._wake is not None:
            self._expired.append(timer)
            self._wake()
        elif not timer.handle.cancelled():
            _fire(timer)


def _fire(timer: _Timer) -> bool:
    timer.handle.cancel()
    timer.fire()
    return True
