"""The coordination verbs of both clients: key-value store, locks, quorum registers and CRDTs."""

import contextlib
import functools
import os
import time
from collections.abc import AsyncIterator, Callable, Collection
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast

from fdn.client.driver import Driver
from fdn.client.verb_types import returns_object, returns_result
from fdn.client.verbs import node_timeout_s, resolved
from fdn.coordination.failed_items import TRIES
from fdn.durations import TTL_S_MAX, Duration, to_seconds
from fdn.errors import Error, NotFound

if TYPE_CHECKING:
    from fdn.calls.retry import Retry
    from fdn.client.claim_service import ClientClaimService
    from fdn.client.claims import ClaimSteps
    from fdn.client.kv import ClientKv
    from fdn.client.verbs import Steps
    from fdn.coordination.barrier import Barrier
    from fdn.coordination.counter import Counter, Sequence
    from fdn.coordination.election import Election
    from fdn.coordination.latch import Gate, Latch
    from fdn.coordination.lock import RwLock
    from fdn.coordination.queue import Queue
    from fdn.coordination.semaphore import Semaphore
    from fdn.runtime.view import Member
    from fdn.services.config.api import ClusterConfig
    from fdn.services.config.declaring import Config
    from fdn.services.streams.consumers.event import DurableEvent
    from fdn.services.streams.consumers.moments import Moment

__all__ = ("AgreeingDriver",)

_Claim = TypeVar("_Claim")
_T = TypeVar("_T")
_TTL_S: Final = 15.0


