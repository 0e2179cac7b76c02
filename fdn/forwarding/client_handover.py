"""Keeps the order of a client's messages when the client moves to another node.

There are two cases. A client that leaves a draining node holds its new messages back until the earlier ones have
arrived: see `reports` and `when_arrived`. A client that has lost its connection names that connection at its
next node. That node notifies the former node, and lets the client go on when the former node has dropped the client's
queued messages. If the former node is silent, `fdn.forwarding.overtaken_messages` takes over.
Wire format: spec 0001, sections 6.2 and 6.4.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.send_barrier import PingRound, SendBarrier
from fdn.errors import Error
from fdn.forwarding.client_notices import CLIENT_MOVED, RESUBSCRIBED
from fdn.forwarding.overtaken_messages import LostConnection, OvertakenMessages
from fdn.forwarding.waiting_reports import WaitingReports
from fdn.messages.payloads import encode
from fdn.runtime.data.data_plane import DataPlane, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel_all
from fdn.system_requests.retry import with_retries
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.calls.flow_queues import FlowQueues
    from fdn.events.flows import EventFlows
    from fdn.forwarding.acked_messages import AckedMessages

__all__ = ("ClientHandover",)

# the timeout of the former node's reply; a frozen node fences its clients by itself
_FORMER_NODE_TIMEOUT_S: Final = 0.25
_FLUSH_TIMEOUT_S: Final = 0.75  # less than a client without `handover` waits before it resumes sending
_FLUSHES_MAX: Final = 1024  # a further ping of one client gets its reply at once
# A notice holds an id and the epoch of the former connection. Its reply holds the number of dropped messages,
# or nil for none.
_moved_decoder = msgspec.msgpack.Decoder(tuple[str, int] | int | None)
_resubscribed_decoder = msgspec.msgpack.Decoder(tuple[str, int, int])


class ClientHandover:
    """Both sides of a client's move: the new node's and the former node's. It runs on the data plane's loop.

    Attributes:
        acked: Submits the messages with acknowledged delivery.
        reports: Tells the leaving clients which of their messages still wait.
        overtaken: Drops the messages that a silent former node has in flight.
        end_subscription: Ends a subscription at this node, given the client's id, the connection's epoch and its id.
        on_events_lost: Called with the new session of a client that has published on a lost connection.
    """

    end_subscription: Callable[[str, int, int], None]
    on_events_lost: Callable[[Session], None]

    def __init__(
        self,
        node: str,
        caller: Caller,
        data: DataPlane,
        queues: "FlowQueues",
        barrier: SendBarrier,
        event_flows: "EventFlows",
        acked: "AckedMessages",
    ) -> None:
        self._node = node
        self._caller = caller
        self._links = data.links
        self._queues = queues
        self._barrier = barrier
        self._event_flows = event_flows
        self.acked = acked
        self.reports = WaitingReports(data.links, queues, barrier, event_flows, acked)
        self.overtaken = OvertakenMessages(node, data, self._nodes_of, self._notify_former_node)
        # the awaited replies of former nodes, by the id of the notice
        self._replies: dict[int, asyncio.Future[int]] = {}
        self._notifying: set[Session] = set()  # the sessions whose notice to a former node is in flight
        self._flushes: dict[Session, list[int]] = {}  # the ids of each session's pings that await their casts
        self._tasks = TaskSet("fdn-handover")

    def before_welcome(self, session: Session, welcome: Callable[[], object]) -> None:
        """Call `welcome` when no message of the client's former connection can overtake its newer ones."""
        if not session.is_client or session.hello.former is None:
            welcome()
        else:
            self._on_former_named(session, *session.hello.former, welcome)

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client that names its lost connection, a member's notice of such a move, or the reply to ours."""
        if not isinstance(origin, Session):
            return
        try:
            moved = _moved_decoder.decode(envelope.body)
        except msgspec.DecodeError, UnicodeError:
            origin.listener.count_unexpected(origin.source, 1)
            return
        if origin.is_client:
            if isinstance(moved, tuple) and origin.has_handover and origin not in self._notifying:
                self._on_former_named(origin, moved[0], moved[1], lambda: None)
        elif isinstance(moved, tuple):
            dropped = self._queues.on_moved(moved[0], origin.channel, moved[1])
            reply = Envelope(Kind.CORE, CLIENT_MOVED, envelope.id, 0, None, encode(dropped))
            self.when_arrived(lambda: origin.reply(reply))
        elif (awaited := self._replies.get(envelope.id)) is not None and not awaited.done():
            awaited.set_result(moved or 0)

    def on_resubscribed(self, session: Session, number: int, node: str, epoch: int) -> None:
        """End the subscription that a client has repeated, at the node of its lost connection."""
        if node == self._node:
            self.end_subscription(session.peer, epoch, number)
        elif node in self._links.view.members:
            notice = Envelope(Kind.CORE, RESUBSCRIBED, body=encode((session.peer, epoch, number)))
            with contextlib.suppress(Error):
                link = self._links.link(node, Channel.EVENTS)
                link.send_exempt(notice)
                link.open()

    def on_resubscribed_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a member's notice of a repeated subscription. Ignore a client's notice, and a malformed one."""
        if not origin.is_client:
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                self.end_subscription(*_resubscribed_decoder.decode(envelope.body))

    def reply_when_bound(self, session: Session, call_id: int) -> None:
        """Reply to a client's ping after `SendBarrier.confirm_casts`. Its further pings share the next round."""
        waiting = self._flushes.setdefault(session, [])
        if len(waiting) >= _FLUSHES_MAX:
            session.reply(Envelope(Kind.REPLY, "", call_id))
            return
        waiting.append(call_id)
        if len(waiting) == 1:
            self._tasks.spawn(self._confirm_casts(session, waiting))

    async def _confirm_casts(self, session: Session, waiting: list[int]) -> None:
        while count := len(waiting):
            await self._barrier.confirm_casts(lambda: not self._queues.count_of(session))
            for call_id in waiting[:count]:
                session.reply(Envelope(Kind.REPLY, "", call_id))
            del waiting[:count]
        del self._flushes[session]

    def when_arrived(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the members have read all that is on the links now, or after a moment."""
        self._tasks.spawn(self._call_back(self._barrier.next_round(), callback))

    async def arrived(self) -> None:
        """Wait briefly until the members have read all that is on the links now."""
        await self._barrier.confirm_links(_FLUSH_TIMEOUT_S)

    async def close(self) -> None:
        """Cancel the notices and the rounds of pings that are in flight."""
        await cancel_all(*self._tasks)
        await self.reports.close()
        await self._barrier.end_rounds()
        await self.overtaken.close()
        await self.acked.close()

    def _on_former_named(self, session: Session, node: str, epoch: int, welcome: Callable[[], object]) -> None:
        """Handle the node of a client's lost connection, and the epoch that identifies that connection."""
        if session.channel is Channel.EVENTS:
            self.on_events_lost(session)
        if node == self._node:
            self._queues.on_reconnected(session, epoch)
            self._let_go_on(session, welcome, 0)
        else:
            self._notifying.add(session)
            self._tasks.spawn(self._take_over(session, LostConnection(node, session.peer, epoch), welcome))

    async def _take_over(self, session: Session, lost: LostConnection, welcome: Callable[[], object]) -> None:
        """Let a client go on when its former node has replied, or has stayed silent for a moment."""
        reply = self._tasks.spawn(self._notify_former_node(session.channel, lost))
        try:
            await asyncio.wait([reply], timeout=_FORMER_NODE_TIMEOUT_S)
            self._let_go_on(session, welcome, reply.result() if reply.done() else None)
            await self.overtaken.announce_targets(session, lost, reply)
        finally:
            self._notifying.discard(session)

    async def _notify_former_node(self, channel: Channel, lost: LostConnection) -> int:
        """Notify a client's former node of the move. Return the number of messages that it has dropped."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        number = self._caller.next_id()
        self._replies[number] = loop.create_future()

        async def send() -> None:
            link = self._links.link(lost.node, channel)
            link.send_exempt(Envelope(Kind.CORE, CLIENT_MOVED, number, 0, None, encode((lost.client, lost.epoch))))
            await link.wait_open()

        def is_silent(_: Error) -> bool:
            # The link fails at once if the node's process has ended. A frozen node lets the handshake time out.
            return loop.time() - began_at >= _FORMER_NODE_TIMEOUT_S and self._links.is_member(lost.node)

        try:
            await with_retries(send, _FORMER_NODE_TIMEOUT_S, when=is_silent)
            return await self._replies[number]
        except Error:
            return 0
        finally:
            del self._replies[number]

    def _nodes_of(self, channel: Channel, to: str) -> Sequence[str]:
        return self._caller.route(to, None).nodes if channel is Channel.DATA else self._event_flows.nodes_of(to)

    def _let_go_on(self, session: Session, welcome: Callable[[], object], dropped: int | None) -> None:
        welcome()
        if session.has_handover:
            session.reply(Envelope(Kind.CORE, CLIENT_MOVED, 0, 0, None, encode(dropped)))

    async def _call_back(self, pings: PingRound, callback: Callable[[], object]) -> None:
        await pings.late_after(_FLUSH_TIMEOUT_S)
        callback()
