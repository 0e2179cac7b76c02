"""The consensus sessions that make a client's writes idempotent, and those that own its ephemeral keys.

Each write has a sequence number in a session, and consensus remembers the reply to each number. So a write may be
retried at another node after a failure, and takes effect once.

The methods are `Steps`, which run under a blocking client's lock. So its threads need no further lock.
"""

import contextlib
import contextvars
import functools
from typing import Any, Final

from fdn.client.client_operations import Steps
from fdn.client.connection import Phase
from fdn.client.port import ClientPort
from fdn.client.request_limiter import ConsensusRequestLimiter
from fdn.client.signals import Signal
from fdn.coordination.requests.session import SessionRequests
from fdn.errors import Conflict, Denied, Error

__all__ = ("EphemeralSessions", "WriteSessions", "call_with_retries", "denial_of")

_RETRIES: Final = 16  # retries, also through other nodes, within the timeout
# a write with less than this fraction of its timeout left opens a session itself, and waits for no other write's
_OWN_SESSION_FRACTION: Final = 0.6
_WRITES_MAX: Final = 1024  # concurrent writes; half of the requests that a node accepts from one caller
# A new session lasts at least this many timeouts of the write that opens it, up to `_TTL_S_MAX`.
_TIMEOUTS_PER_TTL: Final = 3
_TTL_S_MAX: Final = 600.0
_RENEWALS: Final = 3  # renewals within one TTL
_CLOSE_TIMEOUT_S: Final = 1.0  # the timeout for closing a session; after a failure, the session expires


def call_with_retries(
    port: ClientPort, request: str, payload: dict[str, Any], timeout_s: float, retry: int = _RETRIES
) -> Steps[Any]:
    """Send a system request as a call with retries, so that it also survives a refusal such as `Overloaded`."""
    payload = payload | {"timeout_s": port.node_timeout_s(timeout_s)}
    return port.client._operations.call(
        request, payload, timeout=timeout_s, headers=None, retry=retry, channel="coordination"
    )


def denial_of(port: ClientPort, request: str, payload: dict[str, Any], timeout_s: float) -> Steps[Denied | None]:
    """Return the node's denial of a request, which names the missing permission. The request has no effect.

    The refusal of a session cannot name it. A node checks the permission first, and then refuses the unknown field.
    """
    try:
        yield from call_with_retries(port, request, payload | {"only_permission": True}, timeout_s, retry=0)
    except Error as error:
        return error if isinstance(error, Denied) else None
    return None


class WriteSessions:
    """The current session for a client's writes.

    The first write opens a session. A later write opens another one if the window of sequence numbers is full, or if
    the write could outlast the session. So does a write on a new connection, whose cluster may lack the session.

    The client's `close` closes the session. A session is never renewed, so a dead client's session expires after
    `ttl_s`. A write with a long timeout gets a longer session.
    """

    def __init__(self, port: ClientPort, ttl_s: float) -> None:
        self._port = port
        self._operations = port.client._operations
        self._ttl_s = ttl_s
        self._session: SessionRequests | None = None
        self._expires_at = 0.0
        self._connection = port.client._core.connection
        self._confirmed_on = 0  # the number of the connection on which the session was opened or renewed
        self._openers = 0
        self._changed = Signal()
        self._limiter = ConsensusRequestLimiter(self._operations, port.steady, _WRITES_MAX)

    def write(self, request: str, payload: dict[str, Any], timeout_s: float) -> Steps[Any]:
        """Send a request with a sequence number of the session, and return its reply."""
        timeout_s = yield from self._limiter.acquire(request, timeout_s)
        try:
            return (yield from self._write(request, payload, timeout_s))
        finally:
            self._limiter.release()

    def _write(self, request: str, payload: dict[str, Any], timeout_s: float) -> Steps[Any]:
        """Send a write in the current session, or in a new one if that session is missing or unusable.

        If another write is opening a session, wait for it, until half of the timeout has passed. Then open one anyway.
        The write itself gets the whole `timeout_s`, however long the opening has taken.
        """
        ends_at = self._port.steady() + timeout_s
        ttl_s = self._ttl_for(timeout_s)
        while (session := self._session) is None or not self._is_usable(session, ttl_s):
            left_s = ends_at - self._port.steady()
            if not self._openers or left_s < timeout_s * _OWN_SESSION_FRACTION:
                try:
                    session = yield from self._open(ttl_s, max(left_s, timeout_s / 2))
                except Denied as refusal:
                    raise (yield from denial_of(self._port, request, payload, timeout_s)) or refusal from None
                break
            # the writes of a burst share one new session
            yield from self._operations.sleep(left_s - timeout_s / 2, self._changed)
            self._operations.check_open()
        sequence = session.begin()
        # `acknowledged` tells consensus which earlier replies it may forget.
        numbers = {"session": session.handle, "sequence": sequence, "acknowledged": session.acknowledged}
        try:
            return (yield from call_with_retries(self._port, request, payload | numbers, timeout_s))
        except Conflict as conflict:
            if conflict.facts.get("maybe_carried_out"):  # the session has ended
                self._forget(session)
            raise
        finally:
            session.end(sequence)

    def _is_usable(self, session: SessionRequests, ttl_s: float) -> bool:
        is_confirmed = self._connection.phase is Phase.READY and self._connection.connected == self._confirmed_on
        return is_confirmed and not session.full and self._port.steady() + ttl_s / 2 <= self._expires_at

    def _ttl_for(self, timeout_s: float) -> float:
        """Return the TTL of a new session. A write uses an existing session only if half of this TTL is left."""
        return min(max(self._ttl_s, _TIMEOUTS_PER_TTL * timeout_s), _TTL_S_MAX)

    def _open(self, ttl_s: float, timeout_s: float) -> Steps[SessionRequests]:
        self._openers += 1
        try:
            wanted = {"owner": "client", "ttl_s": ttl_s}
            session = SessionRequests((yield from call_with_retries(self._port, "fdn.session.open", wanted, timeout_s)))
        finally:
            self._openers -= 1
            self._changed.fire()
        self._session = session
        self._confirmed_on = self._connection.connected
        self._on_opened(session, ttl_s)
        return session

    def _on_opened(self, session: SessionRequests, ttl_s: float) -> None:
        self._expires_at = self._port.steady() + ttl_s
        self._operations.close_hooks[self] = functools.partial(self._close, session)

    def _close(self, session: SessionRequests) -> Steps[None]:
        self._forget(session)
        self._changed.fire()
        yield from call_with_retries(
            self._port, "fdn.session.close", {"session": session.handle}, _CLOSE_TIMEOUT_S, retry=0
        )

    def _forget(self, session: SessionRequests) -> None:
        if self._session is session:
            self._session = None


