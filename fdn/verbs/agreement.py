"""What the cluster agrees on: keys, locks, semaphores, elections, barriers, queues, counters. Any node may ask."""

import functools
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any

from fdn.assembly import Assembly
from fdn.coordination.failed_items import TRIES
from fdn.durations import Duration

if TYPE_CHECKING:
    from fdn.coordination.barrier import Barrier
    from fdn.coordination.bridge import Bridge
    from fdn.coordination.claims import MemberClaimService
    from fdn.coordination.counter import Counter, Sequence
    from fdn.coordination.election import Election
    from fdn.coordination.eventual import Eventual
    from fdn.coordination.kv import Kv
    from fdn.coordination.latch import Gate, Latch
    from fdn.coordination.lock import Lock, RwLock
    from fdn.coordination.queue import Queue
    from fdn.coordination.quorum import QuorumRegisters
    from fdn.coordination.semaphore import Semaphore

__all__ = ("AgreementVerbs",)


class AgreementVerbs(Assembly):
    """A node as far as it takes part in consensus. Nothing of that is imported before it is used."""

    __slots__ = ()

    @functools.cached_property
    def kv(self) -> "Kv":
        """The cluster's linearizable key-value store."""
        from fdn.coordination.kv import Kv

        return Kv(self._bridge, self._check_running, self.settings.calls.timeout_s)

    def lock(
        self, name: str, *, ttl: Duration | None = None, delay: Duration = 0.0, timeout: Duration | None = None
    ) -> "Lock":
        """Return a cluster-wide lock for `async with`. `fdn.Lock` describes the guarantees.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
            timeout: The longest wait. None uses `calls.timeout_s`.
        """
        from fdn.consensus.claims import ClaimKind, Enter
        from fdn.coordination.lock import Lock

        return Lock(self._claim_service, Enter(ClaimKind.LOCK, name), ttl=ttl, delay=delay, timeout=timeout)

    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        prefer_writers: bool = False,
    ) -> "RwLock":
        """Return a read-write lock. `lock(name)` is the exclusive side of `rwlock(name)`.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
            timeout: The longest wait. None uses `calls.timeout_s`.
            prefer_writers: Let a writer overtake waiting readers.
        """
        from fdn.coordination.lock import RwLock

        return RwLock(self._claim_service, name, ttl=ttl, delay=delay, timeout=timeout, prefer_writers=prefer_writers)

    def semaphore(
        self, name: str, permits: int, *, take: int = 1, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Semaphore":
        """Return a cluster-wide semaphore for `async with`.

        Args:
            name: The cluster-wide name.
            permits: The total number of permits. All users must pass one value, unless `resize` has set it.
            take: The number of permits for each acquisition.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait. None uses `calls.timeout_s`.
        """
        from fdn.coordination.semaphore import Semaphore

        return Semaphore(self._claim_service, name, permits, take=take, ttl=ttl, timeout=timeout)

    def election(
        self, name: str, *, value: bytes | str = b"", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Election":
        """Return a leader election. `async with` waits for the leadership.

        Args:
            name: The cluster-wide name.
            value: The value that this candidate publishes as leader, such as its address.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait for the leadership. None waits without limit.
        """
        from fdn.coordination.election import Election

        return Election(self._claim_service, name, value=value, ttl=ttl, timeout=timeout)

    def barrier(
        self, name: str, parties: int, *, party: str = "", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Barrier":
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
        from fdn.coordination.barrier import Barrier

        return Barrier(self._claim_service, name, parties, party=party, ttl=ttl, timeout=timeout)

    def queue(
        self, name: str, *, ttl: Duration | None = None, timeout: Duration | None = None, tries: int = TRIES
    ) -> "Queue":
        """Return a durable job queue.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            timeout: The longest wait. None uses `calls.timeout_s`.
            tries: The number of deliveries before an item moves to the dead-letter queue `NAME.failed`; 0 means no
                limit.
        """
        from fdn.coordination.queue import Queue

        return Queue(self._claim_service, name, ttl=ttl, timeout=timeout, tries=tries)

    def counter(self, name: str) -> "Counter":
        """Return a cluster-wide atomic counter."""
        from fdn.coordination.counter import Counter

        return Counter(self.kv, name)

    def sequence(self, name: str, *, block: int = 100) -> "Sequence":
        """Return a generator of unique numbers. It draws from `counter(name)`.

        Args:
            name: The cluster-wide name.
            block: The count of numbers reserved at once. Pass 1 for cluster-wide order, at one consensus round for each
                number.
        """
        from fdn.coordination.counter import Sequence

        return Sequence(self.kv, name, block)

    def latch(self, name: str, count: int) -> "Latch":
        """Return a latch that opens after `count` countdowns. All users must pass one `count`."""
        from fdn.coordination.latch import Latch

        return Latch(self.kv, name, count)

    def gate(self, name: str) -> "Gate":
        """Return a gate that blocks waiters while it is closed."""
        from fdn.coordination.latch import Gate

        return Gate(self.kv, name)

    async def once(
        self,
        name: str,
        work: Callable[[], Awaitable[bytes | str]],
        *,
        ttl: Duration | None = None,
        timeout: Duration = 60.0,
    ) -> bytes:
        """Run `work` once in the cluster, under a lock, and return its result to every caller.

        The key `fdn.once/NAME` stores the result. If `work` raises or its node dies, the next caller runs it again.

        Raises:
            DeadlineExceeded: Another caller's run did not finish within `timeout`.
            Conflict: The lock was lost, so another caller may be running `work`.
        """
        from fdn.coordination.run_once import once

        return await once(self.kv, self.lock(f"fdn.once/{name}", ttl=ttl, timeout=timeout), name, work)

    def quorum(
        self, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False
    ) -> "QuorumRegisters":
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

        return QuorumRegisters(self._ask_leaderless, name, replicas, r=r, w=w, sloppy=sloppy)

    @functools.cached_property
    def eventual(self) -> "Eventual":
        """CRDT counters, sets and maps, which stay writable during a partition."""
        from fdn.coordination.eventual import Eventual

        return Eventual(self._ask_leaderless)

    async def _ask_leaderless(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any:
        self._check_running()
        if self._access is not None and (denied := self._access.permissions.objection_to(self.id, request, payload)):
            raise denied
        payload["timeout_s"] = self.settings.calls.timeout_s if timeout is None else timeout
        return await self._host.run(self._control.requests.answer_here(request, payload))

    @functools.cached_property
    def _bridge(self) -> "Bridge":
        from fdn.coordination.bridge import Bridge

        if self._state != "starting":  # a service's `__init__` may make locks and counters; each use checks again
            self._check_running()
        return Bridge(self._host, self._consensus, self._loop)

    @functools.cached_property
    def _claim_service(self) -> "MemberClaimService":
        from fdn.coordination.claims import MemberClaimService

        timeout_s, own = self.settings.calls.timeout_s, self.settings.consensus
        return MemberClaimService(self._bridge, self._check_running, timeout_s, own.session_ttl_s, own.hold_warn_s)
