"""The lease of a client's claim: a consensus session that a task or thread renews through any node.

A session serves one claim at a time. If its claim has certainly ended, the session stays open for the next claim, which
saves two of four commits. Each claim gets a new `ClientLease`, so an ended lease stays ended. An idle session is not
renewed: it expires by itself, unless a claim takes it or the client is closed.

The blocking client uses a lease from several threads. So each wait and each change runs under that client's lock.
"""

import contextlib
import contextvars
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from fdn.client.client_operations import Steps
from fdn.client.connection import SILENCE_S, Phase
from fdn.client.port import ClientPort
from fdn.client.request_limiter import ConsensusRequestLimiter
from fdn.client.signals import Signal
from fdn.client.write_sessions import call_with_retries
from fdn.coordination.locks.lease import HeldLease, Lease, LeaseState
from fdn.errors import DeadlineExceeded, Error, is_outage
from fdn.system_requests.retry import RetryClock, with_retries

if TYPE_CHECKING:
    from fdn.system_requests.typed import RetrySafety

__all__ = ("SHORT_HOLD_S", "TTL_S", "ClientLease", "send_consensus_request")

TTL_S: Final = 15.0
SHORT_HOLD_S: Final = 0.05  # a shorter hold sends no long poll for its revocation
_RENEWALS: Final = 3  # renewals within one TTL
_FRESH_FRACTION: Final = 0.1  # a lease younger than this fraction of the renewal interval is not renewed
_BACKOFF_S: Final = 0.1  # the backoff after a failed renewal; also the shortest timeout of a request
# A shorter lease may expire before the heartbeats reveal a frozen node, so it is renewed through other nodes too.
_SHORT_TTL_S: Final = 2.5 * SILENCE_S
_OVERDUE_FRACTION: Final = 0.1  # of a short TTL: the delay after which the reply to a long poll is overdue
_CLOSE_RETRIES: Final = 4
_OPENINGS_MAX: Final = 256  # concurrent requests to open a session; about as many claims and releases follow them
_IDLE_MAX: Final = 16  # the idle sessions of one client
_IDLE_TTL_S_MAX: Final = 600.0  # an idle session with a longer TTL would count against its node's limit for too long
_IDLE_CLOSE_S: Final = 1.0  # the timeout for closing an idle session; after a failure, the sessions expire


async def send_consensus_request(
    port: ClientPort, request: str, repetition: "RetrySafety", timeout: float | None, **fields: Any
) -> Any:
    """Send a request about a session or a claim."""
    limit_s = port.timeout_s if timeout is None else max(timeout, _BACKOFF_S)
    return await port.send_untyped(request, fields | {"timeout_s": port.node_timeout_s(limit_s)}, repetition, limit_s)


@contextlib.asynccontextmanager
async def _opening_slot(port: ClientPort, timeout_s: float) -> AsyncIterator[float]:
    """Wait for a slot in which to open a session, and yield the remaining timeout.

    A blocking client needs no slot, because its number of threads bounds its requests.
    """
    if port.blocks:
        yield timeout_s
        return
    limiter = port.cached_handle(
        ConsensusRequestLimiter,
        lambda port: ConsensusRequestLimiter(port.client._operations, port.steady, _OPENINGS_MAX),
    )
    left_s = await port.client._await_steps(limiter.acquire("fdn.session.open", max(timeout_s, _BACKOFF_S)))
    try:
        yield left_s
    finally:
        limiter.release()


