"""Tracks how long locks have been held and queue items have waited. Pure.

The log holds no times of application. Each log replica therefore notes on its own clock when it applies a change. A
node that has started later than a change knows only a lower bound of the age.

The number of a claim or an item is the log index at which it was added. So one sorted list of marks, from index to
time, dates all of them. An index gets the time of the last mark at or before it.
"""

import bisect
from typing import Final

from fdn.consensus.claims import ClaimKind
from fdn.consensus.claims.wait_queue import ClaimQueue

__all__ = ("ClaimAges",)

_RESOLUTION_S: Final = 0.1
_RESOLUTION_SHARE: Final = 0.02  # old marks are thinned out to this share of their age
_MARKS_MAX: Final = 2048


class ClaimAges:
    """The ages of the claims and items of one state machine. `now` is the loop's time."""

    def __init__(self, now: float) -> None:
        self._marks = [(0, now)]  # a log index, and the time at which it was applied
        self._held_since: dict[tuple[ClaimKind, str], dict[int, float]] = {}  # by the number of the claim

    def on_queue_changed(self, queue: ClaimQueue, now: float) -> None:
        """Record a change of a lock, semaphore, election, barrier or job queue."""
        if now - self._marks[-1][1] >= _RESOLUTION_S:
            self._marks.append((queue.changed, now))
            if len(self._marks) > _MARKS_MAX:
                self._thin(now)
        known = self._held_since.pop((queue.kind, queue.name), {})
        if queue.holders:
            self._held_since[queue.kind, queue.name] = {it.number: known.get(it.number, now) for it in queue.holders}

    def held_s(self, queue: ClaimQueue, now: float) -> float:
        """Return the seconds since the oldest holder was admitted; 0 without a holder."""
        if not queue.holders:
            return 0.0
        known = self._held_since.setdefault((queue.kind, queue.name), {})
        # a holder that came from a snapshot has no recorded time
        return now - known.setdefault(queue.holders[0].number, self._applied_at(queue.changed))

    def waited_s(self, queue: ClaimQueue, now: float) -> float:
        """Return the seconds for which the oldest waiter has waited; 0 without a waiter."""
        return now - self._applied_at(min(it.number for it in queue.waiting)) if queue.waiting else 0.0

    def oldest_item_s(self, queue: ClaimQueue, now: float) -> float:
        """Return the age of a queue's oldest item that no consumer holds; 0 without such an item."""
        return now - self._applied_at(queue.items[0].number) if queue.items else 0.0

    def _applied_at(self, index: int) -> float:
        return self._marks[bisect.bisect_right(self._marks, index, key=lambda mark: mark[0]) - 1][1]

    def _thin(self, now: float) -> None:
        kept = self._marks[:1]
        for index, at in self._marks[1:]:
            if at - kept[-1][1] >= _RESOLUTION_SHARE * (now - at):
                kept.append((index, at))
        self._marks = kept
