"""How long a store's writes take, and whether that is far longer than on the other copies. Pure."""

import math
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.services.log.placement import is_majority
from fdn.services.log.records import StreamRow

__all__ = ("SyncPace",)

_FAR: Final = 4.0  # times as long
_STREAK_WRITES_MIN: Final = 2
_STREAK_S_MIN: Final = 4.0  # in which the other copies have written the same batches, and gossiped their times
_OUTLIER_S_MAX: Final = _STREAK_S_MIN / _FAR  # a busy machine delays single writes for up to this time
_PEAK_S: Final = 10.0  # for which the longest write stands
_LONG_PEAK_S: Final = 120.0
_PEAK_MAX: Final = 64
_LOGS_MAX: Final = 16


class SyncPace:
    """The recent writes of one store.

    Attributes:
        peak: The longest recent write took up to `2 ** peak` ms; 0 if it was short. The node gossips this one byte.
            A lone outlier does not count, because it would hide another copy's slow disk.
        slow_s: The latest write, while an unbroken row of slow writes has lasted long enough; otherwise 0.
        written_at: The end of the latest write.
        has_many_readers: Whether the cluster is large. `peak` then falls rarely: each change reaches all.
    """

    def __init__(self, slow_after_s: float) -> None:
        self._slow_after_s = slow_after_s
        self.peak = 0
        self.has_many_readers = False
        self.slow_s = self.written_at = 0.0
        self._peak_at = self._streak_s = 0.0
        self._previous_s = 0.0
        self._streak = 0
        self._uids: set[str] = set()  # of the logs in the slow writes

    def note(self, seconds: float, uids: Iterable[str], now: float) -> bool:
        """Take a write to these logs. Return whether the verdict or the gossip may have changed."""
        before = self.peak, bool(self.slow_s)
        self.written_at = now
        counted_s = seconds if seconds >= _OUTLIER_S_MAX else min(seconds, self._previous_s)
        self._previous_s = seconds
        peak = math.ceil(math.log2(counted_s * 1000)) if counted_s >= self._slow_after_s / _FAR else 0
        if peak >= self.peak or now > self._peak_at + (_LONG_PEAK_S if self.has_many_readers else _PEAK_S):
            self.peak, self._peak_at = peak, now
        if seconds >= self._slow_after_s:
            self._streak += 1
            self._streak_s += seconds
            if len(self._uids) < _LOGS_MAX:
                self._uids.update(uids)
            self.slow_s = seconds * (self._streak >= _STREAK_WRITES_MIN and self._streak_s >= _STREAK_S_MIN)
        elif self._streak:
            self.forget()
        return before != (self.peak, bool(self.slow_s))

    def forget(self) -> None:
        """End the row of slow writes."""
        self._streak = 0
        self._streak_s = self.slow_s = 0.0
        self._uids.clear()

    def is_outrun(self, rows: Iterable[StreamRow], peaks: Mapping[str, int]) -> bool:
        """Return whether a majority of a written log's copies is far faster. `peaks` has the working stores."""
        fast = [copy for copy, peak in peaks.items() if _FAR * 2.0 ** min(peak, _PEAK_MAX) <= self.slow_s * 1000]
        return bool(self.slow_s) and any(row.uid in self._uids and is_majority(fast, row.copies) for row in rows)
