"""Submits the casts and events that clients send with acknowledged delivery, and reports their delivery.

A client keeps each such message until this node reports it as *delivered*: no copy then depends on this node any more.
See `fdn.client.kept_messages`. The node finds those messages by a periodic scan, so the path of a message has no hooks.
Wire format: spec 0001, section 4.8.
"""

import asyncio
import collections
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import blake3
import msgspec

from fdn.errors import DeadlineExceeded, Error, to_wire
from fdn.events.delivery.guarantees import ClientMessage, DeliveryGuarantees
from fdn.events.delivery.wire_format import ClientTerm, MessageId, identity_with, read_message_id, read_term, valid_term
from fdn.messages.observers import observed
from fdn.messages.payloads import encode
from fdn.messages.published import Published
from fdn.runtime.data.data_plane import Ticket
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel, cancel_all
from fdn.scopes.context import Scope, forwarded_scope, scope_var
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.events.delivery.acked_delivery import AckedDelivery
    from fdn.events.pubsub import Events

__all__ = ("AckedMessages", "acknowledgement", "is_repeated")

_DELIVERED: Final = "fdn.delivered"
_CONFIRM: Final = [1]  # in a client's `MetaKey.DELIVERY`
_SCOPED: Final = frozenset((MetaKey.TRACE, MetaKey.HEADERS, MetaKey.EXPIRES_MS))  # the meta that a scope carries
_EMPTY_SCOPE: Final = Scope()
_SCAN_S: Final = 0.01
_SCAN_S_PER_COPY: Final = 20e-6  # so the scans of a long backlog take a small share of the processor
_IDLE_SCAN_S_MAX: Final = 0.25  # the interval doubles up to this while no message is delivered
_RETURN_S: Final = 60.0  # a report waits this long for a client that has lost its connection
_UNREPORTED_MAX: Final = 65_536
_SERIES_MAX: Final = 65_536


class _Series:
    """The unreported messages of one client on one channel, in one term."""

    def __init__(self, session: Session, term: int | None) -> None:
        self.session = session
        self.term = term
        self.open: dict[int, bool] = {}  # by number, whether the message has a key
        self.delivered: dict[int, None] = {}
        self.busy = 0  # the open messages that wait for more than an absent receiver
        self.abandoned = 0
        self.active_at = 0.0


