"""The data plane: what comes in on the `data` and `events` channels, on the user's own loop.

It hands each envelope to the handler registered for its kind, and leaves its meaning to the messaging layer. What is
sent leaves on its `links`. It learns of the cluster only from the control plane's immutable views.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from fdn._dataclass import dataclass
from fdn.errors import Overloaded, may_have_run, to_wire
from fdn.runtime.data.bulk_intake import BULK, BulkIntake, read_bulk_credit
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.flow_credit import FLOWS, BatchCredit, FlowCredit, FlowTicket
from fdn.runtime.data.governor import PROBE, FlowStats, Governor
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.relayed import RelayedListener
from fdn.runtime.data.relaying import RelayingStats
from fdn.runtime.diagnostics.facts import Fact, HandshakeRefused, PeerOverdrew
from fdn.runtime.links.answering import Answering
from fdn.runtime.links.greeting import Greeter
from fdn.runtime.links.sessions import Session, Sessions, SessionsStats
from fdn.runtime.membership.view import View
from fdn.settings import Settings
from fdn.transports.assembly import AssemblyStats
from fdn.transports.channel import Channel
from fdn.transports.credit import EXEMPT_KINDS
from fdn.transports.limits import Limits
from fdn.transports.packing import ZLIB
from fdn.transports.transport import (
    ATTACHMENTS,
    CHUNKS,
    DETOURS,
    DRAINS,
    RUNS,
    SENT,
    WIDE_STRIPES,
    Batch,
    ConnectionStats,
    Listener,
    ListenerStats,
    Transport,
)
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Hello, Refused
from fdn.transports.wire.runs import members

__all__ = ("DATA_FEATURES", "OVERTAKEN", "DataPlane", "DataPlaneStats", "Handler", "NoTicket", "Origin", "Ticket")

_log = logging.getLogger("fdn.runtime.data_plane")
_LAST_WORDS_S = 1.0  # for answers that the news of their sender's leaving may have overtaken
_OVERDREW_S = 1.0  # between two facts about a peer that sends without credit
_SENT = int(Kind.SENT)
_AGED_S = 0.02  # on the way, beyond the shortest: until then nothing is looked at
_ANSWER_S = 0.005  # an answer takes so long, too
_TRANSIT_SHARE = 1 / 32  # of a message's transit, as a margin: a long wait is measured less precisely
_OVERLOAD_SHARE = 1 / 8  # the same margin after a late message: the answers of a busy node are slow too
_OVERLOAD_S = 1.0
DATA_FEATURES = (ATTACHMENTS, CHUNKS, ZLIB, SENT, RUNS, DRAINS, DETOURS, WIDE_STRIPES, FLOWS)  # optional parts
OVERTAKEN = "the client has moved to another node, where its newer messages would overtake"
_MOVED = "moved"  # the code in the BYE of a client that goes on at another node
_bye_decoder = msgspec.msgpack.Decoder(Bye)
_credit_decoder = msgspec.msgpack.Decoder(tuple[int, int, int])
_encode = msgspec.msgpack.Encoder().encode


class Origin(Protocol):
    """Where a message came from, and how to answer it."""

    @property
    def peer(self) -> str:
        """The node id (or client id) of the sender."""

    @property
    def is_client(self) -> bool:
        """Whether it is no member."""

    answer: Callable[[Envelope], None]

    outlet: Callable[[], Outlet]
    """Makes a way out for the items of one stream."""

    def withdraw(self, call_id: int) -> None:
        """What is still on its way out of a large answer to this call is of no use any more."""


class Ticket(Protocol):
    """The credit that a batch holds until its messages have been taken up. See `fdn.runtime.data.flow_credit`.

    Attributes:
        held: Raise it by one for each message of the batch that waits in a queue.
    """

    held: int

    def release(self) -> None:
        """A message was taken from its queue."""


class NoTicket:
    """For messages that never were on a link, or need no credit."""

    held = 0

    def release(self) -> None:
        pass

    def switch_to(self, target: str) -> "NoTicket":
        """See `FlowTicket.switch_to`."""
        return self


class _Overdraft(NoTicket):
    """Of a batch that was sent without the credit that it needs, while something of it is kept."""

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


@dataclass(frozen=True, slots=True)
class DataPlaneStats:
    """Counters since the start, and the state of each link now."""

    sessions: SessionsStats
    listeners: Mapping[str, ListenerStats]  # by channel
    links: Mapping[str, ConnectionStats]  # open links by "node channel", plus the lane unless it is 0
    unknown_kinds: int  # envelopes of a kind that has no handler
    expired: int  # messages dropped because an answer would have missed the deadline
    malformed: int  # CREDITs that could not be read
    unanswerable: int  # answers dropped because the requester cannot be reached
    bulk: AssemblyStats  # incoming large messages
    handler_faults: int  # exceptions in fdn's internal handlers; each is a bug
    flows: Mapping[str, FlowStats]  # congestion control state, keyed like `links`
    overdrawn: int  # messages that were sent without the credit that they need
    relaying: RelayingStats


class _Late:
    """Decides which messages are still useful after a long transit."""

    __slots__ = ("_age_s", "_began", "_now", "_share")

    def __init__(self, age_s: float, loop: asyncio.AbstractEventLoop, missed_at: float) -> None:
        self._age_s = age_s
        self._now = loop.time
        self._began = loop.time()
        self._share = _OVERLOAD_SHARE if self._began - missed_at < _OVERLOAD_S else _TRANSIT_SHARE

    def judge(self, envelope: Envelope) -> bool:
        """Take the time that it was on its way from what it has left; True if that is too little to be answered in."""
        gone_s = self._age_s + self._now() - self._began  # those before it in the batch took their time, too
        left_s = envelope.deadline_ms / 1000 - gone_s
        if left_s <= _ANSWER_S + gone_s * self._share:
            return True
        envelope.deadline_ms = int(left_s * 1000) or 1
        return False


class DataPlane:
    """One node's data plane. All methods belong to the user's loop.

    Attributes:
        handlers: By kind; filled in by messaging before `listen`.
        protocols: Of CORE, by the protocol that `to` names.
        links: Ours to other nodes.
        flows: The accounts of the messages that wait for slow receivers.
        on_peer_redialled: Called with a member that opens a connection beside its former one: answers may be lost.
        on_caller_gone: Called with a node id when that node no longer waits for answers.
        on_client_session_opened: Called with each new session of a client.
        on_client_session_closed: Called with the session of a client that has ended. Its id would not do: a client
            chooses its own id, which another may share.
        on_stream_credit: Called with a CREDIT that is about one stream.
        map_shared: Called with the messages of a batch among which there are handles to shared memory; returns those
            that can be handled.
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
        self._missed_at = -math.inf
        self._leaving: dict[str, tuple[asyncio.TimerHandle, str]] = {}
        self._overdrawing: dict[Session, int] = {}  # messages that are not in a fact yet
        self._overdraft_max = settings.data.credit_bytes
        self._exempt: dict[int, Handler] = {}  # of `handlers`, those of kinds that need no credit
        self.handlers: dict[int, Handler] = {
            Kind.CREDIT: self._on_credit,
            Kind.CHUNK: self._on_chunk,
            Kind.CORE: self._on_core,
        }
        self.protocols: dict[str, Handler] = {PROBE: self._on_probe}
        self.flows = FlowCredit(settings, limits, loop)
        self._bulk = BulkIntake(limits, self.handlers, loop.time, self.flows.on_dispatched)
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
        self._governor = Governor(self.links.every, self.links.lanes_of, settings.data, loop, publish)
        self.on_peer_redialled: Callable[[str], None] = lambda node: None
        self.on_caller_gone: Callable[[str], None] = lambda caller: None
        self.on_client_session_opened: Callable[[Session], None] = lambda session: None
        self.on_client_session_closed: Callable[[Session], None] = lambda session: None
        self.on_stream_credit: Callable[[Origin, Envelope], None] = lambda origin, envelope: None
        self.map_shared: Callable[[Session, list[Envelope]], list[Envelope]] = lambda session, envelopes: envelopes
        self.handlers[Kind.RELAY] = self._on_relay
        self._answering = Answering(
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
        """Give the bound ports free again (the group was not free as a whole)."""
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def start(self) -> None:
        """Begin to close idle links, and to look at those in use."""
        self.links.on_opened = self._governor.start
        self._governor.start()
        self.links.start()

    def on_view(self, view: View) -> None:
        """Take over a new view: calls to members that died fail now, links to them close."""
        former, self.links.view = self.links.view, view
        for node in view.changed_since(former):
            was = former.members.get(node)
            if (member := view.members.get(node)) is None:
                if was is not None:
                    self._forget(node, "it is forgotten")
                continue
            if member.status in ("alive", "suspect"):
                self._end_leaving(node)  # later, that would fail the calls to its new process
            if member.status in ("dead", "left") and (was is None or was.status not in ("dead", "left")):
                # The news that it left may overtake its last messages, and its goodbye follows those. Keep listening.
                self._forget(node, f"{member.name} is {member.status}: {member.reason}", listen=member.status == "left")
            elif was is not None and member.endpoints != was.endpoints:
                self._forget(node, f"{member.name} has moved")
            elif was is None and self.links.lead_elsewhere(node, member.endpoints):
                self._forget(node, f"{member.name} is not at its advertised address")
            if member.via != (() if was is None else was.via):
                self.links.choose_way(node, member.via)
            if member.reachable and was is not None and not was.reachable:
                self.links.on_reachable(node)

    def give_up(self, session: Session, reason: str) -> None:
        """End the session of a client that cannot be reached."""
        self._sessions.give_up(session, reason)

    def judge_keys(self) -> None:
        """Other keys are authorised now."""
        self._sessions.judge_keys()
        self.links.judge_keys()

    def stats(self) -> DataPlaneStats:
        open_links = {
            f"{link.peer} {link.channel}{f' {link.lane}' if link.lane else ''}": (link, link.connection)
            for link in self.links.every()
            if link.connection is not None
        }
        return DataPlaneStats(
            sessions=self._sessions.stats(),
            listeners={channel.value: listener.stats() for channel, listener in self._listeners.items()},
            links={key: connection.stats() for key, (_, connection) in open_links.items()},
            flows={key: self._governor.flow(link) for key, (link, _) in open_links.items()},
            unknown_kinds=self._unknown_kinds + self.links.strays,
            expired=self._expired,
            malformed=self._malformed,
            unanswerable=self._answering.unanswerable,
            handler_faults=self._handler_faults,
            bulk=self._bulk.stats(),
            overdrawn=self._overdrawn,
            relaying=self.links.relaying.stats(),
        )

    async def close(self) -> None:
        """Say goodbye on all links and close everything. Idempotent."""
        self.links.stop()
        self._governor.close()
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
        """All messages of a batch were taken up: grant more when half the window is used."""
        totals = session.grant.on_consumed(messages, size)
        if totals is not None:
            session.answer(Envelope(Kind.CREDIT, body=msgspec.Raw(_encode((session.hello.epoch, *totals)))))

    # -- what comes in

    def _on_relay(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        assert isinstance(origin, Session)
        if isinstance(origin.listener, RelayedListener):
            self._malformed += 1  # relays do not nest
        else:
            self.links.relaying.on_relay(origin, envelope, ticket)

    def _on_batch(self, channel: Channel, listener: Listener, batch: Batch) -> None:
        session = self._sessions.of(channel, listener, batch)
        if session is None:
            return
        envelopes = batch.envelopes
        if not envelopes:
            return  # it held nothing but the HELLO
        ticket: FlowTicket | NoTicket = _NO_TICKET
        handlers = self._exempt
        target = envelopes[0].to
        if envelopes[0].kind not in EXEMPT_KINDS:  # the first decides for all: a batch never mixes the two
            if session.has_moved:
                self._drop_overtaken(session, envelopes)
                return
            handlers = self.handlers
            messages = len(envelopes) + batch.in_runs
            if session.grant.on_received(messages, batch.size):
                credit = BatchCredit(session, envelopes, messages, batch.size, self.consumed)
                ticket = FlowTicket(credit, target)
            else:
                self._overdrew(session, messages)
                if session.overdraft >= self._overdraft_max:
                    return
                ticket = _Overdraft(session, batch.size)
        if batch.has_handles:
            envelopes[:] = self.map_shared(session, envelopes)  # in place, because the credit refers to the list
        if envelopes and envelopes[0].kind == _SENT:
            session.transit.on_clock(envelopes[0].id / 1000, self._loop.time())
            del envelopes[0]
        age_s = session.transit.age_s
        late = _Late(age_s, self._loop, self._missed_at) if age_s > _AGED_S else None
        for envelope in envelopes:
            if late is not None and envelope.deadline_ms and late.judge(envelope):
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
                # A fault of ours must cost one message, not the node.
                self._handler_faults += 1
                _log.exception("handling an envelope of kind %d failed", envelope.kind, extra={"peer": session.peer})
        if type(ticket) is FlowTicket:
            self.flows.on_dispatched(ticket)
        else:
            ticket.release()

    def _drop_overtaken(self, session: Session, envelopes: list[Envelope]) -> None:
        """Count the casts and events that arrive from a client which has left this node."""
        kind = "cast" if session.channel is Channel.DATA else "event"
        for envelope in envelopes:
            if not envelope.id and envelope.kind in (Kind.CAST, Kind.EVENT, Kind.RUN):
                count = members(envelope) if envelope.kind == Kind.RUN else 1
                self.links.on_dropped(kind, envelope.to, OVERTAKEN, count)

    def _overdrew(self, session: Session, messages: int) -> None:
        """Report a peer that sends without credit, with at most one fact a second for each connection."""
        self._overdrawn += messages
        session.listener.blame(session.source, messages)
        if session not in self._overdrawing:
            self._overdrawing[session] = 0
            self._publish(PeerOverdrew(self._loop.time(), session.peer, session.channel.value, messages))
            self._loop.call_later(_OVERDREW_S, self._tell_overdrawn, session)
        else:
            self._overdrawing[session] += messages

    def _tell_overdrawn(self, session: Session) -> None:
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
        if not self._governor.on_probe(origin, envelope) and not (
            not origin.is_client and self._governor.on_answer(self.links.to(origin.peer), envelope)
        ):
            self._malformed += 1

    def _on_other_kind(self, session: Session, envelope: Envelope) -> None:
        if envelope.kind == Kind.BYE:
            session.has_said_bye = True
            with contextlib.suppress(ValueError, RecursionError):
                session.has_moved = _bye_decoder.decode(envelope.body).code == _MOVED
            self._sessions.close(session)
        elif envelope.kind in self.handlers:  # it needs credit, and hides behind what needs none
            self._malformed += 1
            session.listener.blame(session.source, 1)
        else:
            self._unknown_kinds += 1

    def _on_credit(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if envelope.to == BULK:
            self._on_bulk_credit(origin, envelope)
            return
        if envelope.to:
            self.on_stream_credit(origin, envelope)
            return
        try:
            epoch, messages, size = _credit_decoder.decode(envelope.body)
        except (ValueError, RecursionError):
            self._malformed += 1
            return
        if origin.is_client:
            return  # it has no listener, so there is no link that it could mean
        for link in self.links.to(origin.peer):
            if link.epoch == epoch and link.connection is not None:
                link.connection.grant(messages, size)
                return

    # -- large messages

    def _on_chunk(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        assert isinstance(origin, Session)
        self._bulk.on_chunk(origin, envelope)

    def _on_bulk_credit(self, origin: Origin, envelope: Envelope) -> None:
        said = read_bulk_credit(envelope)
        if said is None:
            self._malformed += 1
            return
        if origin.is_client:
            return
        epoch, total = said
        for link in self.links.to(origin.peer):
            if link.epoch == epoch and link.connection is not None:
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
        if message.kind in (Kind.REPLY, Kind.ITEM) and message.to == "":
            may_have_run(error)
            origin.answer(Envelope(Kind.ERROR, "", message.id, body=msgspec.Raw(_encode(to_wire(error)))))
            on_cancel = self.handlers.get(Kind.CANCEL)
            if message.kind == Kind.ITEM and on_cancel is not None:  # the producer of further items can stop
                on_cancel(origin, Envelope(Kind.CANCEL, "", message.id), _NO_TICKET)
        else:
            self.links.report_dropped(message, error.message)
            self.links.on_refused(origin.peer, message, error)

    # -- sessions

    def _on_session_open(self, session: Session) -> None:
        self._answering.introduce(session)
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
        self.links.close_aside(session)
        if session.is_client:
            self.on_client_session_closed(session)
        elif session.channel is Channel.DATA and session.peer in self._leaving:
            self._end_leaving(session.peer)

    def _forget(self, node: str, reason: str, listen: bool = False) -> None:
        self.links.forget(node)
        if not listen:
            self._sessions.drop_peer(node)
        self.on_caller_gone(node)
        self._end_leaving(node)
        if listen and self._sessions.has(Channel.DATA, node) and not self.links.closed:
            end = self._loop.call_later(_LAST_WORDS_S, self._end_leaving, node)
            self._leaving[node] = (end, reason)  # its last answers may be on their way
        else:
            self.links.on_peer_lost(node, reason)

    def _end_leaving(self, node: str) -> None:
        """End the wait for the last messages of a member that has left, and report it as lost."""
        end, reason = self._leaving.pop(node, (None, ""))
        if end is not None:
            end.cancel()
            self.links.on_peer_lost(node, reason)
