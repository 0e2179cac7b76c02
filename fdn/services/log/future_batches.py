"""Time-based retention for batches whose time lies in the future, because a leader's clock was ahead. Pure.

Times never fall within a log, so all later batches carry that future time too. A replica therefore counts the age of
such batches from when it first saw them.
"""

import collections
import math
from typing import Final

__all__ = ("FutureBatches",)

_SAMPLES: Final = 16  # samples in one retention period


class FutureBatches:
    """Samples of one replica's last index, each with the time at which it was seen."""

    def __init__(self) -> None:
        self._seen = collections.deque[tuple[float, int]]()
        self._expired_index = 0

    def expired_index(self, last: int, now: float, keep_s: float) -> tuple[int, float]:
        """Sample the log's last index. Return the last index that was seen `keep_s` ago, and when to call again."""
        seen, gap_s = self._seen, keep_s / _SAMPLES
        while seen and seen[-1][0] > now:
            seen.pop()
        while seen and seen[0][0] <= now - keep_s:
            self._expired_index = seen.popleft()[1]
        due_at = math.inf
        if last > (seen[-1][1] if seen else self._expired_index):
            if seen and now < seen[-1][0] + gap_s:
                due_at = seen[-1][0] + gap_s
            else:
                seen.append((now, last))
        return self._expired_index, min(due_at, seen[0][0] + keep_s) if seen else due_at
