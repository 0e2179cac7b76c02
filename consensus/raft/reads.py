"""Linearizable reads without a log entry: ReadIndex and leases. Dissertation section 6.4.

A leader may have been replaced without knowing it. So before it serves a read, it confirms that it still led after the
read arrived. It notes its commit index, and sends a round of heartbeats. Once a majority has replied to that round or a
later one, the noted index covers every write that was acknowledged before the read. Reads share rounds: a read that
arrives while a round is in flight waits for the next. A leader that has committed nothing in its own term does not know
the commit index yet, so its reads wait for its first commit.

With leases (section 6.4.1), each heartbeat also makes the voters promise to elect no other leader for `lease_s`. From
the start of a confirmed round, a majority is bound for that long, less the allowed clock drift. A lease delays the next
election even after a closed connection, so the leader requests leases only while lease reads occur. A round without a
lease voids all earlier leases, because the voters that reply to it may have missed those rounds.

A follower requests the read index from the leader. It has one `ReadIndex` in flight at a time, which serves all reads
that arrived before it was sent.
"""

import collections
import math
import random

import msgspec

from fdn.consensus.identity import LogIndex, NodeId
from fdn.consensus.raft.settings import RaftSettings

__all__ = ("ForwardedReads", "HeartbeatRounds", "LeaderReads", "PendingRead")


class PendingRead(msgspec.Struct, frozen=True):
    """A read that waits at the leader: a local request, or the `ReadIndex` of the follower `origin`."""

    number: int  # the local request's number, or the context of the `ReadIndex`
    origin: NodeId | None = None


class HeartbeatRounds:
    """The heartbeat rounds of one leader, and when each began.

    Attributes:
        newest: The number of the latest round; 0 before the first.
    """

    def __init__(self) -> None:
        self.newest = 0
        # Rounds up to this number grant no lease.
        self._void_upto = 0
        # The number and start time of each round, oldest first.
        self._begun: collections.deque[tuple[int, float]] = collections.deque()

    def begin(self, now: float) -> int:
        self.newest += 1
        self._begun.append((self.newest, now))
        return self.newest

    def forget_before(self, confirmed: int) -> None:
        """Drop the start times of the rounds before `confirmed`, which a majority has confirmed."""
        while self._begun and self._begun[0][0] < confirmed:
            self._begun.popleft()

    def void(self) -> None:
        """Void the leases of all rounds so far."""
        self._void_upto = self.newest

    def lease_until(self, confirmed: int, settings: RaftSettings) -> float:
        """Return until when no other leader can be elected, after a majority has confirmed the round `confirmed`."""
        if confirmed <= self._void_upto or not settings.lease_s:
            return -math.inf
        begun = next((at for number, at in self._begun if number == confirmed), -math.inf)
        return begun + settings.lease_s * (1 - settings.clock_drift_max)


class LeaderReads:
    """Reads at the leader. Each waits for a heartbeat round to begin, and then for a majority's replies to it."""

    def __init__(self) -> None:
        self._waiting: list[PendingRead] = []
        # For each unconfirmed round that has reads: its number, their read index, and the reads.
        self._in_flight: collections.deque[tuple[int, LogIndex, list[PendingRead]]] = collections.deque()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def is_waiting(self) -> bool:
        """Whether reads wait for a round."""
        return bool(self._waiting)

    def add(self, read: PendingRead) -> None:
        self._waiting.append(read)
        self._count += 1

    def on_round(self, number: int, commit_index: LogIndex) -> None:
        """Attach the waiting reads to a new round, with `commit_index` as their read index."""
        if self._waiting:
            self._in_flight.append((number, commit_index, self._waiting))
            self._waiting = []

    def on_confirmed(self, confirmed: int) -> list[tuple[LogIndex, PendingRead]]:
        """Record that a majority has confirmed a round. Return the reads that may proceed, with their index."""
        ready: list[tuple[LogIndex, PendingRead]] = []
        while self._in_flight and self._in_flight[0][0] <= confirmed:
            _, index, reads = self._in_flight.popleft()
            ready.extend((index, read) for read in reads)
        self._count -= len(ready)
        return ready

    def take_all(self) -> list[PendingRead]:
        """Remove and return all reads, because this node no longer leads."""
        all_reads = [read for _, _, reads in self._in_flight for read in reads] + self._waiting
        self._in_flight.clear()
        self._waiting, self._count = [], 0
        return all_reads


class ForwardedReads:
    """Reads at a follower, which wait for the leader's read index.

    Attributes:
        timeout_s: The time limit of the next `ReadIndex`.
        deadline: When the `ReadIndex` in flight times out.
    """

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        self.timeout_s = timeout_s
        # Start at random, so that a reply from before a restart matches no request after it.
        self._context = rng.getrandbits(48)
        # Request numbers: the reads that the `ReadIndex` in flight serves, and those that wait for the next one.
        self._in_flight: list[int] = []
        self._waiting: list[int] = []
        self._lease = True  # whether all waiting reads accept a lease
        self.deadline = math.inf

    def __len__(self) -> int:
        return len(self._in_flight) + len(self._waiting)

    def add(self, request: int, lease: bool) -> None:
        self._waiting.append(request)
        self._lease = self._lease and lease

    def next_request(self, now: float) -> tuple[int, bool] | None:
        """Return the `context` and `lease` of the next `ReadIndex`; None if one is in flight, or no read waits."""
        if self._in_flight or not self._waiting:
            return None
        self._in_flight, self._waiting = self._waiting, []
        lease, self._lease = self._lease, True
        self._context += 1
        self.deadline = now + self.timeout_s
        return self._context, lease

    def on_reply(self, context: int) -> list[int]:
        """Return the requests that the `ReadIndexReply` with this context serves; none if the reply is stale."""
        if context != self._context:
            return []
        self.deadline = math.inf
        requests, self._in_flight = self._in_flight, []
        return requests

    def take_all(self) -> list[int]:
        """Remove and return all reads, because the leader is lost or does not reply."""
        requests = self._in_flight + self._waiting
        self._in_flight, self._waiting, self._lease = [], [], True
        self._context += 1  # a late reply then matches no request
        self.deadline = math.inf
        return requests