class EphemeralSessions(WriteSessions):
    """The sessions that own a client's ephemeral keys. Each is renewed through any node, until the client is closed.

    If the renewals are overdue or the connection is new, a write first renews the session, or else opens a new one.
    """

    def _ttl_for(self, timeout_s: float) -> float:
        return self._ttl_s

    def _open(self, ttl_s: float, timeout_s: float) -> Steps[SessionRequests]:
        # A replaced session is renewed until `close`, so a late renewal alone must not add one.
        if (session := self._session) is not None and not session.full:
            self._openers += 1
            try:
                if (yield from self._extend(session, timeout_s)):
                    return session
            finally:
                self._openers -= 1
                self._changed.fire()
            self._forget(session)
        return (yield from super()._open(ttl_s, timeout_s))

    def _on_opened(self, session: SessionRequests, ttl_s: float) -> None:
        self._expires_at = self._port.steady() + ttl_s
        # Keyed by session, so that `close` ends every session. `_renew` stops when the hook is gone.
        self._operations.close_hooks[session] = functools.partial(self._close, session)
        # In an empty context, because the renewals outlive their caller's deadline and trace.
        contextvars.Context().run(self._port.spawn, lambda: self._keep_alive(session))

    async def _keep_alive(self, session: SessionRequests) -> None:
        """Renew a session until it ends, and warn if it was lost while the client was open."""
        finish = self._port.client._await_steps
        with contextlib.suppress(Error):  # the client is closed, or has lost its only node
            # Repeats `_renew` until it returns True.
            await self._port.poll(
                lambda interval_s: finish(self._renew(session, interval_s)), wait_s=self._ttl_s / _RENEWALS
            )
        self._forget(session)
        if self._operations.close_hooks.pop(session, None) and not self._operations.closed:
            await finish(self._report_loss())

    def _renew(self, session: SessionRequests, interval_s: float) -> Steps[bool]:
        """Renew the session, and sleep for one interval. Return whether the session has ended."""
        close_hooks = self._operations.close_hooks
        if session not in close_hooks or not (yield from self._extend(session, interval_s)):
            return True
        yield from self._operations.sleep(interval_s if session in close_hooks else 0.0, self._changed)
        return False

    def _extend(self, session: SessionRequests, timeout_s: float) -> Steps[bool]:
        """Send one renewal. Return whether the session still exists."""
        sent_at = self._port.steady()
        if not (yield from call_with_retries(self._port, "fdn.session.renew", {"session": session.handle}, timeout_s)):
            return False
        if session is self._session:
            self._expires_at = max(self._expires_at, sent_at + self._ttl_s)
            self._confirmed_on = self._connection.connected
        return True

    def _report_loss(self) -> Steps[None]:
        self._operations.core.notices.warn(
            "this client has lost its ephemeral keys, because its session was not renewed"
        )
        yield from ()
