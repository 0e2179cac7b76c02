"""The coordination methods that nodes and clients share, such as `semaphore`, `election` and `queue`.

Each method imports the class that it returns at its first use.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import functools
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from fdn.messages.retries_argument import DEFAULT_TRIES
from fdn.values.durations import Duration
from fdn.values.raw_values import bytes_of, valid_text

if TYPE_CHECKING:
    from fdn.coordination.eventual import Eventual
    from fdn.coordination.job_queue.queue import Queue
    from fdn.coordination.key_value.counter import Counter, Sequence
    from fdn.coordination.key_value.kv import Kv
    from fdn.coordination.locks.barrier import Barrier
    from fdn.coordination.locks.claims import ClaimService
    from fdn.coordination.locks.election import Election
    from fdn.coordination.locks.latch import Gate, Latch
    from fdn.coordination.locks.lock import RwLock
    from fdn.coordination.locks.semaphore import Semaphore
    from fdn.coordination.quorum import QuorumRegisters

__all__ = ("SharedCoordinationMethods",)


class SharedCoordinationMethods:
    """A mixin of nodes and clients. The subclass provides `_claim_service`, `_store` and `_send_to_node`."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def _claim_service(self) -> ClaimService: ...
        @property
        def _store(self) -> Kv: ...
        async def _send_to_node(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any: ...

    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        prefer_writers: bool = False,
    ) -> RwLock:
        """Return a read-write lock. `lock(name)` is the exclusive side of `rwlock(name)`.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
            timeout: The longest wait. None uses `calls.timeout_s`.
            prefer_writers: Let a writer overtake waiting readers.
        """
        from fdn.coordination.locks.lock import RwLock

        return RwLock(self._claim_service, name, ttl=ttl, delay=delay, timeout=timeout, prefer_writers=prefer_writers)

    def semaphore(
        self, name: str, permits: int, *, take: int = 1, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> Semaphore:
        """Return a cluster-wide semaphore for `async with`.

        Args:
            name: The cluster-wide name.
            permits: The total number of permits. All users must pass one value, unless `resize` has set it.
            take: The number of permits for each acquisition.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait. None uses `calls.timeout_s`.
        """
        from fdn.coordination.locks.semaphore import Semaphore

        return Semaphore(self._claim_service, name, size=permits, permits=take, ttl=ttl, timeout=timeout)

    def election(
        self, name: str, *, value: bytes | str = b"", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> Election:
        """Return a leader election. `async with` waits for the leadership.

        Args:
            name: The cluster-wide name.
            value: The value that this candidate publishes as leader, such as its address.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait for the leadership. None waits without limit.
        """
        from fdn.coordination.locks.election import Election

        return Election(self._claim_service, name, value=bytes_of(value), ttl=ttl, timeout=timeout)

    def barrier(
        self, name: str, parties: int, *, party: str = "", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> Barrier:
        """Return a reusable barrier.

        Args:
            name: The cluster-wide name.
            parties: The number of participants. All participants must pass one value.
            party: This participant's name. A restarted participant with this name resumes its place, and counts once.
                Without a name, each arrival counts.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait. None uses `calls.timeout_s`.
        """
        from fdn.coordination.locks.barrier import Barrier

        valid_text("the party", party)
        return Barrier(self._claim_service, name, size=parties, party=party, ttl=ttl, timeout=timeout)

    def queue(
        self, name: str, *, ttl: Duration | None = None, timeout: Duration | None = None, tries: int = DEFAULT_TRIES
    ) -> Queue:
        """Return a durable job queue.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait. None uses `calls.timeout_s`.
            tries: The number of deliveries before an item moves to the dead-letter queue `NAME.failed`, where it
                stays; 0 means no limit. By default, an item moves there after 5 tries, and returns after a pause.
        """
        from fdn.coordination.job_queue.queue import Queue

        return Queue(self._claim_service, name, ttl=ttl, timeout=timeout, tries=tries)

    def counter(self, name: str) -> Counter:
        """Return a cluster-wide atomic counter."""
        from fdn.coordination.key_value.counter import Counter

        return Counter(self._store, name)

    def sequence(self, name: str, *, block: int = 100) -> Sequence:
        """Return a generator of unique numbers. It draws from `counter(name)`, so count under another name.

        Args:
            name: The cluster-wide name.
            block: The count of numbers reserved at once. Pass 1 for cluster-wide order, at one consensus round for each
                number.
        """
        from fdn.coordination.key_value.counter import Sequence

        return Sequence(self._store, name, block)

    def latch(self, name: str, count: int) -> Latch:
        """Return a latch that opens after `count` countdowns. All users must pass one `count`."""
        from fdn.coordination.locks.latch import Latch

        return Latch(self._store, name, count)

    def gate(self, name: str) -> Gate:
        """Return a gate that blocks waiters while it is closed."""
        from fdn.coordination.locks.latch import Gate

        return Gate(self._store, name)

    def quorum(
        self, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False
    ) -> QuorumRegisters:
        """Return leaderless registers with quorum reads and writes.

        Args:
            name: The namespace of the registers.
            replicas: Member names. All users of `name` must pass one set. To change the set, copy the data to another
                name.
            r: The read quorum; 0 means a majority.
            w: The write quorum; 0 means a majority.
            sloppy: Use a sloppy quorum with hinted handoff.
        """
        from fdn.coordination.quorum import QuorumRegisters

        return QuorumRegisters(self._send_to_node, name, replicas, r=r, w=w, sloppy=sloppy)

    @functools.cached_property
    def eventual(self) -> Eventual:
        """CRDT counters, sets and maps, which stay writable during a partition."""
        from fdn.coordination.eventual import Eventual

        return Eventual(self._send_to_node)
