"""The reply path of each data-plane session (incoming connection).

A reply to a node travels on this node's own link to it. A client has no listener, so its replies travel on the
connection that it has dialled.
"""

import asyncio
from collections.abc import Callable

import msgspec

from fdn.errors import BadRequest, Overloaded, Unreachable, may_have_run, to_wire
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.outlets import ClientOutlet, LinkOutlet, Outlet, send_to_client
from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Identity

__all__ = ("ReplyPaths",)

_encode = msgspec.msgpack.Encoder().encode


class ReplyPaths:
    """Gives each new session its reply path. All methods belong to the user's loop.

    Args:
        close: Ends the session of a client that is gone.

    Attributes:
        unanswerable: The number of replies that were dropped because the requester cannot be reached.
    """

    def __init__(
        self, node: str, links: DataLinks, loop: asyncio.AbstractEventLoop, close: Callable[[Session], None]
    ) -> None:
        self._node = node
        self._links = links
        self._loop = loop
        self._close = close
        self.unanswerable = 0

    def attach(self, session: Session) -> None:
        """Set up the reply path of a session that has sent its HELLO."""
        if session.is_client:
            session.reply = lambda envelope: self._reply_to_client(session, envelope)
            session.outlet = lambda: ClientOutlet(
                session.listener,
                session.source,
                session.hello.features,
                self._loop,
                lambda _: self._close(session),
            )
        else:
            # Later assignments override earlier ones: a claimed address comes first, then the session's lane, then lane
            # 0.
            session.reply = self._make_replier(session)
            if session.lane:
                session.reply = lambda envelope: self._reply_over_lane(session, envelope)
            session.outlet = lambda: self._outlet(session)
            if self._claims_other_address(session):
                session.reply = lambda envelope: self._reply_to_claimed(session, envelope)
                session.outlet = lambda: LinkOutlet(self._links.claimed_link(session))
            session.withdraw = lambda call_id: self._withdraw(session.peer, call_id)

    def _outlet(self, session: Session) -> Outlet:
        link = self._lane_back(session) if session.lane else self._link_back(session)
        if link is None:
            raise Unreachable(f"node {session.peer} cannot be answered", hint="the node advertises no address")
        return LinkOutlet(link)

    def _link_back(self, session: Session) -> Link | None:
        """Return our link to the session's node, and make it if necessary. Return None if that is impossible."""
        node, channel = session.peer, session.channel
        link = self._links.first.get((node, channel))
        if link is None:
            endpoint = self._endpoint_of(session.hello.identity, channel)
            if endpoint and not self._links.closed:
                link = self._links.make(node, channel, endpoint)
        return link

    def _lane_back(self, session: Session) -> Link | None:
        """Return our link with the session's lane number, so that parallel requests get parallel replies.

        With fewer lanes in use, the number wraps around.
        """
        first = self._links.first.get((session.peer, session.channel)) or self._link_back(session)
        if first is None:
            return None
        lanes = self._links.lanes(session.peer, session.channel)
        return lanes.link(session.lane % max(1, lanes.active))

    def _reply_over_lane(self, session: Session, envelope: Envelope) -> None:
        link = self._lane_back(session)
        if link is None or not link.send_exempt(envelope):
            self.unanswerable += 1

    def _make_replier(self, session: Session) -> Callable[[Envelope], None]:
        """Return the function that replies to a node on our own link to it, and opens that link if necessary."""
        # `DataLinks.first` holds the link of lane 0, by node and channel.
        links, key = self._links.first, (session.peer, session.channel)

        def reply(envelope: Envelope) -> None:
            link = links.get(key) or self._link_back(session)
            if link is not None and (connection := link.connection) is not None:
                connection.send_exempt(envelope)
            elif link is None or not link.send_exempt(envelope):
                self.unanswerable += 1

        return reply

    def _reply_to_client(self, session: Session, envelope: Envelope) -> None:
        """Send a reply to a client. If the reply is unsendable or the queue is full, try to send an error instead."""
        try:
            sent = send_to_client(session.listener, session.source, session.hello.features, envelope)
        except BadRequest as error:
            refusal = msgspec.Raw(_encode(to_wire(error, node=self._node)))
            sent = session.listener.send(session.source, Envelope(Kind.ERROR, "", envelope.id, body=refusal))
        if not sent and session.listener.gone:
            self._close(session)  # a failed send is the only sign that a client has died
        elif not sent and envelope.kind == Kind.REPLY:
            full = Overloaded("too much waits to be read by this client", hint="read it, and ask for less at once")
            # The handler has run, so `may_have_run` marks the error as unsafe to retry blindly.
            refusal = msgspec.Raw(_encode(to_wire(may_have_run(full), node=self._node)))
            session.listener.send(session.source, Envelope(Kind.ERROR, "", envelope.id, body=refusal))

    def _endpoint_of(self, identity: Identity, channel: Channel) -> str:
        """Return the endpoint at which to reply to a node that has sent a HELLO.

        The endpoint in the HELLO is used only if membership does not know the node. Otherwise an impostor would get
        that member's replies.
        """
        member = self._links.view.members.get(identity.node)
        return (identity if member is None else member).endpoints.get(channel.value, "")

    def _claims_other_address(self, session: Session) -> bool:
        """Return whether a member's HELLO claims a newer incarnation at an address that membership does not know.

        The member has just restarted, or an impostor uses its name. So this session's replies go to the claimed
        address, and nothing else does.
        """
        identity, channel = session.hello.identity, session.channel.value
        member = self._links.view.members.get(identity.node)
        return (
            member is not None
            and identity.incarnation > member.incarnation
            and identity.endpoints.get(channel, "") not in ("", member.endpoints.get(channel, ""))
        )

    def _reply_to_claimed(self, session: Session, envelope: Envelope) -> None:
        if self._links.closed or not self._links.claimed_link(session).send_exempt(envelope):
            self.unanswerable += 1

    def _withdraw(self, node: str, call_id: int) -> None:
        """Cancel the unsent remainder of a large reply or stream item for one call, on every link to the node."""
        for link in self._links.to(node):
            if link.connection is not None:
                link.connection.withdraw((Kind.REPLY, Kind.ITEM), call_id)
