"""A sliding-window counter in constant memory."""

from typing import Final

__all__ = ("Recent",)

_PARTS: Final = 10  # the window advances by one of this many buckets at a time


class Recent:
    """Counts the occurrences within the last `window_s`, with a resolution of a tenth of that window."""

    __slots__ = ("_counts", "_part", "_part_s", "_total")

    def __init__(self, window_s: float = 10.0) -> None:
        self._part_s = window_s / _PARTS
        self._counts = [0] * _PARTS
        self._part = 0
        self._total = 0

    def add(self, now: float) -> None:
        """Count one occurrence."""
        self._move_on(now)
        self._counts[self._part % _PARTS] += 1
        self._total += 1

    def total(self, now: float) -> int:
        """Return the count within the window."""
        self._move_on(now)
        return self._total

    def clear(self) -> None:
        """Reset the count to zero."""
        self._counts = [0] * _PARTS
        self._total = 0

    def _move_on(self, now: float) -> None:
        """Advance to the bucket of `now`, and clear the buckets that have left the window."""
        part = int(now / self._part_s)
        if part == self._part:
            return
        for gone in range(self._part + 1, min(part, self._part + _PARTS) + 1):
            self._total -= self._counts[gone % _PARTS]
            self._counts[gone % _PARTS] = 0
        self._part = part
