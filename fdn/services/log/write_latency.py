"""Slow-disk detection: a store's write latency, and its comparison with the other replicas' stores. Pure."""

import math
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.services.log.placement import is_majority
from fdn.services.log.records import LogMetadata

__all__ = ("StoreWriteLatency",)

_SLOW_FACTOR: Final = 4.0  # a store is slow if its writes take this many times as long as the others'
_STREAK_WRITES_MIN: Final = 2
_STREAK_S_MIN: Final = 4.0  # long enough for the other replicas to write the same batches, and gossip their latency
_OUTLIER_S_MAX: Final = _STREAK_S_MIN / _SLOW_FACTOR  # a busy machine delays single writes for up to this time
_PEAK_S: Final = 10.0  # how long the longest write remains the peak
_LONG_PEAK_S: Final = 120.0
_PEAK_MAX: Final = 64
_LOGS_MAX: Final = 16


class StoreWriteLatency:
    """The latency of one store's recent writes.

    Attributes:
        peak: The longest recent write took up to `2 ** peak` ms; 0 if it was short. The node gossips this one byte. A
            lone outlier does not count, because it would hide another replica's slow disk.
        slow_s: The duration of the latest write, once a streak of slow writes has lasted long enough; otherwise 0.
        written_at: The end of the latest write.
        is_large_cluster: Whether the cluster is large. `peak` then falls rarely, because each change is gossiped to all
            members.
    """

    def __init__(self, slow_after_s: float) -> None:
        self._slow_after_s = slow_after_s
        self.peak = 0
        self.is_large_cluster = False
        self.slow_s = self.written_at = 0.0
        self._peak_at = self._streak_s = 0.0
        self._previous_s = 0.0
        self._streak = 0
        self._uids: set[str] = set()  # of the logs in the slow writes

    def record(self, seconds: float, uids: Iterable[str], now: float) -> bool:
        """Record a write to these logs. Return whether `peak` has changed, or a slow streak has begun or ended."""
        before = self.peak, bool(self.slow_s)
        self.written_at = now
        counted_s = seconds if seconds >= _OUTLIER_S_MAX else min(seconds, self._previous_s)
        self._previous_s = seconds
        peak = math.ceil(math.log2(counted_s * 1000)) if counted_s >= self._slow_after_s / _SLOW_FACTOR else 0
        if peak >= self.peak or now > self._peak_at + (_LONG_PEAK_S if self.is_large_cluster else _PEAK_S):
            self.peak, self._peak_at = peak, now
        if seconds >= self._slow_after_s:
            self._streak += 1
            self._streak_s += seconds
            if len(self._uids) < _LOGS_MAX:
                self._uids.update(uids)
            # 0 until the streak has enough writes and enough time.
            self.slow_s = seconds * (self._streak >= _STREAK_WRITES_MIN and self._streak_s >= _STREAK_S_MIN)
        elif self._streak:
            self.reset_streak()
        return before != (self.peak, bool(self.slow_s))

    def reset_streak(self) -> None:
        """End the streak of slow writes."""
        self._streak = 0
        self._streak_s = self.slow_s = 0.0
        self._uids.clear()

    def is_slower_than_peers(self, records: Iterable[LogMetadata], peaks: Mapping[str, int]) -> bool:
        """Return whether a majority of the replicas of a slowly written log is far faster than this store.

        `peaks` holds the `peak` of each working store, by replica name.
        """
        fast = [
            replica
            for replica, peak in peaks.items()
            if _SLOW_FACTOR * 2.0 ** min(peak, _PEAK_MAX) <= self.slow_s * 1000
        ]
        return bool(self.slow_s) and any(
            metadata.uid in self._uids and is_majority(fast, metadata.copies) for metadata in records
        )
