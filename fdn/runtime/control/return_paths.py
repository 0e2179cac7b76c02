"""Replies on the requester's own connection, in a huge cluster.

A node normally replies on its own link to the requester. A Raft leader would then dial each of a thousand members, and
those dials take more of its time than the requests do. A *return path* is the requester's `coordination` connection,
used in the other direction. Only messages that may overtake one another take it.

A requester that simply closed its idle link could lose a reply in flight. So it sends BYE, and keeps reading until the
listener's BYE arrives, which follows the last reply.
"""

import asyncio
from typing import Final

import msgspec

from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye

__all__ = ("RETURN_FEATURE", "ReturnPaths", "may_return")

RETURN_FEATURE: Final = "return"  # in HELLO: the member reads replies on this `coordination` connection
_PROTOCOLS: Final = ("fdn.consensus", "fdn.detour")  # their messages name the request, and need no order
_BODY_BYTES_MAX: Final = 128 * 1024  # every frame limit is higher
_BYE_TIMEOUT_S: Final = 30.0  # a listener without return paths sends no BYE


def may_return(envelope: Envelope) -> bool:
    """Return whether an envelope may travel on a return path."""
    return envelope.kind in (Kind.REPLY, Kind.ERROR) or (envelope.kind == Kind.CORE and envelope.to in _PROTOCOLS)


class ReturnPaths:
    """Both ends of one node's return paths. It belongs to the control plane's loop.

    Attributes:
        is_on: Whether this node offers and uses return paths. It is never turned off again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_on = False
        self._loop = loop
        self._sessions: dict[str, Session] = {}  # by member
        self._closing: dict[Link, asyncio.TimerHandle] = {}

    # -- the replier's end

    def on_request(self, session: Session) -> None:
        """Note a message on a `coordination` session. It proves that the peer has read the WELCOME."""
        if RETURN_FEATURE in session.hello.features and not (session.lane or session.is_client):
            self._sessions[session.peer] = session

    def on_session_closed(self, session: Session) -> None:
        if self.uses(session):
            del self._sessions[session.peer]

    def uses(self, session: Session) -> bool:
        """Whether a session is a return path."""
        return self._sessions.get(session.peer) is session

    def try_send(self, node: str, envelope: Envelope) -> bool:
        """Send an envelope on a member's own connection. Return False if it needs a link."""
        session = self._sessions.get(node)
        if session is None or not may_return(envelope) or len(envelope.body) > _BODY_BYTES_MAX:
            return False
        return session.listener.send(session.source, envelope)

    # -- the requester's end

    def close_gracefully(self, link: Link, goodbye: str) -> None:
        """Send BYE on an open link, and keep the link for the replies in flight."""
        link.send_exempt(Envelope(Kind.BYE, body=msgspec.Raw(msgspec.msgpack.encode(Bye(goodbye)))))
        self._closing[link] = self._loop.call_later(_BYE_TIMEOUT_S, self.finish_closing, link)

    def finish_closing(self, link: Link) -> bool:
        """Close a link if it has sent its BYE. Return whether it had."""
        timer = self._closing.pop(link, None)
        if timer is not None:
            timer.cancel()
            link.close()
        return timer is not None

    def close(self) -> None:
        """Close the links that wait for a BYE. Idempotent."""
        for link in list(self._closing):
            self.finish_closing(link)
