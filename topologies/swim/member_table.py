"""The SWIM member table, and the precedence of claims about a member.

A *claim* is one statement about a member's status. SWIM section 4.2 orders the claims about a member by incarnation,
then by the severity of the status. Only the member itself raises its incarnation. Claims thus form a join-semilattice:
all nodes end up with the same claim, whatever the order of arrival. Departures from the paper:

- The paper's *confirm* is final. Here DEAD yields to a newer incarnation, so that members return after a network
  partition. Only LEFT is final for its incarnation. A SUSPECT of a newer incarnation outranks DEAD too: it proves that
  this incarnation exists.
- A claim carries the identity (name, endpoints, tags) of its incarnation. A later claim of the same incarnation never
  replaces the identity, so an accuser cannot move a member to another address.
- Dead and left members stay in the table as tombstones for `forget_dead_s`, so that late claims about them are
  recognised as stale. A tombstone travels with its age, and a receiver keeps it only for the remaining time. Otherwise
  two nodes would hand each other the same tombstone for ever.
"""

import heapq
import operator
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.swim.interface import MemberChanged
from fdn.topologies.swim.messages import COUNTER_MAX, GENERATION_MAX, MemberClaim, Status
from fdn.topologies.swim.settings import SwimSettings

try:
    from _blake2 import blake2b  # what `hashlib` exports, without initialising OpenSSL: 0.6 MB
except ImportError:
    from hashlib import blake2b

__all__ = ("MemberTable", "outranks")

_SUMMARY_BYTES: Final = 8
_Compare = Callable[[Incarnation, Incarnation], bool]

# (held status, received status) -> how the received incarnation must compare for the received claim to win.
_OVERRIDES: Final[Mapping[tuple[Status, Status], _Compare]] = {
    (Status.ALIVE, Status.ALIVE): operator.gt,
    (Status.ALIVE, Status.SUSPECT): operator.ge,  # the worse status wins a tie
    (Status.ALIVE, Status.DEAD): operator.ge,
    (Status.ALIVE, Status.LEFT): operator.ge,
    (Status.SUSPECT, Status.ALIVE): operator.gt,  # only a newer incarnation refutes
    (Status.SUSPECT, Status.SUSPECT): operator.gt,
    (Status.SUSPECT, Status.DEAD): operator.ge,
    (Status.SUSPECT, Status.LEFT): operator.ge,
    (Status.DEAD, Status.ALIVE): operator.gt,
    (Status.DEAD, Status.SUSPECT): operator.gt,
    (Status.DEAD, Status.DEAD): operator.gt,
    (Status.DEAD, Status.LEFT): operator.ge,
    (Status.LEFT, Status.ALIVE): operator.gt,
    (Status.LEFT, Status.SUSPECT): operator.gt,
    (Status.LEFT, Status.DEAD): operator.gt,
    (Status.LEFT, Status.LEFT): operator.gt,
}
_LIVE: Final = (Status.ALIVE, Status.SUSPECT)


def outranks(received: MemberClaim, held: MemberClaim) -> bool:
    """Return whether the received claim `received` replaces `held`. Both are about the same member."""
    return _OVERRIDES[held.status, received.status](received.incarnation, held.incarnation)


def _shares_identity(claim: MemberClaim, held: MemberClaim) -> bool:
    """Return whether `claim` shares the identity objects of `held`, so that they need not be copied over.

    That is so if `claim` was derived from `held`, rather than decoded from a message.
    """
    return claim.endpoints is held.endpoints and claim.tags is held.tags and claim.name is held.name


