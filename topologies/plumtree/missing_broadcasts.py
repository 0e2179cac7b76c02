"""Announced broadcasts that have not arrived, and when to request each from which announcer. Plumtree section 3.5."""

import heapq
import math

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import BroadcastId, HeldBroadcast

__all__ = ("MissingBroadcasts",)


class _Wanted(msgspec.Struct):
    """One missing broadcast: when its timer expires, its untried announcers, and the announcers already tried."""

    due: float
    announcements: dict[NodeId, HeldBroadcast]  # in order of arrival
    asked: list[NodeId]


class MissingBroadcasts:
    """The graft timers of the announced broadcasts that have not arrived.

    Args:
        count_max: Most broadcasts to track. Announcements of further ones are refused.
    """

    __slots__ = ("_max", "_timers", "_wanted")

    def __init__(self, count_max: int) -> None:
        self._max = count_max
        self._wanted: dict[BroadcastId, _Wanted] = {}
        self._timers: list[tuple[float, BroadcastId]] = []  # a heap; entries that disagree with `_wanted` are stale

    def __len__(self) -> int:
        return len(self._wanted)

    def __contains__(self, id: BroadcastId) -> bool:
        return id in self._wanted

    def announced(self, by: NodeId, announcement: HeldBroadcast, due: float) -> bool:
        """Record an announcement, and start the broadcast's timer unless it runs. Return False at the size limit."""
        wanted = self._wanted.get(announcement.id)
        if wanted is None:
            if len(self._wanted) >= self._max:
                return False
            wanted = self._wanted[announcement.id] = _Wanted(due, {}, [])
            heapq.heappush(self._timers, (due, announcement.id))
        wanted.announcements[by] = announcement
        return True

    def arrived(self, id: BroadcastId) -> dict[NodeId, HeldBroadcast]:
        """Stop waiting for a broadcast, and return the announcements of its untried announcers."""
        wanted = self._wanted.pop(id, None)
        return {} if wanted is None else wanted.announcements

    def forget(self, peer: NodeId) -> None:
        """Drop all announcements of a peer that cannot be sent requests any more."""
        for wanted in self._wanted.values():
            wanted.announcements.pop(peer, None)

    def next_deadline(self) -> float:
        """Return when the next timer expires; infinity if there is none."""
        while self._timers:
            due, id = self._timers[0]
            wanted = self._wanted.get(id)
            if wanted is not None and wanted.due == due:
                return due
            heapq.heappop(self._timers)
        return math.inf

    def next_graft(self, now: float, retry_s: float) -> tuple[BroadcastId, NodeId, HeldBroadcast] | None:
        """Return the next announcer to request a due broadcast from; None if no broadcast is due.

        Call `pop_exhausted` first, to remove the broadcasts that have no announcer left.
        """
        if self.next_deadline() > now:
            return None
        _, id = heapq.heappop(self._timers)
        wanted = self._wanted[id]
        by = next(iter(wanted.announcements))
        announcement = wanted.announcements.pop(by)
        wanted.asked.append(by)
        wanted.due = now + retry_s
        heapq.heappush(self._timers, (wanted.due, id))
        return id, by, announcement

    def pop_exhausted(self, now: float) -> tuple[BroadcastId, tuple[NodeId, ...]] | None:
        """Remove a due broadcast that has no announcer left to try. Return its id and the announcers tried."""
        if self.next_deadline() > now:
            return None
        _, id = self._timers[0]
        wanted = self._wanted[id]
        if wanted.announcements:
            return None
        del self._wanted[id]
        return id, tuple(wanted.asked)