class AgreeingDriver(Driver, Generic[_Claim]):
    """A `Driver` with the coordination verbs. They need `await` on `fdn.Client`, and block on `fdn.sync.Client`."""

    if TYPE_CHECKING:
        _do: Callable[[Steps[Any]], Any]
        _spawn: Callable[[Steps[None]], None]  # runs a verb in the background

        def call(
            self, target: str, payload: Any = None, *, timeout: Duration | None = None, channel: str = "data"
        ) -> Any:
            """Call a service. Each client implements this method."""

    def _held(self, steps: "ClaimSteps", timeout: Duration | None) -> _Claim:
        """Wrap the steps in this client's claim class."""
        raise NotImplementedError

    def _in_our_way(self, thing: _T, *, serial: bool = False) -> _T:
        """Adapt a coroutine, an async iterator or an object with coroutines to this client's way of waiting."""
        return thing

    @functools.cached_property
    def kv(self) -> "ClientKv":
        """The cluster's key-value store: `client.kv.put("color", "red")`."""
        from fdn.client.kv import ClientKv

        return ClientKv(self._do, self._verbs, self._clock, self._in_our_way, self._BLOCKS)

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        shared: bool = False,
        delay: Duration = 0.0,
    ) -> _Claim:
        """Return a cluster-wide lock for `with` or `async with`. `fdn.Lock` describes the guarantees.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. The client loses the lock after this much silence.
            timeout: The longest wait for the lock. None uses the client's timeout.
            shared: Take a read lock, which other readers may hold too.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
        """
        return self.claim("lock", name, ttl=ttl, timeout=timeout, shared=shared, delay=delay)

    def claim(
        self, kind: str, name: str, *, ttl: Duration = 15.0, timeout: Duration | None = None, **fields: Any
    ) -> _Claim:
        """Return a low-level claim. Prefer `lock`, `semaphore`, `election`, `barrier` and `queue`.

        Args:
            kind: `lock`, `semaphore`, `election`, `barrier` or `queue`.
            name: The cluster-wide name.
            ttl: The length of the lease. The client loses the lock after this much silence.
            timeout: The longest wait for the lock. None uses the client's timeout.
            **fields: The fields of the system request `fdn.line.enter`. A queue also takes `tries`.
        """
        return self._held(self._claim_steps(kind, name, ttl, fields), timeout)

    @returns_object
    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
        delay: Duration = 0.0,
        prefer_writers: bool = False,
    ) -> "RwLock":
        """Return a read-write lock. See `fdn.Node.rwlock`."""
        from fdn.coordination.lock import RwLock

        return self._in_our_way(
            RwLock(self._claim_service, name, ttl=ttl, timeout=timeout, delay=delay, prefer_writers=prefer_writers)
        )

    @returns_object
    def semaphore(
        self, name: str, permits: int, *, take: int = 1, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Semaphore":
        """Return a cluster-wide semaphore. See `fdn.Node.semaphore`."""
        from fdn.coordination.semaphore import Semaphore

        return self._in_our_way(Semaphore(self._claim_service, name, permits, take=take, ttl=ttl, timeout=timeout))

    @returns_object
    def election(
        self, name: str, *, value: bytes | str = b"", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Election":
        """Return a leader election. On a client, `observe` polls every 250 ms. See `fdn.Node.election`."""
        from fdn.coordination.election import Election

        return self._in_our_way(Election(self._claim_service, name, value=value, ttl=ttl, timeout=timeout))

    @returns_object
    def barrier(
        self, name: str, parties: int, *, party: str = "", ttl: Duration | None = None, timeout: Duration | None = None
    ) -> "Barrier":
        """Return a reusable barrier. See `fdn.Node.barrier`."""
        from fdn.coordination.barrier import Barrier

        return self._in_our_way(Barrier(self._claim_service, name, parties, party=party, ttl=ttl, timeout=timeout))

    @returns_object
    def queue(
        self, name: str, *, ttl: Duration | None = None, timeout: Duration | None = None, tries: int = TRIES
    ) -> "Queue":
        """Return a durable job queue. See `fdn.Node.queue`."""
        from fdn.coordination.queue import Queue

        return self._in_our_way(Queue(self._claim_service, name, ttl=ttl, timeout=timeout, tries=tries))

    @returns_object
    def counter(self, name: str) -> "Counter":
        """Return an atomic counter. See `fdn.Node.counter`."""
        from fdn.coordination.counter import Counter

        return self._in_our_way(Counter(self._awaited_kv, name))

    @returns_object
    def sequence(self, name: str, *, block: int = 100) -> "Sequence":
        """Return a generator of unique numbers. See `fdn.Node.sequence`."""
        from fdn.coordination.counter import Sequence

        return self._in_our_way(Sequence(self._awaited_kv, name, block), serial=True)

    @returns_object
    def latch(self, name: str, count: int) -> "Latch":
        """Return a countdown latch. See `fdn.Node.latch`."""
        from fdn.coordination.latch import Latch

        return self._in_our_way(Latch(self._awaited_kv, name, count))

    @returns_object
    def gate(self, name: str) -> "Gate":
        """Return a gate that blocks waiters while it is closed. See `fdn.Node.gate`."""
        from fdn.coordination.latch import Gate

        return self._in_our_way(Gate(self._awaited_kv, name))

    @returns_result
    def once(
        self, name: str, work: Callable[[], Any], *, ttl: Duration | None = None, timeout: Duration = 60.0
    ) -> bytes:
        """Run `work` once in the cluster, and return its stored result. See `fdn.Node.once`."""
        from fdn.coordination.lock import RwLock
        from fdn.coordination.run_once import once

        lock = RwLock(self._claim_service, f"fdn.once/{name}", ttl=ttl, timeout=timeout).exclusive()
        return cast("bytes", self._in_our_way(once(self._awaited_kv, lock, name, lambda: resolved(work()))))

    @returns_result
    def members(self) -> "tuple[Member, ...]":
        """Ask the connected node for all members that it remembers. Return `fdn.Member` objects, sorted by name."""
        return cast("tuple[Member, ...]", self._in_our_way(self._members()))

    @returns_result
    def reachable(self) -> "tuple[Member, ...]":
        """Ask the connected node for the members that it can reach."""
        return cast("tuple[Member, ...]", self._in_our_way(self._members("reachable")))

    @returns_result
    def neighbours(self) -> "tuple[Member, ...]":
        """Ask the connected node for the members to which it has direct links."""
        return cast("tuple[Member, ...]", self._in_our_way(self._members("neighbour")))

    def proxy(
        self,
        protocol: Callable[..., _T],
        name: str,
        *,
        retry: "Retry | int | None" = None,
        timeout: Duration | None = None,
        match: str | None = None,
    ) -> _T:
        """Return a typed proxy of the service `name`. See `fdn.Node.proxy`."""
        from fdn.client.typed import make_proxy, match_of

        if match is not None:
            match_of(match)
        seconds = to_seconds("timeout", timeout)
        proxy: _T = make_proxy(self, protocol, name, retry, seconds, None, match, self._BLOCKS)  # type: ignore[arg-type]
        return proxy

    def quorum(self, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False) -> Any:
        """Return leaderless registers with quorum reads and writes. See `fdn.Node.quorum`."""
        from fdn.coordination.quorum import QuorumRegisters

        return self._in_our_way(QuorumRegisters(self._ask_node, name, replicas, r=r, w=w, sloppy=sloppy))

    @functools.cached_property
    def eventual(self) -> Any:
        """The CRDT counters, sets and maps of the connected node. See `fdn.Eventual`."""
        from fdn.coordination.eventual import Eventual

        return self._in_our_way(Eventual(self._ask_node))

    @functools.cached_property
    def streams(self) -> Any:
        """The cluster's durable streams. See `fdn.StreamAdmin`."""
        from fdn.services.streams.api import StreamAdmin

        return self._in_our_way(StreamAdmin(lambda *request: resolved(self.call(*request, channel="coordination"))))

    @returns_object
    def replay(
        self,
        pattern: str = ">",
        *,
        since: "Moment | None" = None,
        until: "Moment | None" = None,
        from_sequence: int | None = None,
        stream: str = "",
        speed: float | None = None,
        follow: bool = False,
        payload: Any = None,
    ) -> "AsyncIterator[DurableEvent[Any]]":
        """Iterate over the events of durable streams. See `fdn.Node.replay`."""
        from fdn.services.streams.consumers.clients import client_access
        from fdn.services.streams.consumers.replay import replay

        access = client_access(self.call, self.timeout)
        return self._in_our_way(replay(access, pattern, since, until, from_sequence, stream, speed, follow, payload))

    @functools.cached_property
    def _durables(self) -> set[Any]:
        """The open durable subscriptions."""
        return set()

    @returns_object
    def config(self, section: "type[Config]") -> "ClusterConfig[Any]":
        """Return a section of the live configuration. A client reads it with `get` or `watch`, and has no `now`."""
        from fdn.services.config.api import ClusterConfig
        from fdn.services.config.schema import ConfigSchema

        async def poll(request: str, payload: dict[str, Any], timeout: float | None) -> Any:
            pause_s = 0.0
            while True:
                await resolved(self._do(self._verbs.pause_watch(pause_s)))
                try:
                    return await self._ask_node(request, payload, timeout)
                except Error as error:  # NotFound: all nodes that declare the section are restarting
                    if not (self._verbs.outlasts(error) or isinstance(error, NotFound)):
                        raise
                pause_s = min(2 * pause_s + 0.05, 1.0)

        return self._in_our_way(ClusterConfig(ConfigSchema(section), self._ask_node, poll))

    async def _ask_node(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any:
        payload["timeout_s"] = node_timeout_s(self.timeout if timeout is None else timeout)
        return await resolved(self.call(request, payload, timeout=timeout, channel="coordination"))

    async def _members(self, only: str = "") -> Any:
        from fdn.client.typed import members_of

        rows = await resolved(self.call("fdn.node.members", channel="coordination"))
        return members_of([row for row in rows if not only or row[only]])

    @functools.cached_property
    def _claim_service(self) -> "ClientClaimService":
        from fdn.client.claim_service import ClientClaimService

        return ClientClaimService(self)

    @functools.cached_property
    def _awaited_kv(self) -> Any:
        """The store with coroutines on both clients, as counters and latches expect it."""
        from fdn.client.kv import ClientKv

        return ClientKv(lambda steps: resolved(self._do(steps)), self._verbs, self._clock)

    def _claim_steps(self, kind: str, name: str, ttl: Duration | None, fields: dict[str, Any]) -> "ClaimSteps":
        from fdn.client.claims import ClaimSteps

        ttl_s = _TTL_S if ttl is None else to_seconds("ttl", ttl, longest=TTL_S_MAX)
        clock = self._clock if self._in_memory else _since_boot
        return ClaimSteps(self._verbs, clock, f"{os.uname().nodename} pid {self._pid}", kind, name, ttl_s, fields)

    async def _acquire(self, steps: "ClaimSteps", timeout: float | None) -> bool:
        """Open a session, keep renewing it, and wait for a turn. A failure leaves nothing behind."""
        steps.in_use, opened, got = True, False, False
        try:
            await resolved(self._do(steps.open(timeout)))
            opened = True
            self._spawn(steps.keep())
            got = await resolved(self._do(steps.enter(timeout)))
        finally:
            steps.in_use = got
            if opened and not got:
                with contextlib.suppress(Error):  # the session expires by itself
                    await resolved(self._do(steps.leave(False, timeout and min(timeout, self.timeout))))
        return bool(got)


def _since_boot() -> float:
    """Seconds of a clock that goes on while the machine sleeps, where there is one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