class MemberTable:
    """The member table: the winning claim about each live or remembered member, and this node's own claim.

    Args:
        me: This node's claim about itself, ALIVE.

    Attributes:
        me: This node's current claim. It is replaced when the incarnation rises.
        table: The claims about the other members. Callers only read it.
        refused_count: Claims about new members that found the table full.
    """

    def __init__(self, me: MemberClaim, settings: SwimSettings) -> None:
        self.me = me
        self.refused_count = 0
        self._settings = settings
        self.table: dict[NodeId, MemberClaim] = {}
        self._order: list[NodeId] | None = None  # cache of the sorted subjects, for `summary`
        self._tombstones: dict[NodeId, float] = {}  # dead and left members -> when to forget them
        # may hold stale entries, which disagree with `_tombstones`
        self._tombstone_heap: list[tuple[float, NodeId]] = []

    def get(self, subject: NodeId) -> MemberClaim | None:
        """Return the claim about another member, or None."""
        return self.table.get(subject)

    def live(self) -> list[NodeId]:
        """Return the other members that are alive or suspect, in a stable order."""
        tombstones = self._tombstones
        return [subject for subject in self.table if subject not in tombstones] if tombstones else list(self.table)

    @property
    def live_count(self) -> int:
        return len(self.table) - len(self._tombstones)

    @property
    def tombstone_count(self) -> int:
        return len(self._tombstones)

    def claims(self, now: float) -> list[MemberClaim]:
        """Return all claims, this node's own first. Tombstones carry their current age."""
        return [self.me, *(self.with_age(claim, now) for claim in self.table.values())]

    def summary(self) -> bytes:
        """Return a digest of the table. It covers each member's incarnation and status, but no accuser or reason."""
        me, table = self.me, self.table
        if self._order is None:
            self._order = sorted((me.subject, *table))
        claims = [me if subject == me.subject else table[subject] for subject in self._order]
        believed = [(claim.subject, claim.incarnation, claim.status) for claim in claims]
        return blake2b(msgspec.msgpack.encode(believed), digest_size=_SUMMARY_BYTES).digest()

    def with_age(self, claim: MemberClaim, now: float) -> MemberClaim:
        """Return a held claim ready for sending: a tombstone gets its current age."""
        forget_at = self._tombstones.get(claim.subject)
        if forget_at is None:
            return claim
        # the age follows from `forget_at`, which is `forget_dead_s` after the tombstone began
        return msgspec.structs.replace(claim, age_s=max(0.0, now - forget_at + self._settings.forget_dead_s))

    def on_claim(self, claim: MemberClaim, now: float) -> list[MemberChanged]:
        """Apply a claim about another member, and return the changes.

        If the claim wins, its change comes last, after that of any evicted tombstone.
        """
        held = self.table.get(claim.subject)
        changes = []
        if held is None:
            if not self._worth_learning(claim):
                return []
            if len(self.table) + 1 >= self._settings.members_max:  # we ourselves count
                evicted = self._evict(claim, now)
                if evicted is None:
                    self.refused_count += 1
                    return []
                changes.append(evicted)
        elif not outranks(claim, held):
            return []
        # within one incarnation, the held name, endpoints and tags stay
        elif claim.incarnation == held.incarnation and not _shares_identity(claim, held):
            claim = msgspec.structs.replace(
                held, status=claim.status, by=claim.by, reason=claim.reason, age_s=claim.age_s
            )
        self._store(claim, now)
        return [*changes, MemberChanged(claim.subject, held, claim, at=now)]

    def raise_incarnation(self, above: Incarnation) -> bool:
        """Raise this node's incarnation above a received one. Return False if no higher incarnation exists."""
        generation, counter = max(above, self.me.incarnation)
        if counter < COUNTER_MAX:
            counter += 1
        elif generation < GENERATION_MAX:
            generation, counter = generation + 1, 0
        else:
            return False
        self.me = msgspec.structs.replace(self.me, incarnation=(generation, counter))
        return True

    def leave(self, reason: str) -> None:
        """Set this node's own status to LEFT."""
        self.me = msgspec.structs.replace(self.me, status=Status.LEFT, by=self.me.subject, reason=reason)

    def forget_due(self, now: float) -> list[MemberChanged]:
        """Remove the expired tombstones, and return the changes."""
        changes = []
        while (deadline := self.next_deadline()) is not None and deadline <= now:
            changes.append(self._forget_oldest(now))
        return changes

    def next_deadline(self) -> float | None:
        heap = self._tombstone_heap
        while heap and self._tombstones.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)  # it is alive again, or has a newer tombstone
        return heap[0][0] if heap else None

    def _worth_learning(self, claim: MemberClaim) -> bool:
        # Otherwise the node that forgets a tombstone first would learn it again from the node that forgets it last.
        return claim.status in _LIVE or claim.age_s <= self._settings.forget_dead_s / 2

    def _evict(self, newcomer: MemberClaim, now: float) -> MemberChanged | None:
        """Evict the oldest tombstone for a live member, but not for another tombstone.

        Return None if none is evicted.
        """
        if newcomer.status not in _LIVE or self.next_deadline() is None:
            return None
        return self._forget_oldest(now)

    def _forget_oldest(self, now: float) -> MemberChanged:
        """Remove the tombstone on top of the heap. The caller has just cleaned the heap with `next_deadline`."""
        _, subject = heapq.heappop(self._tombstone_heap)
        del self._tombstones[subject]
        self._order = None
        return MemberChanged(subject, self.table.pop(subject), None, at=now)

    def _store(self, claim: MemberClaim, now: float) -> None:
        subject = claim.subject
        if subject not in self.table:
            self._order = None
        self.table[subject] = claim
        if claim.status in _LIVE:
            self._tombstones.pop(subject, None)
            return
        self._tombstones[subject] = now + max(0.0, self._settings.forget_dead_s - claim.age_s)
        heapq.heappush(self._tombstone_heap, (self._tombstones[subject], subject))