class ClientLease(HeldLease, RetryClock):
    """One claim's lease on a session. It is also the `RetryClock` of its own renewal loop.

    Attributes:
        acknowledged: The last sequence number of the session's earlier claims.
    """

    acknowledged = 0
    _port: ClientPort
    _changed: Signal
    _ended: Signal
    _may_keep = False  # whether the session may serve another claim; never after a request to end it
    _is_passed_on = False  # whether the session is idle, or serves a later claim
    _has_backup = False  # whether `_renew_elsewhere` runs

    @classmethod
    async def open(
        cls, port: ClientPort, ttl_s: float, delay_s: float, timeout_s: float, changed: Signal | None, *, reuses: bool
    ) -> Self:
        """Take an idle session if `reuses` allows it, or open one. After a lost reply, that session expires empty."""
        clock = port.steady if port.client._in_memory else _since_boot
        ends_at = port.steady() + timeout_s
        # The expiry of an idle session with a lock delay would start that delay, and prolong those that start with it.
        reuses = reuses and not delay_s and ttl_s <= _IDLE_TTL_S_MAX
        if reuses and (idle := await _idle_sessions_of(port).take(ttl_s, clock, timeout_s)) is not None:
            opened = cls(idle.session, Lease(ttl_s, idle.sent_at), clock)
            opened.acknowledged = idle.acknowledged
        else:
            fields = {"owner": f"{os.uname().nodename} pid {os.getpid()}", "ttl_s": ttl_s, "delay_s": delay_s}
            async with _opening_slot(port, ends_at - port.steady()) as left_s:
                # The lease counts from before the request, so that it never outlasts the session in the cluster.
                lease = Lease(ttl_s, clock())
                session = await send_consensus_request(port, "fdn.session.open", "idempotent", left_s, **fields)
            opened = cls(session, lease, clock)
        opened._may_keep = reuses
        opened._port = port
        opened._changed = Signal() if changed is None else changed
        opened._ended = Signal()
        return opened

    def reply_margin_s(self) -> float:
        """Return how long the reply to a long poll between two renewals may be late."""
        timeout_s = self._port.timeout_s
        return min(timeout_s, _OVERDUE_FRACTION * self.lease.ttl_s) if self._is_short() else timeout_s

    def keep_alive(self, is_wanted: Callable[[], bool], wait: Callable[[float], Awaitable[bool]]) -> None:
        """Renew the session in the background, until it is lost or a callback returns False.

        Args:
            is_wanted: Returns whether the renewals should go on.
            wait: Waits for the given seconds between two renewals, and returns whether they should go on.
        """
        interval_s = self.lease.ttl_s / _RENEWALS

        async def renew() -> bool:
            sent_at = self._clock()
            if is_wanted() and not _is_fresh(sent_at - self.lease.sent_at, self.lease.ttl_s):
                if not await send_consensus_request(
                    self._port, "fdn.session.renew", "idempotent", interval_s, session=self.session
                ):
                    return False
                self.change(lambda lease: lease.renewed(sent_at, self._clock()))
            return is_wanted() and await wait(max(0.0, sent_at + interval_s - self._clock()))

        def on_retry(error: Error) -> None:
            if isinstance(error, DeadlineExceeded) and not error.node and self._is_short() and not self._has_backup:
                self._has_backup = True
                self._port.spawn(lambda: self._renew_elsewhere(is_wanted))

        async def run() -> None:
            with contextlib.suppress(Error):
                # A short hold ends within this wait, and so needs neither a renewal nor a long poll.
                if _is_fresh(self._clock() + SHORT_HOLD_S - self.lease.sent_at, self.lease.ttl_s):
                    await self._port.finish(self._waiting(SHORT_HOLD_S, self._ended))
                    if self.lease.is_over:
                        return
                # `renew` includes the wait for the next renewal, and returns False to end the loop.
                while await with_retries(renew, _BACKOFF_S, when=lambda _: is_wanted(), on_retry=on_retry, clock=self):
                    pass
            self.change(Lease.ended)

        # in an empty context, because the renewals outlive their caller's deadline and trace
        contextvars.Context().run(self._port.spawn, run)

    def change(self, function: Callable[[Lease], Lease] = lambda lease: lease) -> None:
        """Replace the lease with `function(lease)`, and wake its waiters. Without `function`, only wake them."""
        self._port.run_locked(lambda: self._apply(function))

    async def sleep(self, seconds: float, is_due: Callable[[], object] = bool) -> None:
        """Wait up to `seconds` for the next `change`, unless the lease has ended or `is_due` returns true."""
        await self._port.finish(self._waiting(seconds, self._changed, is_due))

    def steady(self) -> float:
        """Return the time of the lease's clock. This `RetryClock` never closes: only `is_wanted` ends the renewals."""
        return self._clock()

    def pass_on(self, sequences: int) -> bool:
        """End the lease of a claim that has certainly ended. Return whether its session is kept for the next claim.

        Call it under a blocking client's lock. `sequences` is the count of sequence numbers that belong to the claim.
        """
        self._apply(Lease.ended)
        if self._may_keep and not self._is_passed_on:
            idle = _IdleSession(
                session=self.session,
                ttl_s=self.lease.ttl_s,
                sent_at=self.lease.sent_at,
                acknowledged=self.acknowledged + sequences,
                connection=self._port.client._core.connection.connected,
            )
            self._is_passed_on = _idle_sessions_of(self._port).keep(idle, self._clock())
        return self._is_passed_on

    def send_end_request(self, request: str, timeout_s: float, **fields: Any) -> Steps[Any]:
        """End the lease locally, and send a request that ends the session or its claim.

        Return the reply, or None after a refusal. Raise the error of an outage or of a closed client. Send nothing
        in a session that `pass_on` has kept.
        """
        self._apply(Lease.ended)
        if self._is_passed_on:
            return None
        self._may_keep = False
        try:
            return (
                yield from call_with_retries(
                    self._port, request, fields | {"session": self.session}, timeout_s, _CLOSE_RETRIES
                )
            )
        except Error as error:
            if is_outage(error) or self._port.is_closed():
                raise
        return None

    def _is_short(self) -> bool:
        return self.lease.ttl_s < _SHORT_TTL_S and self._port.reconnects

    async def _renew_elsewhere(self, is_wanted: Callable[[], bool]) -> None:
        """Renew the session once through another node, unless the client's own node does so first."""
        from fdn.client.backup_renewals import BackupConnection

        backup = self._port.cached_handle(BackupConnection, BackupConnection)
        interval_s = self.lease.ttl_s / _RENEWALS
        overdue = self.lease.sent_at

        def is_needed(_: object = None) -> bool:
            return is_wanted() and self.state is not LeaseState.EXPIRED and self.lease.sent_at == overdue

        async def renew(port: ClientPort) -> None:
            sent_at = self._clock()
            if await send_consensus_request(port, "fdn.session.renew", "idempotent", interval_s, session=self.session):
                self.change(lambda lease: lease.renewed(sent_at, self._clock()))

        try:
            with contextlib.suppress(Error):
                await self.sleep(self.reply_margin_s(), lambda: not is_needed())  # the own node's last chance
                if is_needed() and (endpoints := backup.others()):
                    async with backup.opened(endpoints, interval_s) as port:
                        await with_retries(lambda: renew(port), _BACKOFF_S, when=is_needed, clock=self)
        finally:
            self._has_backup = False

    def _waiting(self, seconds: float, signal: Signal, is_due: Callable[[], object] = bool) -> Steps[None]:
        if not self.lease.is_over and not is_due():
            yield from self._port.client._operations.sleep(seconds, signal)

    def _apply(self, function: Callable[[Lease], Lease]) -> None:
        self.lease = function(self.lease)
        self._changed.fire()
        if self.lease.is_over:
            self._ended.fire()


