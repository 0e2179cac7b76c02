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
    from fdn.coordination.claims import Desk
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
        """The cluster's key-value store; see `fdn.coordination.kv.Kv`."""
        from fdn.coordination.kv import Kv

        return Kv(self._bridge, self._check_running, self.settings.calls.timeout_s)

    def lock(
        self, name: str, *, ttl: Duration | None = None, delay: Duration = 0.0, timeout: Duration | None = None
    ) -> "Lock":
        """A lock of the whole cluster, for `async with`: a lease and a token. See `fdn.coordination.lock.Lock`.

        Args:
            name: Its name.
            ttl: Seconds that this node may be silent before it loses the lock; None takes `consensus.session_ttl_s`.
            delay: Seconds for which nobody else gets it after it was lost so.
            timeout: Seconds to wait for it; None takes `calls.timeout_s`.
        """
        from fdn.consensus.claims import Enter, Kind
        from fdn.coordination.lock import Lock

        return Lock(self._desk, Enter(Kind.LOCK, name), ttl=ttl, delay=delay, timeout=timeout)

    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        prefer_writers: bool = False,
    ) -> "RwLock":
        """A lock that readers share. See `fdn.coordination.lock.RwLock`."""
        from fdn.coordination.lock import RwLock

        return RwLock(self._desk, name, ttl=ttl, delay=delay, timeout=timeout, prefer_writers=prefer_writers)

    def semaphore(
        self, name: str, permits: int, *, take: int = 1, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Semaphore":
        """So many at a time in the whole cluster. See `fdn.coordination.semaphore.Semaphore`."""
        from fdn.coordination.semaphore import Semaphore

        return Semaphore(self._desk, name, permits, take=take, ttl=ttl, timeout=timeout)

    def election(
        self, name: str, *, value: bytes | str = b"", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Election":
        """One leader at a time, whom all can ask for. See `fdn.coordination.election.Election`."""
        from fdn.coordination.election import Election

        return Election(self._desk, name, value=value, ttl=ttl, timeout=timeout)

    def barrier(
        self, name: str, parties: int, *, party: str = "", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Barrier":
        """A place where so many meet, again and again. See `fdn.coordination.barrier.Barrier`."""
        from fdn.coordination.barrier import Barrier

        return Barrier(self._desk, name, parties, party=party, ttl=ttl, timeout=timeout)

    def queue(
        self, name: str, *, ttl: Duration | None = None, timeout: Duration | None = None, tries: int = TRIES
    ) -> "Queue":
        """A durable job queue that sets an item aside after `tries`. See `fdn.coordination.queue.Queue`."""
        from fdn.coordination.queue import Queue

        return Queue(self._desk, name, ttl=ttl, timeout=timeout, tries=tries)

    def counter(self, name: str) -> "Counter":
        """A number that all count on. See `fdn.coordination.counter.Counter`."""
        from fdn.coordination.counter import Counter

        return Counter(self.kv, name)

    def sequence(self, name: str, *, block: int = 100) -> "Sequence":
        """Numbers that nobody else gets. See `fdn.coordination.counter.Sequence`."""
        from fdn.coordination.counter import Sequence

        return Sequence(self.kv, name, block)

    def latch(self, name: str, count: int) -> "Latch":
        """Opens when it was counted down so often. See `fdn.coordination.latch.Latch`."""
        from fdn.coordination.latch import Latch

        return Latch(self.kv, name, count)

    def gate(self, name: str) -> "Gate":
        """Open until somebody closes it. See `fdn.coordination.latch.Gate`."""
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
        """Run `work` on one node, and return its result to every caller. See `fdn.coordination.run_once.once`."""
        from fdn.coordination.run_once import once

        return await once(self.kv, self.lock(f"fdn.once/{name}", ttl=ttl, timeout=timeout), name, work)

    def quorum(
        self, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False
    ) -> "QuorumRegisters":
        """Registers on members that you choose, without a leader. See `fdn.coordination.quorum.QuorumRegisters`."""
        from fdn.coordination.quorum import QuorumRegisters

        return QuorumRegisters(self._ask_leaderless, name, replicas, r=r, w=w, sloppy=sloppy)

    @functools.cached_property
    def eventual(self) -> "Eventual":
        """Counters, sets and maps that go on without the others. See `fdn.coordination.eventual.Eventual`."""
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
        return Bridge(self._host, self._place, self._loop)

    @functools.cached_property
    def _desk(self) -> "Desk":
        from fdn.coordination.claims import Desk

        timeout_s, own = self.settings.calls.timeout_s, self.settings.consensus
        return Desk(self._bridge, self._check_running, timeout_s, own.session_ttl_s, own.hold_warn_s)
