"""The retry budget: it limits retries to a share of the recent calls, to prevent retry storms.

Three attempts per call triple the load just when a service is failing. That multiplies across layers of services, and
the retries then sustain the overload. With the budget, a service that fails completely gets a fifth more calls. The
model is Finagle's `RetryBudget` (20 % plus a few per second, over ten seconds), which gRPC's retry throttling
resembles.

A successful call costs the budget nothing. The caller passes its total number of calls, and only after a failure.
"""

import collections
from typing import Final

from fdn.calls.sliding_counter import SlidingWindowCounter

__all__ = ("RETRY_SHARE_MAX", "RetryBudget")

RETRY_SHARE_MAX: Final = 0.2  # retries per call
_WINDOW_S: Final = 10.0
_RETRIES_MIN: Final = 10  # retries that each window always allows, so that rare calls are retried too
_SAMPLE_INTERVAL_S: Final = 1.0


class RetryBudget:
    """Limits retries to a share of the recent calls.

    Args:
        share: The allowed retries per call.
        now: The earliest possible time of the first call.
    """

    def __init__(self, share: float, now: float) -> None:
        self._share = share
        self._retries = SlidingWindowCounter(_WINDOW_S)
        # samples of (time, total calls); the first marks the start of the window
        self._samples = collections.deque([(now, 0)])

    def take(self, calls: int, now: float) -> bool:
        """Return whether one more retry is allowed, and count it if so. `calls` is the total number of calls."""
        samples = self._samples
        if now - samples[-1][0] >= _SAMPLE_INTERVAL_S:
            samples.append((now, calls))
        while len(samples) > 1 and samples[1][0] <= now - _WINDOW_S:
            samples.popleft()
        if self._retries.total(now) >= _RETRIES_MIN + self._share * self._recent_calls(calls, now):
            return False
        self._retries.add(now)
        return True

    def _recent_calls(self, calls: int, now: float) -> float:
        """Estimate the calls within the window, by linear interpolation between the first two samples."""
        (first_at, first), (second_at, second) = self._samples[0], (now, calls)
        if len(self._samples) > 1:
            second_at, second = self._samples[1]
        within = min(1.0, (second_at - now + _WINDOW_S) / max(second_at - first_at, _SAMPLE_INTERVAL_S))
        return calls - second + (second - first) * within
