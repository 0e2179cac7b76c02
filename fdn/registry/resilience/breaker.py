"""The circuit breaker of a service: it refuses calls when too many fail, and tests for recovery with trial calls.

| state | calls | next |
|---|---|---|
| closed | go through | open, when the share of failures within ten seconds is reached |
| open | are refused at once | trial, after `open_s` |
| trial | one at a time | closed after three answers in a row; open after a failure, for twice as long |

After Nygard, Release It!, 2007. What was begun before the last change of state says nothing about the one after it:
each try carries the number of the change that it was admitted under.
"""

import enum
from collections.abc import Callable
from typing import Final

from fdn.calls.recent import Recent

__all__ = ("Breaker", "BreakerState")

_WINDOW_S: Final = 10.0
_ANSWERS: Final = 3  # in a row close it
_TIMES_MAX: Final = 10  # largest multiple of `open_s`, for a service that keeps failing


class BreakerState(enum.StrEnum):
    """The state of a circuit breaker: closed, open, or on trial."""

    CLOSED = "closed"
    OPEN = "open"
    TRIAL = "trial"


class Breaker:
    """The circuit breaker of one service.

    Args:
        share: Of failures that opens it; 0 never does.
        calls_min: Tries below which it stays closed.
        open_s: Until the first trial.
        on_change: Told the new state, and how many of how many tries have failed.

    Attributes:
        state: As of the last question.
    """

    def __init__(
        self,
        share: float,
        calls_min: int,
        open_s: float,
        on_change: Callable[[BreakerState, int, int], None] = lambda state, failed, tries: None,
    ) -> None:
        self._share = share
        self._calls_min = calls_min
        self._open_s = open_s
        self._on_change = on_change
        self._tries, self._failed = Recent(_WINDOW_S), Recent(_WINDOW_S)
        self.state = BreakerState.CLOSED
        self._change = 0
        self._trial_at = 0.0
        self._times = 1  # `open_s`
        self._on_trial = False
        self._answers = 0

    def admit(self, now: float) -> int | None:
        """Let a try through: what `report` is to be told with its outcome; None refuses it."""
        if self.state is BreakerState.CLOSED:
            return self._change
        if self.state is BreakerState.OPEN:
            if now < self._trial_at:
                return None
            self._go(BreakerState.TRIAL, now)
        if self._on_trial:
            return None
        self._on_trial = True
        return self._change

    def refused_s(self, now: float) -> float:
        """Seconds until the next trial."""
        return max(0.0, self._trial_at - now)

    def report(self, change: int, failed: bool | None, now: float) -> None:
        """A try that was admitted has ended; None if its caller gave up."""
        if change != self._change or not self._share:
            return
        if self.state is BreakerState.TRIAL:
            self._on_trial = False
            if failed:
                self._times = min(2 * self._times, _TIMES_MAX)
                self._open(now)
            elif failed is False:
                self._answers += 1
                if self._answers >= _ANSWERS:
                    self._times = 1
                    self._go(BreakerState.CLOSED, now)
        elif failed is not None:
            self._tries.add(now)
            if failed:
                self._failed.add(now)
                tries = self._tries.total(now)
                if tries >= self._calls_min and self._failed.total(now) >= self._share * tries:
                    self._open(now)

    def _open(self, now: float) -> None:
        self._trial_at = now + self._open_s * self._times
        self._go(BreakerState.OPEN, now)

    def _go(self, state: BreakerState, now: float) -> None:
        self.state = state
        self._change += 1
        self._on_trial = False
        self._answers = 0
        self._on_change(state, self._failed.total(now), self._tries.total(now))
        if state is BreakerState.CLOSED:
            self._tries.clear()
            self._failed.clear()
