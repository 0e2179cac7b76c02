"""A persistent timer queue: a time-ordered index in the rows of one task name. Pure."""

import math

from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.records import STAMP_DIGITS, position_of, stamp_of

__all__ = ("TimeIndex",)


class TimeIndex:
    """A set of entries ordered by time. Each entry is a time and a *subject*, a string that says what is due.

    An entry is a row without a value. Its key is the prefix, the time as hex microseconds, and the subject.

    Attributes:
        earliest: A lower bound of the entries' times, so that the owner can skip `due` without a read.
    """

    def __init__(self, rows: PendingRows, prefix: str) -> None:
        self._rows = rows
        self._prefix = prefix
        self.earliest = 0.0

    def mark(self, at: float, subject: str, is_set: bool) -> None:
        """Add an absent entry, or remove a present one."""
        self._rows.mark(self._prefix, position_of(stamp_of(at), subject), is_set)
        if is_set:
            self.earliest = min(self.earliest, at)

    def first(self, limit: int) -> list[tuple[float, str]]:
        """Return the time and the subject of the earliest entries."""
        positions = self._rows.positions(self._prefix, limit)
        return [(int(it[:STAMP_DIGITS], 16) / 1e6, it[STAMP_DIGITS:]) for it in positions]

    def last(self, after: float, before: str, limit: int) -> list[tuple[float, str]]:
        """Return the latest entries that follow the time `after` and precede the position `before`."""
        positions = self._rows.positions(self._prefix, limit, position_of(stamp_of(after)), before, reverse=True)
        return [(int(it[:STAMP_DIGITS], 16) / 1e6, it[STAMP_DIGITS:]) for it in positions]

    def due(self, now: float, limit: int) -> list[tuple[float, str]]:
        """Return the earliest entries up to `now`. The caller removes each of them."""
        found = self.first(1)
        if found and found[0][0] <= now:
            found = self.first(limit + 1)
        due = [it for it in found[:limit] if it[0] <= now]
        self.earliest = found[len(due)][0] if found[len(due) :] else math.inf
        return due
