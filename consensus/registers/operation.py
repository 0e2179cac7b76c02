"""One read or write of a register on several replicas.

Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems" (JACM 1995), with several writers (Lynch
and Shvartsman, FTCS 1997). Each operation has two phases. First R replicas say what they hold. A write takes a stamp
above all of them; a read takes the latest. Then W replicas must hold that, before the operation is answered; a read
that has heard of W copies is done at once.

That `R + W > N` is not enough by itself. Two reads, one after the other, while a write is half done, could see the new
value and then the old one; so the first one finishes the write. And two writers that have seen the same state must not
make the same stamp; so each has a unique number.

Where `R + W <= N` nothing of that can be promised: an operation is answered as soon as R, or W, have answered, and what
differs is repaired afterwards. The same holds of a *sloppy* quorum (Dynamo, SOSP 2007, section 4.6): for a replica that
cannot be reached, a stand-in answers, and keeps the value for it as a hint.

The driver's duties, in order:

1. Carry out what `begin` returns, and what each later call returns: ask each replica, and tell what came of it.
2. Of a replica that does not answer tell `failed`, and ask it again as long as there is time: all messages may be
   repeated. Ask a stand-in in its place if one is returned.
3. When `is_done`, answer; and go on all the same: replicas that are behind are repaired by what is still returned.
"""

import dataclasses
from collections.abc import Iterable, Mapping

from fdn.consensus.registers.copies import NEVER, Register, Stamp
from fdn.consensus.registers.quorum import Quorum

__all__ = ("Ask", "Load", "Operation", "StoreCopy")


@dataclasses.dataclass(frozen=True, slots=True)
class Load:
    """Ask `node` what it holds.

    Attributes:
        node: The node to ask.
        replica: The replica that `node` answers for: itself, unless it is a stand-in.
    """

    node: str
    replica: str


@dataclasses.dataclass(frozen=True, slots=True)
class StoreCopy:
    """Ask `node` to store a register. `node` and `replica` are as in `Load`."""

    node: str
    replica: str
    register: Register


Ask = Load | StoreCopy


class Operation:
    """One quorum read or write, in its two phases.

    Args:
        quorum: The replicas, and how many must answer.
        new: None to read; else the value to write, None in turn to delete, in a tuple of one.
        unique: A number that no other write has.
        counter_min: Of the stamp of a write. Where not all writers see each other, let it be the time: then the last
            one wins, as far as clocks agree.
        stand_ins: The nodes that may answer for a replica that cannot be reached, in this order; makes the quorum a
            sloppy one.
    """

    def __init__(
        self,
        quorum: Quorum,
        new: tuple[bytes | None] | None = None,
        unique: int = 0,
        counter_min: int = 0,
        stand_ins: Iterable[str] | None = None,
    ) -> None:
        self._quorum = quorum
        self._new = new
        self._unique = unique
        self._counter_min = counter_min
        self._stand_ins = [*(stand_ins or ())]
        self._waits_for_copies = new is not None or (quorum.is_strict and stand_ins is None)
        self._instead: dict[str, str] = {}  # the stand-in of each replica
        self._said: dict[str, Stamp] = {}  # by replica
        self._latest = NEVER
        self._holders: set[str] | None = None  # of `_latest`, once that is decided

    def begin(self) -> list[Ask]:
        """Return the first request to every replica."""
        return [Load(replica, replica) for replica in self._quorum.replicas]

    def loaded(self, ask: Load, register: Register) -> list[Ask]:
        """A replica has said what it holds."""
        if self._holders is None:
            self._said[ask.replica] = register.stamp
            self._latest = max(self._latest, register, key=lambda it: it.stamp)
            return self._decide() if len(self._said) >= self._quorum.r else []
        if ask.replica in self._said:
            return []
        self._said[ask.replica] = register.stamp  # too late to count, and perhaps behind
        if register.stamp == self._latest.stamp:
            self._holders.add(ask.replica)
        elif register.stamp < self._latest.stamp and self._new is None:
            return [self._store_at(ask.replica)]
        return []

    def stored(self, ask: StoreCopy) -> None:
        """A replica holds what it was told to hold, or something later."""
        assert self._holders is not None
        self._holders.add(ask.replica)

    def failed(self, ask: Ask) -> Ask | None:
        """Record that a node did not answer. Return a stand-in to ask, or None to ask the same node again."""
        if not self._stand_ins or self._instead.get(ask.replica, ask.replica) != ask.node:
            return None
        self._instead[ask.replica] = node = self._stand_ins.pop(0)
        return dataclasses.replace(ask, node=node)

    @property
    def is_done(self) -> bool:
        """Whether it may be answered."""
        return self._holders is not None and (not self._waits_for_copies or len(self._holders) >= self._quorum.w)

    @property
    def result(self) -> Register:
        """What was read or written."""
        return self._latest

    @property
    def said(self) -> Mapping[str, Stamp]:
        """What each replica held that has answered."""
        return self._said

    @property
    def missing(self) -> tuple[str, ...]:
        """Replicas of which the present phase has not heard."""
        heard = self._said if self._holders is None else self._holders
        return tuple(replica for replica in self._quorum.replicas if replica not in heard)

    @property
    def may_have_written(self) -> bool:
        """Whether some replica may hold the new value already."""
        return self._new is not None and self._holders is not None

    def _decide(self) -> list[Ask]:
        if self._new is not None:
            counter = max(self._latest.stamp[0] + 1, self._counter_min)
            self._latest = Register((counter, self._unique), self._new[0])
            self._holders = set()
            return [self._store_at(replica) for replica in self._quorum.replicas]
        self._holders = {replica for replica, stamp in self._said.items() if stamp == self._latest.stamp}
        if self._latest.stamp == NEVER.stamp:
            self._holders = {*self._quorum.replicas}  # no value exists, so no replica can lack it
        behind = [replica for replica in self._said if replica not in self._holders]
        # Replicas that have not answered may lack it too. The write does not wait for their first answer.
        silent = [it for it in self._quorum.replicas if it not in self._said] if not self.is_done else []
        return [self._store_at(replica) for replica in (*behind, *silent)]

    def _store_at(self, replica: str) -> StoreCopy:
        return StoreCopy(self._instead.get(replica, replica), replica, self._latest)
