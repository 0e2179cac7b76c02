"""Retry budget: further tries may be a share of the calls, and no more.

Three tries for every call mean three times the load just when a service can bear it least, and over several layers of
services that multiplies: the storm then keeps up what began it. With a budget a service that fails as a whole sees a
fifth more. After Finagle's `RetryBudget` (20 % and a few a second, over ten seconds), which gRPC's retry throttling
resembles.

What counts calls is not called for each of them: it is asked how many there were, and only when one has failed.
"""

import collections
from typing import Final

from fdn.calls.recent import Recent

__all__ = ("RETRY_SHARE_MAX", "RetryBudget")

RETRY_SHARE_MAX: Final = 0.2  # further tries for each call
_WINDOW_S: Final = 10.0
_LEAST: Final = 10  # in a window, so that rare calls may be tried again as well
_MARK_S: Final = 1.0


class RetryBudget:
    """Limits retries to a share of the recent calls.

    Args:
        share: Further tries for each call.
        now: When the first call may have been.
    """

    def __init__(self, share: float, now: float) -> None:
        self._share = share
        self._further = Recent(_WINDOW_S)
        self._marks = collections.deque([(now, 0)])  # when there had been how many calls; the first is the window's

    def take(self, calls: int, now: float) -> bool:
        """Whether there may be one more try now, which is then counted; `calls` have been made so far, in all."""
        marks = self._marks
        if now - marks[-1][0] >= _MARK_S:
            marks.append((now, calls))
        while len(marks) > 1 and marks[1][0] <= now - _WINDOW_S:
            marks.popleft()
        if self._further.total(now) >= _LEAST + self._share * self._lately(calls, now):
            return False
        self._further.add(now)
        return True

    def _lately(self, calls: int, now: float) -> float:
        """Calls within the window, as if those between its first two marks had come evenly."""
        (first_at, first), (second_at, second) = self._marks[0], (now, calls)
        if len(self._marks) > 1:
            second_at, second = self._marks[1]
        within = min(1.0, (second_at - now + _WINDOW_S) / max(second_at - first_at, _MARK_S))
        return calls - second + (second - first) * within
