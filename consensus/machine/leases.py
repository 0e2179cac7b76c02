"""Session leases. The leader alone decides that a session has expired, and the log then records it.

Clocks of two machines are never compared. The leader counts a lease from when it *received* the renewal, and the owner
from when it *sent* it. So the owner's lease ends first. A new leader has received no renewal yet, and grants each
session its full TTL again.

Once the leader has begun to expire a session, it refuses renewals. The owner must not be told that the session is alive
while `ExpireSessions` is being committed.
"""

import heapq
from collections.abc import Iterable

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.sessions import MachineSession

__all__ = ("Leases",)


class Leases:
    """Deadlines of sessions, in the leader's monotonic seconds. Empty on other members."""

    def __init__(self) -> None:
        self._deadlines: dict[LogIndex, float] = {}
        self._ttls: dict[LogIndex, float] = {}
        # may hold earlier deadlines than `_deadlines`; `expired` pushes those again
        self._heap: list[tuple[float, LogIndex]] = []
        self._expiring: set[LogIndex] = set()

    def become_leader(self, sessions: Iterable[MachineSession], now: float) -> None:
        """Grant every session its full TTL, because this node has become the leader."""
        self.become_follower()
        for session in sessions:
            self.open(session.number, session.ttl_s, now)

    def become_follower(self) -> None:
        """Drop all leases, because this node is no longer the leader."""
        self._deadlines.clear()
        self._ttls.clear()
        self._heap.clear()
        self._expiring.clear()

    def open(self, number: LogIndex, ttl_s: float, now: float) -> None:
        """Start the lease of a new session."""
        self._ttls[number] = ttl_s
        self._deadlines[number] = now + ttl_s
        heapq.heappush(self._heap, (now + ttl_s, number))

    def close(self, number: LogIndex) -> None:
        """Drop the lease of a session that has ended. Idempotent."""
        self._deadlines.pop(number, None)
        self._ttls.pop(number, None)
        self._expiring.discard(number)

    def renew(self, number: LogIndex, now: float) -> bool:
        """Extend a session's lease. Return False if the session has ended, or is being expired."""
        if number not in self._deadlines or number in self._expiring:
            return False
        self._deadlines[number] = max(self._deadlines[number], now + self._ttls[number])
        return True

    def expired(self, now: float) -> tuple[LogIndex, ...]:
        """Return the sessions for which the leader must propose `ExpireSessions` now. Each is returned once."""
        found: list[LogIndex] = []
        while self._heap and self._heap[0][0] <= now:
            _, number = heapq.heappop(self._heap)
            end = self._deadlines.get(number)
            if end is None or number in self._expiring:
                continue
            if end > now:
                heapq.heappush(self._heap, (end, number))
            else:
                self._expiring.add(number)
                found.append(number)
        return tuple(found)

    def retry_expiry(self, numbers: Iterable[LogIndex], retry_at: float) -> None:
        """Make sessions due again at `retry_at`, because their expiry did not get into the log."""
        for number in numbers:
            if number in self._expiring:
                self._expiring.discard(number)
                heapq.heappush(self._heap, (retry_at, number))

    def next_deadline(self) -> float | None:
        """Return when to call `expired` next, or None if nothing is scheduled. The time may be too early."""
        return self._heap[0][0] if self._heap else None
