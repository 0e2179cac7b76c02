"""The data plane: receives the traffic of the `data` and `events` channels, on the user's event loop.

It checks each batch against the sender's credit, drops messages whose deadline has passed, and passes each envelope to
the handler of its kind. The messaging layer registers those handlers. Outgoing traffic uses `DataLinks`. The data plane
learns about the cluster only from the control plane's immutable views.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import msgspec

from fdn.errors import Overloaded, may_have_run, to_wire
from fdn.runtime.data.chunk_receiver import BULK, ChunkReceiver, read_bulk_credit
from fdn.runtime.data.congestion_controller import PROBE, CongestionController
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.flow_credit import BatchCredit, FlowCredit, FlowTicket
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.relay_connection import RelayedListener
from fdn.runtime.diagnostics.facts import Fact, HandshakeRefused, PeerOverdrew
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import Link
from fdn.runtime.links.reply_paths import ReplyPaths
from fdn.runtime.links.sessions import Session, Sessions
from fdn.runtime.membership.view import View
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.credit import EXEMPT_KINDS, NoTicket, Ticket
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch, ConnectionStats, Listener, Transport
from fdn.transports.wire.batch_trace import spread_trace
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Hello, Refused
from fdn.transports.wire.runs import run_length

if TYPE_CHECKING:
    from fdn.runtime.stats import DataPlaneStats
    from fdn.transports.stats import ListenerStats

__all__ = ("OVERTAKEN", "DataPlane", "Handler", "NoTicket", "Origin", "Ticket")

_log = logging.getLogger(__name__)
_LATE_REPLY_GRACE_S = 1.0  # for the last replies of a member that has left: the membership update may overtake them
_OVERDRAFT_REPORT_S = 1.0  # between two facts about a peer that sends without credit
_EVENTS = Channel.EVENTS
_SENT = int(Kind.SENT)
_DELAY_MIN_S = 0.02  # deadlines are checked on arrival only above this queueing delay
_REPLY_TIME_S = 0.005  # the least time that a reply needs
_TRANSIT_SHARE = 1 / 32  # a margin, as a share of the message's delay: a long delay is measured less precisely
_OVERLOAD_SHARE = 1 / 8  # the margin for `_OVERLOAD_S` after an expired message: a busy node replies slowly too
_OVERLOAD_S = 1.0
# The reason reported for the messages that `drop_overtaken` drops.
OVERTAKEN = "the client has moved to another node, where its newer messages would overtake"
_MOVED = "moved"  # the code in the BYE of a client that has switched to another node
_bye_decoder = msgspec.msgpack.Decoder(Bye)
# A link's CREDIT is (link epoch, total messages granted, total bytes granted).
_credit_decoder = msgspec.msgpack.Decoder(tuple[int, int, int])
_encode = msgspec.msgpack.Encoder().encode


class Origin(Protocol):
    """The sender of an incoming message, with the functions that reply to it."""

    @property
    def peer(self) -> str:
        """The node id (or client id) of the sender."""

    @property
    def is_client(self) -> bool:
        """Whether the sender is a client, and not a member."""

    reply: Callable[[Envelope], None]

    outlet: Callable[[], Outlet]
    """Returns an `Outlet` for the items of one stream to the sender."""

    def withdraw(self, call_id: int) -> None:
        """Cancel the unsent remainder of a large reply to this call."""


class _Overdraft(NoTicket):
    """The ticket of a batch that was sent without credit. Its bytes count as overdraft while a message is held."""

    __slots__ = ("_bytes", "_session", "held")

    def __init__(self, session: Session, size: int) -> None:
        self._session = session
        self._bytes = size
        self.held = 1
        session.overdraft += size

    def release(self) -> None:
        self.held -= 1
        if not self.held:
            self._session.overdraft -= self._bytes


_NO_TICKET = NoTicket()
Handler = Callable[[Origin, Envelope, Ticket], None]


class _DeadlineFilter:
    """Subtracts the queueing delay from the deadlines of one delayed batch, and finds the expired messages."""

    __slots__ = ("_age_s", "_began", "_now", "_share")

    def __init__(self, age_s: float, loop: asyncio.AbstractEventLoop, missed_at: float) -> None:
        self._age_s = age_s
        self._now = loop.time
        self._began = loop.time()
        self._share = _OVERLOAD_SHARE if self._began - missed_at < _OVERLOAD_S else _TRANSIT_SHARE

    def is_expired(self, envelope: Envelope) -> bool:
        """Return True if a reply would miss the deadline. Otherwise subtract the delay from `deadline_ms`."""
        gone_s = self._age_s + self._now() - self._began  # includes the handling of the batch's earlier messages
        left_s = envelope.deadline_ms / 1000 - gone_s
        if left_s <= _REPLY_TIME_S + gone_s * self._share:
            return True
        # Never 0, which would mean the receiver's default deadline.
        envelope.deadline_ms = int(left_s * 1000) or 1
        return False


class DataPlane:
    """One node's data plane. All methods belong to the user's loop.

    Attributes:
        handlers: The handler of each envelope kind. The messaging layer fills it in before `listen`.
        protocols: The handlers of CORE envelopes, by the protocol that `to` names.
        flows: The accounts of the messages that wait for slow receivers.
        on_peer_redialled: Called with a member that has opened a connection to replace its former one. Replies may be
            lost.
        on_caller_gone: Called with a node id when that node has stopped waiting for replies.
        on_client_session_opened: Called with each new session of a client.
        on_client_session_closed: Called with each ended session of a client. The id would be ambiguous, because clients
            choose their own ids.
        on_publisher: Called with the id of each member that opens a session on `events`.
        on_stream_credit: Called with each CREDIT for a single stream.
        map_shared: Called with the messages of a batch that holds shared-memory handles. Returns the messages that can
            be dispatched.
        forward_runs: Gets a client's batch of events first, and removes those that it forwards. Its last argument says
            whether it may forward any.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        greeter: Greeter,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        publish: Callable[[Fact], None],
        limits: Limits | None = None,
    ) -> None:
        limits = limits or Limits()
        self._transport = transport
        self._loop = loop
        self._publish = publish
        self._listeners: dict[Channel, Listener] = {}
        self._unknown_kinds = self._malformed = self._handler_faults = self._overdrawn = 0
        self._expired = 0
        # when a message last expired on arrival
        self._missed_at = -math.inf
        # members that have left, but whose last replies may still arrive: (the timer of that wait, the reason)
        self._leaving: dict[str, tuple[asyncio.TimerHandle, str]] = {}
        self._overdrawing: dict[Session, int] = {}  # messages sent without credit that no fact has reported yet
        self._overdraft_max = settings.data.credit_bytes
        self._exempt: dict[int, Handler] = {}  # the subset of `handlers` whose kinds need no credit
        self.handlers: dict[int, Handler] = {
            Kind.CREDIT: self._on_credit,
            Kind.CHUNK: self._on_chunk,
            Kind.CORE: self._on_core,
        }
        self.protocols: dict[str, Handler] = {PROBE: self._on_probe}
        self.flows = FlowCredit(settings, limits, loop)
        self._bulk = ChunkReceiver(limits, self.handlers, loop.time, self.flows.on_dispatched)
        self.links: DataLinks = DataLinks(
            transport=transport,
            greeter=greeter,
            settings=settings,
            loop=loop,
            rng=rng,
            publish=publish,
            limits=limits,
            on_relayed_batch=self._on_batch,
            on_sweep=self._bulk.trim,
        )
        self._congestion = CongestionController(self.links.all_links, self.links.lanes_of, settings.data, loop, publish)
        self.on_peer_redialled: Callable[[str], None] = lambda node: None
        self.on_caller_gone: Callable[[str], None] = lambda caller: None
        self.on_client_session_opened: Callable[[Session], None] = lambda session: None
        self.on_client_session_closed: Callable[[Session], None] = lambda session: None
        self.on_publisher: Callable[[str], None] = lambda node: None
        self.on_stream_credit: Callable[[Origin, Envelope], None] = lambda origin, envelope: None
        self.map_shared: Callable[[Session, list[Envelope]], list[Envelope]] = lambda session, envelopes: envelopes
        self.forward_runs: Callable[[Session, list[Envelope], bool], None] = lambda session, envelopes, may: None
        self.handlers[Kind.RELAY] = self._on_relay
        self._reply_paths = ReplyPaths(
            greeter.identity.node, self.links, loop, lambda session: self._sessions.close(session)
        )
        self._sessions: Sessions = Sessions(
            greeter,
            settings.links.sessions_max,
            (settings.data.credit_messages, settings.data.credit_bytes),
            self._on_session_open,
            self._on_session_refused,
            self._on_session_closed,
        )

    def delay_welcomes(self, before_welcome: Callable[[Session, Callable[[], object]], object]) -> None:
        """Set `Sessions.before_welcome`."""
        self._sessions.before_welcome = before_welcome

    def listen(self, channel: Channel, endpoint: str) -> str:
        """Bind one channel; returns the endpoint with its real port.

        Raises:
            transports.errors.TransportError: It cannot be bound.
        """
        self._exempt = {kind: handler for kind, handler in self.handlers.items() if kind in EXEMPT_KINDS}
        listener = self._transport.listen(channel, endpoint, lambda batch: self._on_batch(channel, listener, batch))
        self._listeners[channel] = listener
        return listener.endpoint

    def unlisten(self) -> None:
        """Release the bound ports, because another port of the node's group of four was taken."""
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def start(self) -> None:
        """Start the sweep for idle links, and congestion control."""
        self.links.on_opened = self._congestion.start
        self._congestion.start()
        self.links.start()

    def on_view(self, view: View) -> None:
        """Apply a new view. Calls to members that died fail now, their links close, and changed routes take effect."""
        former, self.links.view = self.links.view, view
        for node in view.changed_since(former):
            was = former.members.get(node)
            if (member := view.members.get(node)) is None:
                if was is not None:
                    self._forget(node, "it is forgotten")
                continue
            if member.status in ("alive", "suspect"):
                self._end_leaving(node)  # the timer would later fail the calls to the member's new process
            if member.status in ("dead", "left") and (was is None or was.status not in ("dead", "left")):
                # The update that a member has left may overtake its last messages, and its BYE follows those. So keep
                # listening.
                self._forget(node, f"{member.name} is {member.status}: {member.reason}", listen=member.status == "left")
            elif was is not None and member.endpoints != was.endpoints:
                self._forget(node, f"{member.name} has moved")
            elif was is None and self.links.lead_elsewhere(node, member.endpoints):
                self._forget(node, f"{member.name} is not at its advertised address")
            if member.via != (() if was is None else was.via):
                self.links.set_route(node, member.via)
            if member.reachable and was is not None and not was.reachable:
                self.links.on_reachable(node)

    def give_up(self, session: Session, reason: str) -> None:
        """End the session of a client that cannot be reached."""
        self._sessions.give_up(session, reason)

    def connected_members(self) -> set[str]:
        """Return the ids of the members that have a connection to this node."""
        return {session.peer for session in self._sessions.open_sessions() if not session.is_client}

    def sessions_of(self, channel: Channel, node: str) -> list[Session]:
        """Return a member's connections to this node."""
        return self._sessions.of_member(channel, node)

    def recheck_keys(self) -> None:
        """End the sessions and links whose key is not authorised any more. Call it when the keys change."""
        self._sessions.recheck_keys()
        self.links.recheck_keys()

    def listener_stats(self) -> "dict[str, ListenerStats]":
        """Return the counters of the listeners, by channel."""
        return {channel.value: listener.stats() for channel, listener in self._listeners.items()}

    def link_stats(self) -> dict[str, ConnectionStats]:
        """Return the counters of the open links, by "node channel [lane]"."""
        return {_key_of(it): it.connection.stats() for it in self.links.all_links() if it.connection is not None}

    def stats(self) -> "DataPlaneStats":
        from fdn.runtime.stats import DataPlaneStats

        return DataPlaneStats(
            sessions=self._sessions.stats(),
            listeners=self.listener_stats(),
            links=self.link_stats(),
            flows={
                _key_of(it): self._congestion.flow(it) for it in self.links.all_links() if it.connection is not None
            },
            unknown_kinds=self._unknown_kinds + self.links.strays,
            expired=self._expired,
            malformed=self._malformed,
            unanswerable=self._reply_paths.unanswerable,
            handler_faults=self._handler_faults,
            bulk=self._bulk.stats(),
            overdrawn=self._overdrawn,
            relaying=self.links.relaying.stats(),
        )

    async def close(self) -> None:
        """Send a BYE to all clients and peers, and close the transport. Idempotent."""
        self.links.stop()
        self._congestion.close()
        self.flows.close()
        for node in list(self._leaving):
            self._end_leaving(node)
        for session in self._sessions.open_sessions():
            if session.is_client:
                session.listener.send(
                    session.source, Envelope(Kind.BYE, body=msgspec.Raw(_encode({"reason": "stopping"})))
                )
        self.links.close()
        await self._transport.close()

    def consumed(self, session: Session, messages: int, size: int) -> None:
        """Count a consumed batch, and grant the sender more credit when enough of the window is consumed."""
        totals = session.grant.on_consumed(messages, size)
        if totals is not None:
            session.reply(Envelope(Kind.CREDIT, body=msgspec.Raw(_encode((session.hello.epoch, *totals)))))

    # -- incoming messages

    def _on_relay(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        assert isinstance(origin, Session)
        if isinstance(origin.listener, RelayedListener):
            self._malformed += 1  # relays do not nest
        else:
            self.links.relaying.on_relay(origin, envelope, ticket)

    def _on_batch(self, channel: Channel, listener: Listener, batch: Batch) -> None:
        """Charge a batch to its session's credit, and dispatch its envelopes. This is the receive hot path.

        Each handler gets a ticket, which it holds for each message that it queues. The batch decides the kind:

        - Kinds that need no credit get `_NO_TICKET`, and only the handlers in `_exempt`.
        - A batch within its credit gets a `FlowTicket` for each target. `consumed` returns the credit when no ticket
          holds it.
        - A batch without credit gets an `_Overdraft`. It is dropped if the session's overdraft has reached one further
          window of bytes.

        The dispatch itself holds each ticket once, and releases that hold at its end.
        """
        session = self._sessions.of(channel, listener, batch)
        if session is None:
            return
        session.heard_at = now = self._loop.time()
        envelopes = batch.envelopes
        if not envelopes:
            return  # the batch held only the HELLO
        ticket: FlowTicket | NoTicket = _NO_TICKET
        handlers = self._exempt
        target = envelopes[0].to
        if envelopes[0].kind not in EXEMPT_KINDS:  # a batch never mixes kinds with and without credit
            if session.has_moved:
                for envelope in envelopes:
                    self.drop_overtaken(session, envelope)
                return
            handlers = self.handlers
            # A RUN envelope packs several messages; `in_runs` counts the additional ones.
            messages = len(envelopes) + batch.in_runs
            # `on_received` charges the batch, and returns whether the sender had the credit for it.
            if session.grant.on_received(messages, batch.size):
                credit = BatchCredit(session, envelopes, messages, batch.size, self.consumed)
                ticket = FlowTicket(credit, target)
            else:
                self._on_overdraft(session, messages)
                if session.overdraft >= self._overdraft_max:
                    return
                ticket = _Overdraft(session, batch.size)
        if batch.has_handles:
            envelopes[:] = self.map_shared(session, envelopes)  # in place, because the credit refers to the list
        if channel is _EVENTS and session.is_client and handlers is self.handlers:
            try:
                self.forward_runs(session, envelopes, type(ticket) is FlowTicket and session.filter is None)
            except Exception:  # as below, but some of the events may have left, so the batch must not go on
                self._handler_faults += 1
                _log.exception("forwarding a batch of events failed", extra={"peer": session.peer})
                envelopes.clear()
        if session.filter is not None:
            session.filter(envelopes)
        # A leading SENT envelope carries the sender's clock in its `id`, from which the delay in transit is estimated.
        if envelopes and envelopes[0].kind == _SENT:
            stamp = envelopes.pop(0)
            session.transit.on_clock(stamp.id / 1000, now)
            if stamp.meta is not None:
                spread_trace(stamp.meta, envelopes)
        age_s = session.transit.age_s
        deadlines = _DeadlineFilter(age_s, self._loop, self._missed_at) if age_s > _DELAY_MIN_S else None
        for envelope in envelopes:
            if deadlines is not None and envelope.deadline_ms and deadlines.is_expired(envelope):
                self._expired += 1
                self.links.report_dropped(envelope, "its deadline has passed in transit")
                self._missed_at = self._loop.time()
                continue
            handler = handlers.get(envelope.kind)
            if handler is None:
                self._on_other_kind(session, envelope)
                continue
            if envelope.to != target:
                target = envelope.to
                ticket = ticket.switch_to(target)
            try:
                handler(session, envelope, ticket)
            except Exception:
                # A bug in a handler must cost one message, not the node.
                self._handler_faults += 1
                _log.exception("handling an envelope of kind %d failed", envelope.kind, extra={"peer": session.peer})
        if type(ticket) is FlowTicket:
            self.flows.on_dispatched(ticket)
        else:
            ticket.release()

    def drop_overtaken(self, session: Session, envelope: Envelope) -> bool:
        """Count a message of a client that has moved as dropped. Return False for one whose sender awaits a reply."""
        if envelope.id or envelope.kind not in (Kind.CAST, Kind.EVENT, Kind.RUN):
            return False
        count = run_length(envelope) if envelope.kind == Kind.RUN else 1
        self.links.on_dropped("cast" if session.channel is Channel.DATA else "event", envelope.to, OVERTAKEN, count)
        return True

    def _on_overdraft(self, session: Session, messages: int) -> None:
        """Report a peer that sends without credit, with at most one fact a second for each connection."""
        self._overdrawn += messages
        session.listener.count_unexpected(session.source, messages)
        if session not in self._overdrawing:
            self._overdrawing[session] = 0
            self._publish(PeerOverdrew(self._loop.time(), session.peer, session.channel.value, messages))
            self._loop.call_later(_OVERDRAFT_REPORT_S, self._report_overdraft, session)
        else:
            self._overdrawing[session] += messages

    def _report_overdraft(self, session: Session) -> None:
        messages = self._overdrawing.pop(session)
        if messages and not self.links.closed:
            self._publish(PeerOverdrew(self._loop.time(), session.peer, session.channel.value, messages))

    def _on_core(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        protocol = self.protocols.get(envelope.to)
        if protocol is None:
            self._unknown_kinds += 1
        else:
            protocol(origin, envelope, ticket)

    def _on_probe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        assert isinstance(origin, Session)
        # Probes and their replies share one address. An envelope is malformed if it is neither a probe nor a member's
        # reply.
        if not self._congestion.on_probe(origin, envelope) and not (
            not origin.is_client and self._congestion.on_reply(self.links.to(origin.peer), envelope)
        ):
            self._malformed += 1

    def _on_other_kind(self, session: Session, envelope: Envelope) -> None:
        """Handle a BYE, or count an envelope that has no handler in this batch."""
        if envelope.kind == Kind.BYE:
            session.has_sent_bye = True
            with contextlib.suppress(ValueError, RecursionError):
                session.has_moved = _bye_decoder.decode(envelope.body).code == _MOVED
            self._sessions.close(session)
        elif envelope.kind in self.handlers:  # a kind that needs credit, inside a batch that is exempt from credit
            self._malformed += 1
            session.listener.count_unexpected(session.source, 1)
        else:
            self._unknown_kinds += 1

    def _on_credit(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Apply a CREDIT to the window that it names: of large messages, of one stream, or of a link."""
        if envelope.to == BULK:
            self._on_bulk_credit(origin, envelope)
            return
        if envelope.to:
            self.on_stream_credit(origin, envelope)
            return
        try:
            epoch, messages, size = _credit_decoder.decode(envelope.body)
        except ValueError, RecursionError:
            self._malformed += 1
            return
        if origin.is_client:
            return  # a client has no listener, so we have no link that the credit could apply to
        for link in self.links.to(origin.peer):
            if link.epoch == epoch and link.connection is not None:
                link.connection.grant(messages, size)
                return

    # -- large messages

    def _on_chunk(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        assert isinstance(origin, Session)
        self._bulk.on_chunk(origin, envelope)

    def _on_bulk_credit(self, origin: Origin, envelope: Envelope) -> None:
        credit = read_bulk_credit(envelope)
        if credit is None:
            self._malformed += 1
            return
        if origin.is_client:
            return
        epoch, total = credit
        for link in self.links.to(origin.peer):
            if link.epoch == epoch and link.connection is not None:
                # A number is the granted total. A string is the reason why the transfer `envelope.id` was refused.
                if isinstance(total, int):
                    link.connection.grant_bulk(total)
                else:
                    self._on_bulk_refused(origin, link.connection.on_refused(envelope.id), total)
                return

    def _on_bulk_refused(self, origin: Origin, message: Envelope | None, reason: str) -> None:
        """Handle the refusal of our large message: fail the local or remote caller that waits for it."""
        if message is None:
            return
        error = Overloaded(
            f"node {origin.peer} took no more large messages: {reason}", hint="send fewer at once, or try again later"
        )
        # The refused message was part of our reply, so the handler has run. Send the caller a small error in its place.
        if message.kind in (Kind.REPLY, Kind.ITEM) and message.to == "":
            may_have_run(error)
            origin.reply(Envelope(Kind.ERROR, "", message.id, body=msgspec.Raw(_encode(to_wire(error)))))
            on_cancel = self.handlers.get(Kind.CANCEL)
            if message.kind == Kind.ITEM and on_cancel is not None:  # the producer of further items can stop
                on_cancel(origin, Envelope(Kind.CANCEL, "", message.id), _NO_TICKET)
        else:
            self.links.report_dropped(message, error.message)
            self.links.on_refused(origin.peer, message, error)

    # -- sessions

    def _on_session_open(self, session: Session) -> None:
        self._reply_paths.attach(session)
        if session.channel is Channel.EVENTS and not session.is_client:
            self.on_publisher(session.peer)
        if session.is_client:
            self.on_client_session_opened(session)
        if session.replaces and session.channel is Channel.DATA:
            self.on_peer_redialled(session.peer)

    def _on_session_refused(self, hello: Hello, refused: Refused) -> None:
        self._publish(
            HandshakeRefused(self._loop.time(), hello.identity.name, refused.code, refused.reason, inbound=True)
        )

    def _on_session_closed(self, session: Session) -> None:
        self._bulk.session_closed(session)
        self.links.close_claimed_link(session)
        if session.is_client:
            self.on_client_session_closed(session)
        elif session.channel is Channel.DATA and session.peer in self._leaving:
            self._end_leaving(session.peer)

    def _forget(self, node: str, reason: str, listen: bool = False) -> None:
        """Drop the links of a node that is gone, and fail the calls to it.

        Args:
            listen: Keep the node's sessions open, and wait briefly for its last replies before the calls fail.
        """
        self.links.forget(node)
        if not listen:
            self._sessions.drop_peer(node)
        self.on_caller_gone(node)
        self._end_leaving(node)
        if listen and self._sessions.has(Channel.DATA, node) and not self.links.closed:
            end = self._loop.call_later(_LATE_REPLY_GRACE_S, self._end_leaving, node)
            self._leaving[node] = (end, reason)  # its last replies may be in transit
        else:
            self.links.on_peer_lost(node, reason)

    def _end_leaving(self, node: str) -> None:
        """End the wait for the last messages of a member that has left, and report it as lost."""
        end, reason = self._leaving.pop(node, (None, ""))
        if end is not None:
            end.cancel()
            self.links.on_peer_lost(node, reason)


def _key_of(link: Link) -> str:
    return f"{link.peer} {link.channel}{f' {link.lane}' if link.lane else ''}"
