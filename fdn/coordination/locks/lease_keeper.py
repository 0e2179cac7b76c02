"""The sessions behind this node's locks: opened on demand, shared, renewed, and closed when unused.

The control plane's loop renews them, so that a busy user loop loses no lock. A node whose user loop is wedged renews
nothing.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.consensus.machine import CloseSession, Failure, OpenSession, encode_command
from fdn.coordination.locks.lease import HeldLease, Lease, LeaseState
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind
from fdn.coordination.requests.requester import Requester, error_of, new_handle
from fdn.errors import DeadlineExceeded, Error, NoQuorum

__all__ = ("HeldLease", "LeaseKeeper")

_log = logging.getLogger(__name__)
_RENEWALS: Final = 3  # per session TTL
_OPEN_TIMEOUT_S_MIN: Final = 5.0  # the minimum timeout for opening a session
_CLOSE_TIMEOUT_S: Final = 0.25  # for closing the sessions when the node stops; otherwise they expire
_encode = msgspec.msgpack.Encoder().encode


class LeaseKeeper:
    """Opens and renews one node's lock sessions. It belongs to the control plane's loop.

    Args:
        name: This node's name, shown as the owner of its claims.
        clock: Returns seconds of a clock that advances while the machine sleeps.
        is_responsive: Whether the user's loop is running.
    """

    def __init__(
        self,
        name: str,
        requester: Requester,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        is_responsive: Callable[[], bool],
    ) -> None:
        self._name = name
        self._requester = requester
        self._loop = loop
        self._clock = clock
        self._is_responsive = is_responsive
        self._leases: dict[tuple[float, float], asyncio.Future[HeldLease]] = {}  # by TTL and lock delay
        self._timers: dict[HeldLease, asyncio.TimerHandle] = {}  # includes the leases that `_leases` has replaced

    async def take(self, ttl_s: float, delay_s: float, timeout_s: float) -> HeldLease:
        """Return a session for a claim. It is renewed while claims use it, and for one TTL longer.

        Args:
            ttl_s: How long this node may be silent before the session ends.
            delay_s: How long the session's locks stay unavailable after it expires.
            timeout_s: The time limit for opening a session, if none exists.

        Raises:
            NoQuorum: No majority can be reached.
            DeadlineExceeded: No reply came in time.
            BadRequest: `ttl_s` or `delay_s` is out of bounds.
        """
        key, ends_at = (ttl_s, delay_s), self._loop.time() + timeout_s
        while True:
            known = self._leases.get(key)
            if known is None or (known.done() and (known.exception() or known.result().state is not LeaseState.SAFE)):
                known = self._leases[key] = self._open(ttl_s, delay_s)
            await asyncio.wait([known], timeout=max(0.0, ends_at - self._loop.time()))
            if not known.done():
                # `False`: the caller's claim was certainly not made.
                raise self._requester.timeout_error(False)
            if isinstance(known.exception(), NoQuorum | DeadlineExceeded):
                continue  # the shared attempt timed out before this caller's deadline
            if known.result().state is not LeaseState.EXPIRED:
                return known.result()

    async def close(self) -> None:
        """End all sessions, as far as that is possible at once. Idempotent."""
        for held, timer in self._timers.items():
            timer.cancel()
            held.lease = held.lease.ended()
        sessions = [held.session for held in self._timers]
        self._timers.clear()
        self._leases.clear()
        replies = asyncio.Queue[ConsensusReply | Error]()
        for session in sessions:
            self._end(session, replies.put_nowait)
        for _ in sessions:
            await replies.get()

    def _open(self, ttl_s: float, delay_s: float) -> "asyncio.Future[HeldLease]":
        sent_at = self._clock()
        opened: asyncio.Future[HeldLease] = self._loop.create_future()

        def answered(reply: ConsensusReply | Error) -> None:
            if isinstance(reply, ConsensusReply) and isinstance(reply.result, Failure):
                reply = error_of(reply.result)
            if isinstance(reply, Error):
                opened.set_exception(reply)
                opened.exception()  # mark the error as retrieved: the caller may be gone
                return
            assert isinstance(reply.result, int)
            held = HeldLease(reply.result, Lease(ttl_s, sent_at), self._clock)
            # The lease has run since the request, which a far or new leader answers late.
            due_s = max(0.0, sent_at + ttl_s / _RENEWALS - self._clock())
            self._timers[held] = self._loop.call_later(due_s, self._renew, held)
            opened.set_result(held)

        opening = OpenSession(self._name, ttl_s, delay_s, new_handle())
        # Other callers wait for it too, each with its own timeout. After its own `ttl` the session is useless.
        self._requester.send_request(
            ConsensusRequestKind.COMMAND, encode_command(opening), max(_OPEN_TIMEOUT_S_MIN, ttl_s), answered
        )
        return opened

    def _renew(self, held: HeldLease) -> None:
        """Renew a lease and schedule its next renewal, unless it has expired or was unused for one TTL."""
        ttl_s, now = held.lease.ttl_s, self._clock()
        if held.state is LeaseState.EXPIRED:
            del self._timers[held]
            if held.users:
                _log.warning("a session has ended with %d locks on it", held.users)
            return
        if not held.users and now - held.used_at > ttl_s:
            del self._timers[held]
            held.lease = held.lease.ended()
            self._end(held.session, lambda reply: None)
            return
        self._timers[held] = self._loop.call_later(ttl_s / _RENEWALS, self._renew, held)
        if not self._is_responsive():
            return

        def renewed(reply: ConsensusReply | Error) -> None:
            if isinstance(reply, ConsensusReply):
                lease = held.lease
                # The renewal counts from its send time, `now`. A result of 0 means that the session has ended.
                held.lease = lease.renewed(now, self._clock()) if reply.result else lease.ended()

        self._requester.send_request(ConsensusRequestKind.RENEW, _encode(held.session), ttl_s / _RENEWALS, renewed)

    def _end(self, session: int, done: Callable[[ConsensusReply | Error], None]) -> None:
        self._requester.send_request(
            ConsensusRequestKind.COMMAND, encode_command(CloseSession(session)), _CLOSE_TIMEOUT_S, done
        )