class AckedMessages:
    """The acknowledged messages of one node's clients. It runs on the data plane's loop."""

    def __init__(
        self, delivery: "Callable[[], AckedDelivery]", events: "Events", node: str, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._delivery = delivery
        self._node = node
        self._loop = loop
        publish = events.recorder.timed("event.out", lambda *event: delivery().publish(*event))
        cast = events.recorder.timed("cast.out", lambda *cast: delivery().cast(*cast))
        self._publish = observed(events.observer, "event.out", publish)
        self._cast = observed(events.observer, "cast.out", cast)
        self._series: dict[tuple[str, int], _Series] = {}  # by the client's id and its series
        self._submitting: dict[Session, int] = {}
        self._flushes: dict[Session, collections.deque[int]] = {}  # the ids of the pings that await the ACKs
        self._tasks = TaskSet("fdn-acked-messages")
        self._timer: asyncio.TimerHandle | None = None
        self._interval_s = _SCAN_S
        self._is_closed = False

    async def submit(
        self,
        session: Session,
        envelope: Envelope,
        options: SendOptions,
        ticket: Ticket,
        arrived_at: float,
        ordered_key: str | bytes = "",
    ) -> None:
        """Submit a client's CAST or EVENT, and answer with an ACK or an ERROR. A confirmation waits in a task.

        Args:
            ordered_key: The value of `ClientTerm.key`.
        """
        meta = envelope.meta or {}
        identity = _identity_of(session, envelope, options, ordered_key)
        term = identity and identity.term
        if term is not None and self._has_taken(session, term):
            session.reply(Envelope(Kind.ACK, "", envelope.id))
            return
        message = ClientMessage(identity, is_repeated(meta))
        guarantees = DeliveryGuarantees(
            key=options.key or "",
            confirm=meta.get(MetaKey.DELIVERY) == _CONFIRM,
            priority=options.priority,
            id=options.id,
            crossing=options.crossing(),
        )
        self._submitting[session] = self._submitting.get(session, 0) + 1
        try:
            scope_var.set(self._scope_of(session, envelope, arrived_at))
            send = self._cast if envelope.kind == Kind.CAST else self._publish
            result = await send(envelope.to, envelope.body, guarantees, message)
        except Error as error:
            self._fail(session, envelope.id, error)
            return
        finally:
            if others := self._submitting.pop(session) - 1:
                self._submitting[session] = others
        if term is not None:
            self._track(session, term, has_key=bool(options.key))
        if message.confirm is None:
            session.reply(acknowledgement(envelope.id, result))
        else:
            ticket.held += 1  # the client's credit bounds these tasks
            confirming = self._tasks.spawn(self._confirm(session, envelope.id, result, message.confirm))
            confirming.add_done_callback(lambda _: ticket.release())

    def reply_when_acknowledged(self, session: Session, call_id: int) -> None:
        """Reply to a client's ping when no receiver owes an ACK for its messages. The report precedes the reply."""
        self._flushes.setdefault(session, collections.deque(maxlen=1024)).append(call_id)
        self._scan_soon()

    def unfinished(self, session: Session) -> int:
        """Return the number of a leaving client's messages that this node should finish. All others are reported."""
        busy = sum(it.busy for it in self._series.values() if it.session is session)
        return self._submitting.get(session, 0) + busy

    async def close(self) -> None:
        """Stop reporting. The clients repeat what this node gives up at its stop."""
        if self._series:
            self._scan()
        self._is_closed = True
        cancel(self._timer)
        await cancel_all(*self._tasks)

    def _scope_of(self, session: Session, envelope: Envelope, arrived_at: float) -> Scope:
        """Return a message's scope, with its expiry. The client's own wait does not limit its delivery."""
        meta = envelope.meta or {}
        left_ms = envelope.deadline_ms
        if not left_ms and _SCOPED.isdisjoint(meta):
            return _EMPTY_SCOPE
        if MetaKey.TERM in meta and type(meta.get(MetaKey.EXPIRES_MS)) is int and meta[MetaKey.EXPIRES_MS] > 0:
            if not session.client_transit.shorten_expiry(meta, arrived_at):
                raise DeadlineExceeded(
                    f"the deadline had passed before {envelope.to} was sent", hint="nothing was sent"
                )
            left_ms = meta[MetaKey.EXPIRES_MS]
        expires_at = arrived_at + left_ms / 1000 if left_ms else 0.0
        return msgspec.structs.replace(forwarded_scope(meta, expires_at), expires_at=expires_at)

    async def _confirm(
        self, session: Session, number: int, result: int | None, wait: Callable[[], Awaitable[None]]
    ) -> None:
        try:
            await wait()
        except Error as error:
            self._fail(session, number, error)
        else:
            session.reply(acknowledgement(number, result))

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))

    def _has_taken(self, session: Session, term: ClientTerm) -> bool:
        """Return whether a client that has reconnected repeats a message that this node has already."""
        series = self._series.get((term.client, term.series))
        if series is None or series.term != term.term or term.floor is not None:
            return False
        series.session = session
        return term.number in series.open or term.number in series.delivered

    def _track(self, session: Session, term: ClientTerm, *, has_key: bool) -> None:
        key = term.client, term.series
        series = self._series.get(key)
        if series is None or series.term != term.term:
            series = self._series[key] = _Series(session, term.term)
            self._delivery().on_abandoned(self._on_abandoned)
            if len(self._series) > _SERIES_MAX:
                del self._series[next(iter(self._series))]
        series.session = session
        series.open[term.number] = has_key
        series.busy += 1
        series.active_at = self._loop.time()
        self._scan_soon()

    def _on_abandoned(self, identity: MessageId) -> None:
        if (term := identity.term) is not None and (series := self._series.get((term.client, term.series))):
            series.abandoned += 1

    def _scan_soon(self) -> None:
        if self._timer is None and not self._is_closed:
            self._interval_s = _SCAN_S
            self._timer = self._loop.call_later(_SCAN_S, self._on_timer)

    def _on_timer(self) -> None:
        scanned, delivered = self._scan()
        self._reply_to_flushes()
        self._interval_s = _SCAN_S if delivered else min(2 * self._interval_s, _IDLE_SCAN_S_MAX)
        delay_s = max(self._interval_s, scanned * _SCAN_S_PER_COPY)
        self._timer = self._loop.call_later(delay_s, self._on_timer) if self._series or self._flushes else None

    def _scan(self) -> tuple[int, int]:
        """Report the delivered messages. Return the numbers of the scanned copies, and of those messages."""
        if self._is_closed or not self._series:
            return 0, 0
        copies, now, count = self._delivery().copies(), self._loop.time(), 0
        awaited = _numbers(it.message.identity for it in copies.awaited)
        kept = _numbers(it.message.identity for it in copies.kept)
        metas = (it.envelope.meta for it in copies.queued)
        queued = _term_numbers(read_term(meta) for meta in metas if meta and MetaKey.SUBSCRIBERS not in meta)
        unconfirmed = _numbers(it.identity for it in copies.unconfirmed)
        for key, series in list(self._series.items()):
            # A draining node finishes its own handlers' messages. Only the next messages of a key wait for that.
            is_leaving = series.session.is_leaving
            series.busy = 0
            for number, has_key in list(series.open.items()):
                if number in awaited[key] or (number in queued[key] and (has_key or not is_leaving)):
                    series.busy += 1
                elif number not in kept[key] and (is_leaving or number not in unconfirmed[key]):
                    del series.open[number]
                    series.delivered[number] = None
                    series.active_at = now
                    count += 1
            self._report(key[1], series)
            series.busy += len(series.delivered)
            is_unreachable = now > series.active_at + _RETURN_S or len(series.delivered) > _UNREPORTED_MAX
            if not series.open and (is_unreachable or not (series.delivered or series.abandoned)):
                del self._series[key]
        return copies.scanned + len(copies.kept) + len(copies.unconfirmed), count

    def _report(self, number: int, series: _Series) -> None:
        if series.delivered or series.abandoned:
            body = encode((number, list(series.delivered), series.abandoned))
            if series.session.listener.send(series.session.source, Envelope(Kind.CORE, _DELIVERED, body=body)):
                series.delivered.clear()
                series.abandoned = 0

    def _reply_to_flushes(self) -> None:
        if not self._flushes:
            return
        awaited = _numbers(it.message.identity for it in self._delivery().copies().awaited)
        waiting = {it.session for key, it in self._series.items() if awaited[key]}
        for session in [it for it in self._flushes if it not in waiting]:
            for call_id in self._flushes.pop(session):
                session.reply(Envelope(Kind.REPLY, "", call_id))


