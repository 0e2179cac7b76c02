"""Drops a client's messages that were in flight at its former node when that node froze or was cut off.

Such messages have passed `stall_fence`, and lie in the former node's sockets. So only their receiver can keep
them from arriving behind the client's newer messages:

1. While the former node is silent, the client's new node announces each of the client's targets to its receivers.
2. A receiver drops the former node's at-most-once messages for that target, and notifies the former node of the move.
3. The former node's reply follows all that it has forwarded, and so ends the dropping.

A forwarded message does not name its client. So the receiver also drops what the former node has in flight for that
target from other senders. Wire format: spec 0001, section 6.2.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from fdn.errors import Error
from fdn.forwarding.client_notices import OVERTAKES
from fdn.messages.payloads import encode
from fdn.runtime.data.data_plane import DataPlane, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.runtime.membership.view import NodeState
from fdn.scopes.background import TaskSet, cancel_all, done_within
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("LostConnection", "OvertakenMessages")

_SILENT_S: Final = 3.0  # a member that has sent anything since is only slow; a client moves after 5 s of silence
_IN_FLIGHT_S_MAX: Final = 60.0  # above the silence after which a connection between members breaks
_THAW_S_MAX: Final = 1.0  # from a thawed node's first message to the end of the dropping, if its reply is lost
_TARGETS_MAX: Final = 4096  # of one connection
_ORDERED: Final = (Kind.CALL, Kind.CAST, Kind.EVENT, Kind.RUN)


class LostConnection(NamedTuple):
    """A client's connection to its former node."""

    node: str
    client: str
    epoch: int


_notice_decoder = msgspec.msgpack.Decoder(tuple[LostConnection, str])


class OvertakenMessages:
    """The roles of the client's new node, and of a receiver. It runs on the data plane's loop.

    Args:
        nodes_of: Returns the nodes that may get a message for a target or subject.
        notify_former_node: Sends the notice of a move, and returns with the former node's reply.
    """

    def __init__(
        self,
        node: str,
        data: DataPlane,
        nodes_of: Callable[[Channel, str], Iterable[str]],
        notify_former_node: Callable[[Channel, LostConnection], Awaitable[object]],
    ) -> None:
        self._node = node
        self._data = data
        self._nodes_of = nodes_of
        self._notify_former_node = notify_former_node
        self._overtaken: dict[Session, set[str]] = {}  # the targets to drop, by the former node's session
        self._tasks = TaskSet("fdn-overtaken")

    async def announce_targets(self, session: Session, lost: LostConnection, reply: Awaitable[object]) -> None:
        """Announce each target of a client's new session ahead of its first message, until the former node replies."""
        announced: set[str] = set()
        other_filter = session.filter

        def announce(envelopes: list[Envelope]) -> None:
            if other_filter is not None:
                other_filter(envelopes)
            for envelope in envelopes:
                if envelope.kind in _ORDERED and envelope.to not in announced and len(announced) < _TARGETS_MAX:
                    announced.add(envelope.to)
                    with contextlib.suppress(Error):  # the message itself reports an invalid target
                        self._announce(session.channel, lost, envelope.to)

        session.filter = announce
        try:
            await done_within(_IN_FLIGHT_S_MAX, reply)
        finally:
            session.filter = other_filter

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a member's announcement of a target."""
        if isinstance(origin, Session) and not origin.is_client:
            try:
                self._drop_target(origin.channel, *_notice_decoder.decode(envelope.body))
            except msgspec.DecodeError, UnicodeError:
                origin.listener.count_unexpected(origin.source, 1)

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    def _announce(self, channel: Channel, lost: LostConnection, to: str) -> None:
        target = to.partition("@")[0] if channel is Channel.DATA else to
        for node in self._nodes_of(channel, to):
            if node == self._node:
                self._drop_target(channel, lost, target)
            elif node != lost.node:
                notice = Envelope(Kind.CORE, OVERTAKES, 0, 0, None, encode((lost, target)))
                self._data.links.link(node, channel).send_exempt(notice)

    def _drop_target(self, channel: Channel, lost: LostConnection, target: str) -> None:
        former = self._data.links.view.members.get(lost.node)
        # The sockets of a node with a blocked loop go on sending, and the blocking handler's own messages come next.
        if former is None or former.state in (NodeState.STALLED, NodeState.WEDGED):
            return
        now = asyncio.get_running_loop().time()
        for session in self._data.sessions_of(channel, lost.node):
            if session not in self._overtaken and now - session.heard_at >= _SILENT_S:
                self._begin_dropping(session, lost)
            if (targets := self._overtaken.get(session)) is not None and len(targets) < _TARGETS_MAX:
                targets.add(target)

    def _begin_dropping(self, session: Session, lost: LostConnection) -> None:
        loop = asyncio.get_running_loop()
        targets = self._overtaken[session] = set()
        timer = loop.call_later(_IN_FLIGHT_S_MAX, lambda: waiting.cancel())

        def drop(envelopes: list[Envelope]) -> None:
            nonlocal timer
            if timer.when() > loop.time() + _THAW_S_MAX:
                timer.cancel()
                timer = loop.call_later(_THAW_S_MAX, waiting.cancel)
            envelopes[:] = [it for it in envelopes if not (it.to in targets and self._data.drop_overtaken(session, it))]

        async def wait_for_reply() -> None:
            try:
                await self._notify_former_node(session.channel, lost)
            finally:
                timer.cancel()
                session.filter = None
                del self._overtaken[session]

        session.filter = drop
        waiting: asyncio.Task[None] = self._tasks.spawn(wait_for_reply())
