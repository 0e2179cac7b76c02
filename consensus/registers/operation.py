"""One quorum read or write of a register: the multi-writer ABD algorithm.

See Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems" (JACM 1995), and for several writers
Lynch and Shvartsman (FTCS 1997). Each operation has two phases. First, R replicas report their registers. A write takes
a stamp above all of them; a read takes the latest register. Second, W replicas must hold that register before the
operation completes. A read that has already seen it on W replicas is done at once.

`R + W > N` is not enough by itself. While a write is half done, two successive reads could see the new value and then
the old one; so the first read finishes the write. Two writers that have seen the same state must not make the same
stamp; so each write has a unique number.

With `R + W <= N`, none of this is guaranteed. An operation completes as soon as R, or W, replicas have replied, and
differences are repaired afterwards. The same holds for a *sloppy* quorum (Dynamo, SOSP 2007, section 4.6): a stand-in
replies for an unreachable replica, and keeps the value for it as a hint.

The driver's duties, in order:

1. Send the requests that `begin` and each later call return. Report each reply with `loaded` or `stored`.
2. Report a request without a reply with `failed`, and send the request to a stand-in that it returns. Otherwise retry
   while there is time: all requests are idempotent.
3. Reply to the caller when `is_done`, but keep going: the remaining requests repair the replicas that are behind.
"""

import dataclasses
from collections.abc import Iterable, Mapping

from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import NEVER, Register, Stamp

__all__ = ("LoadRegister", "QuorumOperation", "ReplicaRequest", "StoreRegister")


@dataclasses.dataclass(frozen=True, slots=True)
class LoadRegister:
    """A request for the register that `node` holds.

    Attributes:
        node: The node that gets the request.
        replica: The replica that `node` replies for: itself, unless it is a stand-in.
    """

    node: str
    replica: str


@dataclasses.dataclass(frozen=True, slots=True)
class StoreRegister:
    """A request that `node` store a register. `node` and `replica` are as in `LoadRegister`."""

    node: str
    replica: str
    register: Register


ReplicaRequest = LoadRegister | StoreRegister


class QuorumOperation:
    """One quorum read or write, in its two phases.

    Args:
        quorum: The replicas, and how many must reply.
        new: None for a read, `(value,)` for a write, or `(None,)` for a deletion.
        unique: A number that no other write has.
        counter_min: The lowest counter for the stamp of a write. If writers may miss each other's writes, pass the
            time: the last write then wins, as far as clocks agree.
        stand_ins: The nodes that may reply for an unreachable replica, in order of preference. They make the quorum
            sloppy.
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
        # A write waits for W replicas. A read does so only if R + W > N (`is_strict`), and the quorum is not sloppy.
        self._needs_write_quorum = new is not None or (quorum.is_strict and stand_ins is None)
        self._stand_in_of: dict[str, str] = {}  # the stand-in of each replica
        self._reported: dict[str, Stamp] = {}  # the stamp that each replica has reported
        # The newest register seen; in a write's second phase, the new one. `NEVER` is a register that was never
        # written.
        self._latest = NEVER
        self._up_to_date: set[str] | None = None  # the replicas that hold `_latest`; None during the first phase

    def begin(self) -> list[ReplicaRequest]:
        """Return the first request to every replica."""
        return [LoadRegister(replica, replica) for replica in self._quorum.replicas]

    def loaded(self, request: LoadRegister, register: Register) -> list[ReplicaRequest]:
        """Record a replica's reply to a `LoadRegister`. Return the requests to send next."""
        if self._up_to_date is None:
            self._reported[request.replica] = register.stamp
            self._latest = max(self._latest, register, key=lambda it: it.stamp)
            return self._decide() if len(self._reported) >= self._quorum.r else []
        if request.replica in self._reported:
            return []
        self._reported[request.replica] = register.stamp  # too late for the quorum, but the replica may need a repair
        if register.stamp == self._latest.stamp:
            self._up_to_date.add(request.replica)
        # Only a read repairs here: a write has sent its register to every replica already.
        elif register.stamp < self._latest.stamp and self._new is None:
            return [self._store_at(request.replica)]
        return []

    def stored(self, request: StoreRegister) -> None:
        """Record that a replica holds the register of a `StoreRegister`, or a later one."""
        assert self._up_to_date is not None
        self._up_to_date.add(request.replica)

    def failed(self, request: ReplicaRequest) -> ReplicaRequest | None:
        """Record that a node did not reply. Return the request for a stand-in, or None to retry the same node."""
        # The second test skips a failure of a node that a stand-in has replaced already.
        if not self._stand_ins or self._stand_in_of.get(request.replica, request.replica) != request.node:
            return None
        self._stand_in_of[request.replica] = node = self._stand_ins.pop(0)
        return dataclasses.replace(request, node=node)

    @property
    def is_done(self) -> bool:
        """Whether the result may be returned to the caller."""
        return self._up_to_date is not None and (
            not self._needs_write_quorum or len(self._up_to_date) >= self._quorum.w
        )

    @property
    def result(self) -> Register:
        """The register that was read or written."""
        return self._latest

    @property
    def reported(self) -> Mapping[str, Stamp]:
        """The stamp that each replica has reported so far."""
        return self._reported

    @property
    def missing(self) -> tuple[str, ...]:
        """The replicas that have not replied in the current phase."""
        replied = self._reported if self._up_to_date is None else self._up_to_date
        return tuple(replica for replica in self._quorum.replicas if replica not in replied)

    @property
    def may_have_written(self) -> bool:
        """Whether some replica may hold the new value already."""
        return self._new is not None and self._up_to_date is not None

    def _decide(self) -> list[ReplicaRequest]:
        """End the first phase: choose the register, and return the requests that store it."""
        if self._new is not None:
            # A stamp is (counter, unique).
            counter = max(self._latest.stamp[0] + 1, self._counter_min)
            self._latest = Register((counter, self._unique), self._new[0])
            self._up_to_date = set()
            return [self._store_at(replica) for replica in self._quorum.replicas]
        self._up_to_date = {replica for replica, stamp in self._reported.items() if stamp == self._latest.stamp}
        if self._latest.stamp == NEVER.stamp:
            self._up_to_date = {*self._quorum.replicas}  # no value exists, so no replica can lack it
        behind = [replica for replica in self._reported if replica not in self._up_to_date]
        # Replicas that have not replied may lack it too. The write-back does not wait for their first reply.
        silent = [it for it in self._quorum.replicas if it not in self._reported] if not self.is_done else []
        return [self._store_at(replica) for replica in (*behind, *silent)]

    def _store_at(self, replica: str) -> StoreRegister:
        return StoreRegister(self._stand_in_of.get(replica, replica), replica, self._latest)