def acknowledgement(number: int, result: int | None) -> Envelope:
    """Return the ACK for a client's message. For a `Published` result, the body is (receivers, is duplicate)."""
    body = encode((int(result), result.duplicate)) if isinstance(result, Published) else None
    return Envelope(Kind.ACK, "", number, 0, None, body)


def is_repeated(meta: dict[int, Any] | None) -> bool:
    """Return whether a client repeats a message that a node has acknowledged, and so has stored already."""
    match meta and meta.get(MetaKey.TERM):
        case [_, _, _, None]:
            return True
    return False


def _identity_of(
    session: Session, message: Envelope, options: SendOptions, ordered_key: str | bytes
) -> MessageId | None:
    """Return the identity of a client's message. A client cannot claim that of another origin.

    An event from another cluster has one identity at all gateways. It covers the subject, which the client may publish.
    """
    meta = message.meta or {}
    claimed = read_message_id(meta)
    if options.event_id:
        digest = blake3.blake3(f"{message.to} {options.event_id}".encode()).digest(length=8)
        claimed = MessageId(f"{options.clusters[0][:64]}/", int.from_bytes(digest) >> 1 or 1)
    elif claimed is not None:
        claimed = MessageId(claimed.origin, claimed.sequence) if claimed.origin == session.peer else None
    given = meta.get(MetaKey.TERM)
    term = valid_term([session.peer, *given, ordered_key]) if isinstance(given, list) else None
    return claimed if term is None else identity_with(term, claimed)


def _numbers(identities: Iterable[MessageId | None]) -> dict[tuple[str, int], set[int]]:
    """Return the numbers of the clients' messages, by client and series."""
    return _term_numbers(it and it.term for it in identities)


def _term_numbers(terms: Iterable[ClientTerm | None]) -> dict[tuple[str, int], set[int]]:
    numbers: collections.defaultdict[tuple[str, int], set[int]] = collections.defaultdict(set)
    for term in filter(None, terms):
        numbers[term.client, term.series].add(term.number)
    return numbers
