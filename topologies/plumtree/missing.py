"""Tracks announced messages that have not arrived: which announcer to ask, and when. Plumtree section 3.5."""

import heapq
import math

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import BroadcastId, HeldBroadcast

__all__ = ("Missing",)


class _Wanted(msgspec.Struct):
    due: float
    announcements: dict[NodeId, HeldBroadcast]  # in the order in which they came
    asked: list[NodeId]


class Missing:
    """The timers of announced messages.

    Args:
        count_max: Past it no further message is waited for.
    """

    __slots__ = ("_max", "_timers", "_wanted")

    def __init__(self, count_max: int) -> None:
        self._max = count_max
        self._wanted: dict[BroadcastId, _Wanted] = {}
        self._timers: list[tuple[float, BroadcastId]] = []  # may hold some that are over; `_wanted` knows

    def __len__(self) -> int:
        return len(self._wanted)

    def __contains__(self, id: BroadcastId) -> bool:
        return id in self._wanted

    def announced(self, by: NodeId, announcement: HeldBroadcast, due: float) -> bool:
        """Record an announcement, and start the message's timer unless it runs. Return False if the limit
        is reached.
        """
        wanted = self._wanted.get(announcement.id)
        if wanted is None:
            if len(self._wanted) >= self._max:
                return False
            wanted = self._wanted[announcement.id] = _Wanted(due, {}, [])
            heapq.heappush(self._timers, (due, announcement.id))
        wanted.announcements[by] = announcement
        return True

    def arrived(self, id: BroadcastId) -> dict[NodeId, HeldBroadcast]:
        """Record that the message has arrived. Return its other announcers."""
        wanted = self._wanted.pop(id, None)
        return {} if wanted is None else wanted.announcements

    def forget(self, peer: NodeId) -> None:
        """This peer cannot be asked any more."""
        for wanted in self._wanted.values():
            wanted.announcements.pop(peer, None)

    def next_deadline(self) -> float:
        """When the next timer ends; infinite without one."""
        while self._timers:
            due, id = self._timers[0]
            wanted = self._wanted.get(id)
            if wanted is not None and wanted.due == due:
                return due
            heapq.heappop(self._timers)
        return math.inf

    def next_to_ask(self, now: float, retry_s: float) -> tuple[BroadcastId, NodeId, HeldBroadcast] | None:
        """Return the next announcer to ask for a message that is due; None if no message is due.

        Call `given_up` first, to remove the messages that have no announcer left.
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

    def given_up(self, now: float) -> tuple[BroadcastId, tuple[NodeId, ...]] | None:
        """Remove and return a due message that has no announcer left to ask."""
        if self.next_deadline() > now:
            return None
        _, id = self._timers[0]
        wanted = self._wanted[id]
        if wanted.announcements:
            return None
        del self._wanted[id]
        return id, tuple(wanted.asked)