class _IdleSession(NamedTuple):
    """An open session without a claim."""

    session: int
    ttl_s: float
    sent_at: float  # of the last confirmed renewal
    acknowledged: int  # the last sequence number of its claims
    connection: int  # the number of the connection whose cluster is known to have the session


class _IdleSessions:
    """The idle sessions of one client, the most recently used last."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._sessions: list[_IdleSession] = []

    def keep(self, idle: _IdleSession, now: float) -> bool:
        """Add a session, or return False if there are too many. Call it under a blocking client's lock."""
        self._sessions = [it for it in self._sessions if now < it.sent_at + it.ttl_s]
        if len(self._sessions) >= _IDLE_MAX:
            return False
        self._sessions.append(idle)
        self._port.client._operations.close_hooks[self] = self._close
        return True

    async def take(self, ttl_s: float, clock: Callable[[], float], timeout_s: float) -> _IdleSession | None:
        """Remove and return a session with nearly all of `ttl_s` left, or None.

        Renew an older session first, and one from another connection, whose cluster may have been replaced.
        """
        port = self._port
        if (idle := port.run_locked(lambda: self._pop(ttl_s))) is None:
            return None
        now, connection = clock(), port.client._core.connection
        is_confirmed = connection.phase is Phase.READY and connection.connected == idle.connection
        if is_confirmed and _is_fresh(now - idle.sent_at, ttl_s):
            return idle
        if now < idle.sent_at + ttl_s and await send_consensus_request(
            port, "fdn.session.renew", "idempotent", timeout_s, session=idle.session
        ):
            return idle._replace(sent_at=now)
        return None

    def _pop(self, ttl_s: float) -> _IdleSession | None:
        for idle in reversed(self._sessions):
            if idle.ttl_s == ttl_s:
                self._sessions.remove(idle)
                return idle
        return None

    def _close(self) -> Steps[None]:
        sessions, self._sessions = self._sessions, []
        for idle in sessions:
            fields = {"session": idle.session}
            yield from call_with_retries(self._port, "fdn.session.close", fields, _IDLE_CLOSE_S, retry=0)


def _idle_sessions_of(port: ClientPort) -> _IdleSessions:
    return port.cached_handle(_IdleSessions, _IdleSessions)


def _is_fresh(age_s: float, ttl_s: float) -> bool:
    """Return whether a lease is too young for a renewal."""
    return age_s < _FRESH_FRACTION * ttl_s / _RENEWALS


def _since_boot() -> float:
    """Return the seconds of a monotonic clock that also counts suspended time, where the system has one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
