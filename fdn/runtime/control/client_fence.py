"""Keeps a request that its client has given up from undoing that client's later requests.

A client gives a request up with a CANCEL, or by leaving the node. It then goes on, perhaps at another node. So:

- After a stall, the node holds its clients' requests back, and drops those that were given up meanwhile.
- The node cancels a running write that is given up. It probes the clients of slow writes, to notice a cut.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import StallFence, has_left
from fdn.scopes.background import cancel
from fdn.transports.wire.envelope import Envelope
from fdn.transports.wire.handshake import Bye

__all__ = ("ClientFence",)

# The requests that change data, and may stop at any step. Other requests, such as a backup, outlive their client.
_WRITES: Final = ("fdn.quorum.write", "fdn.eventual.change", "fdn.kv.txn", "fdn.line.tell")
_PROBE_S: Final = 0.25
_HELD_BYTES_MAX: Final = 64 << 20
_REQUEST_BYTES: Final = 512  # the memory of a held request, beside its body
_bye_decoder = msgspec.msgpack.Decoder(Bye)


class ClientFence:
    """The clients' requests at one node. It runs on the control plane's loop.

    Args:
        begin: Handles a request that has been held back.
    """

    def __init__(self, begin: Callable[[Session, Envelope], None], loop: asyncio.AbstractEventLoop) -> None:
        self._begin = begin
        self._loop = loop
        self._context = contextvars.copy_context()
        self._stalls = StallFence(lambda: True, loop)  # a client may also have returned on a new connection
        self._stalls.count_held = lambda: sum(map(len, self._held.values()))
        self._stalls.on_abandoned = self._abandon
        self._stalls.on_opened = self._release
        self._held: dict[Session, dict[int, Envelope]] = {}
        self._held_bytes = 0
        self._writes: dict[Session, dict[int, asyncio.Task[None]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self.session_opened = self._stalls.session_opened
        self.is_shut = self._stalls.is_shut

    def hold(self, session: Session, call: Envelope) -> bool:
        """Hold a request back while the fence `is_shut`. Return False if too much is held."""
        if self._held_bytes > _HELD_BYTES_MAX:
            return False
        call.body = call.body.copy()
        self._held_bytes += _REQUEST_BYTES + len(call.body)
        self._held.setdefault(session, {})[call.id] = call
        return True

    def on_started(self, session: Session, call: Envelope, task: asyncio.Task[None]) -> None:
        """Watch the task of a client's request, if that is a write."""
        if call.to in _WRITES:
            self._writes.setdefault(session, {})[call.id] = task
            if self._timer is None:
                self._timer = self._loop.call_later(_PROBE_S, self._probe, set(), context=self._context)

    def on_ended(self, session: Session, call_id: int) -> None:
        """Forget a request whose task has ended."""
        if (writes := self._writes.get(session)) is not None:
            writes.pop(call_id, None)
            if not writes:
                del self._writes[session]

    def on_cancel(self, session: Session, call_id: int) -> None:
        self._held.get(session, {}).pop(call_id, None)
        if (task := self._writes.get(session, {}).get(call_id)) is not None:
            task.cancel()

    def on_bye(self, session: Session, bye: Envelope) -> None:
        """Handle a client's BYE. The running writes of a client that has only closed go on."""
        with contextlib.suppress(ValueError, RecursionError):
            session.has_moved = _bye_decoder.decode(bye.body).code == "moved"
        session.has_sent_bye = True

    def session_closed(self, session: Session) -> None:
        """Drop the requests of a client that goes on without this connection."""
        self._stalls.session_closed(session)
        self._held.pop(session, None)
        if session.has_moved or not session.has_sent_bye:
            self._abandon(session)

    async def confirm(self, session: Session | None) -> None:
        """Wait out a stall, and cancel the writes of a client that has left. A delayed write calls it between steps."""
        if session is not None and session.is_client:
            while self._stalls.is_shut():
                await self._stalls.opened()
            if not session.has_sent_bye and has_left(session):
                self._abandon(session)

    def close(self) -> None:
        """Stop the timers."""
        self._stalls.close()
        cancel(self._timer)

    def _abandon(self, session: Session) -> None:
        session.has_moved = True
        self._held.pop(session, None)
        for task in self._writes.get(session, {}).values():
            task.cancel()

    def _release(self) -> None:
        held, self._held, self._held_bytes = self._held, {}, 0
        for session, calls in held.items():
            for call in calls.values():
                self._begin(session, call)

    def _probe(self, earlier: set[asyncio.Task[None]]) -> None:
        """Probe each client that has a write since the last probe."""
        for session, writes in self._writes.items():
            if not earlier.isdisjoint(writes.values()) and not session.has_sent_bye and has_left(session):
                self._abandon(session)
        running = {task for writes in self._writes.values() for task in writes.values()}
        self._timer = self._loop.call_later(_PROBE_S, self._probe, running) if running else None
