"""Moves a client to another member if it subscribes, serves or works at a draining node.

Members send no new work to a draining node, and such a client may have missed the node's drain notice. So the node
sends the notice, and delays the SUBSCRIBE briefly, so that the client's next node confirms it instead. If the client
stays, this node accepts the SUBSCRIBE, and repeats the notice with backoff.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.runtime.data.data_plane import Handler, NoTicket, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel, cancel_all, start_task
from fdn.transports.wire.envelope import Envelope

__all__ = ("LateSubscribers",)

_MOVE_S: Final = 0.5  # how long a SUBSCRIBE is delayed for the client to leave
_WAITING_MAX: Final = 64  # delayed frames per session
_WAITING_BYTES_MAX: Final = 4096  # a frame with a larger body is not delayed
_NOTICE_S: Final = 5.0  # the initial interval; it doubles, because each notice delays the new calls of a busy client
_NOTICE_S_MAX: Final = 60.0


class LateSubscribers:
    """Wraps the handlers of SUBSCRIBE and UNSUBSCRIBE.

    Args:
        should_move: Returns whether this node drains while another member serves.
        send_drain_notice: Sends the notice `fdn.draining` to the client with this id.

    Attributes:
        subscribe: The handler of SUBSCRIBE. A node with permissions replaces it with a guarded one.
    """

    def __init__(
        self,
        subscribe: Handler,
        unsubscribe: Handler,
        should_move: Callable[[], bool],
        send_drain_notice: Callable[[str], None],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.subscribe = subscribe
        self._unsubscribe = unsubscribe
        self._should_move = should_move
        self._send_drain_notice = send_drain_notice
        self._loop = loop
        self._waiting: dict[Session, list[Envelope]] = {}
        self._notices: dict[Session, asyncio.Task[None]] = {}

    def on_subscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a SUBSCRIBE, or delay it while its client is expected to move."""
        if isinstance(origin, Session) and origin.is_client:
            if origin not in self._notices and self._should_move():
                self._waiting[origin] = []
                self._notices[origin] = start_task(self._move(origin), self._loop, name="fdn-late-subscriber")
            waiting = self._waiting.get(origin)
            if waiting is not None and len(waiting) < _WAITING_MAX and _is_small(envelope):
                waiting.append(envelope)
                return
            self._accept(origin)
        self.subscribe(origin, envelope, ticket)

    def on_unsubscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle an UNSUBSCRIBE, after the delayed SUBSCRIBEs of its session."""
        if isinstance(origin, Session):
            self._accept(origin)
        self._unsubscribe(origin, envelope, ticket)

    def session_closed(self, session: Session) -> None:
        self._waiting.pop(session, None)
        cancel(self._notices.pop(session, None))

    async def close(self) -> None:
        await cancel_all(*self._notices.values())

    async def _move(self, session: Session) -> None:
        self._send_drain_notice(session.peer)
        await asyncio.sleep(_MOVE_S)
        self._accept(session)
        interval_s = _NOTICE_S
        while True:
            await asyncio.sleep(interval_s)
            if self._should_move():
                self._send_drain_notice(session.peer)
            interval_s = min(2 * interval_s, _NOTICE_S_MAX)

    def _accept(self, session: Session) -> None:
        for envelope in self._waiting.pop(session, ()):
            self.subscribe(session, envelope, NoTicket())


def _is_small(envelope: Envelope) -> bool:
    return isinstance(envelope.body, msgspec.Raw) and len(envelope.body) <= _WAITING_BYTES_MAX
