"""The suspicion timeout: how long a suspect has to refute. Lifeguard section IV-B (memberlist's `suspicion.go`).

A lone accuser may itself be the slow node, so a single accusation gives the suspect `max`. Each independent
confirmation makes that less likely, and shortens the timeout towards `min`. The first confirmations shorten it most:

    timeout = max - ln(c + 1) / ln(k + 1) * (max - min)        c confirmations of k wanted
"""

import heapq
import math
from collections.abc import Iterator

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("Suspicion", "Suspicions", "confirmations_wanted", "timeout_min_s", "timeout_s")


def timeout_min_s(settings: SwimSettings, member_count: int) -> float:
    """Return the least suspicion timeout for this cluster size.

    Gossip takes about log n periods to reach all members.
    """
    return settings.suspicion_multiplier * max(1.0, math.log10(max(1, member_count))) * settings.probe_interval_s


def confirmations_wanted(settings: SwimSettings, member_count: int) -> int:
    """Return Lifeguard's k; 0 if the cluster has too few other members to confirm that often."""
    wanted = max(0, settings.suspicion_multiplier - 2)
    # neither the suspect nor the first accuser can confirm
    return wanted if member_count - 2 >= wanted else 0


def timeout_s(confirmed: int, wanted: int, shortest: float, longest: float) -> float:
    """Return the suspicion timeout in seconds, after `confirmed` of `wanted` confirmations."""
    if wanted < 1:
        return shortest
    return max(shortest, longest - math.log(confirmed + 1) / math.log(wanted + 1) * (longest - shortest))


class Suspicion:
    """The suspicion timer of one member.

    Args:
        accuser: The first accuser.
        member_count: Members that are alive or suspect, including this node.
        now: When this node learned of the suspicion.

    Attributes:
        started: When this node learned of the suspicion, plus any time for which it was stalled since.
        deadline: When the suspect is declared dead, unless it refutes.
        is_silent: Whether no message has come from the suspect since the suspicion began.
    """

    __slots__ = ("_accusers", "_at_latest", "_longest", "_shortest", "_wanted", "deadline", "is_silent", "started")

    def __init__(self, accuser: NodeId, member_count: int, settings: SwimSettings, now: float) -> None:
        self._shortest = timeout_min_s(settings, member_count)
        self._longest = self._shortest * settings.suspicion_max_multiplier
        self._wanted = confirmations_wanted(settings, member_count)
        # A tuple, because there are few accusers, a set takes 200 bytes, and half the cluster may be suspect.
        self._accusers: tuple[NodeId, ...] = (accuser,)
        self.started = now
        self.is_silent = True
        # the cap on the deadline from `cap_deadline`; infinite without proof of a failure
        self._at_latest = math.inf
        self.deadline = self._deadline()

    def wants(self, accuser: NodeId) -> bool:
        """Return whether this accuser's confirmation would change the timeout. If so, it should be gossiped too."""
        # the first accuser is not a confirmation, hence `<=`
        return accuser not in self._accusers and len(self._accusers) <= self._wanted

    def confirm(self, accuser: NodeId) -> None:
        """Add the confirmation of an accuser for which `wants` is true."""
        self._accusers = (*self._accusers, accuser)
        self.deadline = self._deadline()

    def cap_deadline(self, deadline: float) -> None:
        """Cap the deadline, because there is proof of the failure (a refused connection)."""
        self._at_latest = min(self._at_latest, deadline)
        self.deadline = self._deadline()

    def postpone(self, lag_s: float) -> None:
        """Delay the deadline by a stall of this node, which must not count against the suspect."""
        self.started += lag_s
        self._at_latest += lag_s
        self.deadline = self._deadline()

    def extend(self, until: float, latest_s: float) -> bool:
        """Move the deadline to `until`, but at most `latest_s` after the start.

        Return False if nothing changed, because proof caps the deadline or no time is left.
        """
        until = min(until, self.started + latest_s)
        if self._at_latest <= self.deadline or until <= self.deadline:
            return False
        self.deadline = min(self._at_latest, until)
        return True

    def _deadline(self) -> float:
        confirmed = len(self._accusers) - 1
        return min(self._at_latest, self.started + timeout_s(confirmed, self._wanted, self._shortest, self._longest))


class Suspicions:
    """The suspicion timers of one node.

    A heap keeps `next_deadline` cheap: it runs after every input, and half the cluster may be suspect.

    Attributes:
        by_peer: The timer of each suspect. Callers only read it.
    """

    def __init__(self) -> None:
        self.by_peer: dict[NodeId, Suspicion] = {}
        self._due: list[tuple[float, NodeId]] = []  # a heap; stale entries are dropped when they reach the top

    def __len__(self) -> int:
        return len(self.by_peer)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self.by_peer)

    def put(self, peer: NodeId, suspicion: Suspicion) -> None:
        self.by_peer[peer] = suspicion
        self._schedule(peer)

    def drop(self, peer: NodeId) -> None:
        """Remove a peer's timer, if it has one."""
        self.by_peer.pop(peer, None)

    def confirm(self, peer: NodeId, accuser: NodeId) -> None:
        """Add an accuser's confirmation to a suspect's timer."""
        self.by_peer[peer].confirm(accuser)
        self._schedule(peer)

    def cap_deadline(self, peer: NodeId, deadline: float) -> None:
        """Cap a suspect's deadline, because there is proof of its failure."""
        self.by_peer[peer].cap_deadline(deadline)
        self._schedule(peer)

    def postpone(self, lag_s: float) -> None:
        """Delay all deadlines by a stall of this node."""
        for peer, suspicion in self.by_peer.items():
            suspicion.postpone(lag_s)
            self._schedule(peer)

    def extend(self, now: float, by_s: float, latest_s: float) -> None:
        """Give the overdue suspects `by_s` more; see `Suspicion.extend`."""
        for peer in self.overdue(now):
            if self.by_peer[peer].extend(now + by_s, latest_s):
                self._schedule(peer)

    def on_any_message(self, peer: NodeId) -> None:
        """Record that a message came from a peer. It has no effect unless the peer is a suspect."""
        suspicion = self.by_peer.get(peer)
        if suspicion is not None:
            suspicion.is_silent = False

    def silent(self) -> set[NodeId]:
        """Return the suspects that have sent nothing."""
        return {peer for peer, suspicion in self.by_peer.items() if suspicion.is_silent}

    def older_than(self, seconds: float, now: float) -> list[NodeId]:
        """Return the members that have been suspects for at least this long."""
        return [peer for peer, suspicion in self.by_peer.items() if suspicion.started + seconds <= now]

    def overdue(self, now: float) -> list[NodeId]:
        """Return the suspects whose time to refute is over."""
        return [peer for peer, suspicion in self.by_peer.items() if suspicion.deadline <= now]

    def next_deadline(self) -> float:
        """Return the earliest deadline of a suspect; infinite if there is none."""
        while self._due:
            due, peer = self._due[0]
            suspicion = self.by_peer.get(peer)
            if suspicion is not None and due == suspicion.deadline:
                return due
            heapq.heappop(self._due)
        return math.inf

    def _schedule(self, peer: NodeId) -> None:
        heapq.heappush(self._due, (self.by_peer[peer].deadline, peer))
