"""The circuit breaker of a service: it refuses calls when too many fail, and tests for recovery with trial calls.

| state | calls | next |
|---|---|---|
| closed | go through | open, when the share of failures within ten seconds is reached |
| open | are refused at once | trial, after `open_s` |
| trial (half-open) | one at a time | closed after three successes; open after a failure, for twice as long |

After Nygard, Release It!, 2007. Each change of state starts a new *generation*, and each attempt carries the generation
that admitted it. Outcomes of earlier generations are ignored, because they say nothing about the current state.
"""

import enum
from collections.abc import Callable
from typing import Final

from fdn.calls.sliding_counter import SlidingWindowCounter

__all__ = ("BreakerState", "CircuitBreaker")

_WINDOW_S: Final = 10.0
_SUCCESSES_TO_CLOSE: Final = 3  # consecutive successful trials that close the breaker
_OPEN_FACTOR_MAX: Final = 10  # largest multiple of `open_s`, for a service that keeps failing


class BreakerState(enum.StrEnum):
    """The state of a circuit breaker: closed, open, or on trial."""

    CLOSED = "closed"
    OPEN = "open"
    TRIAL = "trial"


class CircuitBreaker:
    """The circuit breaker of one service.

    Args:
        share: The share of failed attempts that opens the breaker; 0 disables it.
        calls_min: The least number of attempts in the window for the breaker to open.
        open_s: Time from opening until the first trial.
        on_change: Called with the new state, and the numbers of failed and of all attempts in the window.

    Attributes:
        state: The current state. It changes from open to trial only in `admit`.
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
        self._tries, self._failed = SlidingWindowCounter(_WINDOW_S), SlidingWindowCounter(_WINDOW_S)
        self.state = BreakerState.CLOSED
        self._generation = 0
        self._trial_at = 0.0
        self._open_factor = 1  # multiplies `open_s`
        self._has_trial_in_flight = False
        self._successes = 0

    def admit(self, now: float) -> int | None:
        """Admit an attempt, and return the generation to pass to `report`. Return None to refuse the attempt."""
        if self.state is BreakerState.CLOSED:
            return self._generation
        if self.state is BreakerState.OPEN:
            if now < self._trial_at:
                return None
            self._set_state(BreakerState.TRIAL, now)
        if self._has_trial_in_flight:
            return None
        self._has_trial_in_flight = True
        return self._generation

    def until_trial_s(self, now: float) -> float:
        return max(0.0, self._trial_at - now)

    def report(self, generation: int, failed: bool | None, now: float) -> None:
        """Record the outcome of an admitted attempt.

        `failed` is None if it has no outcome, as when its caller gave up.
        """
        if generation != self._generation or not self._share:
            return
        if self.state is BreakerState.TRIAL:
            self._has_trial_in_flight = False
            if failed:
                self._open_factor = min(2 * self._open_factor, _OPEN_FACTOR_MAX)
                self._open(now)
            elif failed is False:
                self._successes += 1
                if self._successes >= _SUCCESSES_TO_CLOSE:
                    self._open_factor = 1
                    self._set_state(BreakerState.CLOSED, now)
        elif failed is not None:
            self._tries.add(now)
            if failed:
                self._failed.add(now)
                tries = self._tries.total(now)
                if tries >= self._calls_min and self._failed.total(now) >= self._share * tries:
                    self._open(now)

    def _open(self, now: float) -> None:
        self._trial_at = now + self._open_s * self._open_factor
        self._set_state(BreakerState.OPEN, now)

    def _set_state(self, state: BreakerState, now: float) -> None:
        self.state = state
        self._generation += 1
        self._has_trial_in_flight = False
        self._successes = 0
        self._on_change(state, self._failed.total(now), self._tries.total(now))
        if state is BreakerState.CLOSED:
            self._tries.clear()
            self._failed.clear()
