"""A sliding-window counter in constant memory."""

from typing import Final

__all__ = ("SlidingWindowCounter",)

_BUCKETS: Final = 10  # the window advances by one of this many buckets at a time


class SlidingWindowCounter:
    """Counts the occurrences within the last `window_s`, with a resolution of a tenth of that window."""

    __slots__ = ("_bucket", "_bucket_s", "_counts", "_total")

    def __init__(self, window_s: float = 10.0) -> None:
        self._bucket_s = window_s / _BUCKETS
        self._counts = [0] * _BUCKETS
        self._bucket = 0
        self._total = 0

    def add(self, now: float) -> None:
        self._advance(now)
        self._counts[self._bucket % _BUCKETS] += 1
        self._total += 1

    def total(self, now: float) -> int:
        self._advance(now)
        return self._total

    def clear(self) -> None:
        self._counts = [0] * _BUCKETS
        self._total = 0

    def _advance(self, now: float) -> None:
        """Advance to the bucket of `now`, and clear the buckets that have left the window."""
        bucket = int(now / self._bucket_s)
        if bucket == self._bucket:
            return
        for gone in range(self._bucket + 1, min(bucket, self._bucket + _BUCKETS) + 1):
            self._total -= self._counts[gone % _BUCKETS]
            self._counts[gone % _BUCKETS] = 0
        self._bucket = bucket
