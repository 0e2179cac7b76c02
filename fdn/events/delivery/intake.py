"""The receiving driver of acknowledged delivery: it passes messages to subscriptions and services, and sends ACKs.

The pure `Receiver` decides the order and drops duplicates. Replies are batched: for each stream, one ACK and one
HANDLED report cover all messages of one event loop iteration.

A *stream* is the sequence numbering from one sender to this node. An ACK means that a message is queued, and a HANDLED
that its handler has finished it or given it back. A `Ticket` is the flow-control credit of a received batch. The credit
returns to the sender once every holder has called `release`.
"""

import asyncio
import collections
from collections.abc import Callable, Iterable

from fdn.errors import Error
from fdn.events.delivery.causal import CausalPast
from fdn.events.delivery.receipt_tracker import ReceiptTracker
from fdn.events.delivery.receiver import Arrival, DispatchOutcome, Receiver
from fdn.events.delivery.wire_format import pack_ack, read_causal, read_identity, read_tag
from fdn.events.pubsub import Events
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.drop_log import EXPIRED
from fdn.messages.payloads import encode
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.settings import DeliverySettings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("DeliveryIntake",)


class _Incoming:
    """A received message with its context, as the opaque `item` that `Receiver` keeps for this driver."""

    __slots__ = ("deadline_at", "envelope", "holds_credit", "is_dispatched", "label", "origin", "stream", "ticket")

    def __init__(
        self, origin: Origin, envelope: Envelope, ticket: Ticket, deadline_at: float, label: str, stream: int
    ) -> None:
        self.stream = stream
        self.origin = origin
        self.envelope = envelope
        self.ticket = ticket
        # The loop time at which the message expires, or 0.0 for never.
        self.deadline_at = deadline_at
        # The causal label, or empty.
        self.label = label
        self.is_dispatched = False
        self.holds_credit = False  # whether the message is held back, and so keeps the credit of its batch


class DeliveryIntake:
    """Receives the acknowledged messages of one node, and acknowledges each once it is queued.

    Args:
        past: Records the dependencies of each message that is delivered under a causal label.
        on_held: Called when a message is held back for its predecessors, so that the caller can schedule `on_time`.
        on_orphans: Called with messages that were given back and that no other node keeps.

    Attributes:
        receipts: Tracks the queued messages until they are handled.
        check_permission: Returns the error that denies a peer's message, or None to allow it. If unset, all messages
            are allowed.
        expired: The number of messages whose deadline had passed.
        malformed: The number of messages without a valid delivery header.
    """

    def __init__(
        self,
        receiver: Receiver,
        past: CausalPast,
        dispatcher: Dispatcher,
        events: Events,
        loop: asyncio.AbstractEventLoop,
        on_held: Callable[[], None],
        on_orphans: Callable[[list[Receipt]], None],
        settings: DeliverySettings,
    ) -> None:
        self.receipts = ReceiptTracker(
            settings.streams_max, settings.window_max, self._schedule_acks, self._on_returned
        )
        self._on_orphans = on_orphans
        self._receiver = receiver
        self._past = past
        self._dispatcher = dispatcher
        self._events = events
        self._loop = loop
        self._on_held = on_held
        self._acks_due: dict[tuple[str, int], Origin] = {}  # the peers and streams that are owed an ACK
        self._is_ack_scheduled = self._closed = False
        self.check_permission: Callable[[Origin, Envelope], Error | None] | None = None
        self.expired = self.malformed = 0
        # The messages that wait for the handlers of a restarted node, by sender, stream and number. They hold no
        # credit, and are kept only for their order: retransmissions would bring them shuffled.
        self._early: dict[tuple[str, int, int], _Incoming] = {}
        self._early_bytes = 0
        self._settings = settings
        events.predecessor.on_change = self._offer_early

    def on_message(self, origin: Origin, envelope: Envelope, ticket: Ticket, deadline_at: float = 0.0) -> None:
        """Handle a CAST or EVENT that needs an ACK. Only a message that has waited here has a `deadline_at`."""
        if self._closed:
            return  # no handler would run; the sender learns from membership that this node has left
        meta = envelope.meta or {}
        tag = read_tag(meta)
        if tag is None:
            self.malformed += 1
            return
        label, past = read_causal(meta) or ("", ())
        if envelope.deadline_ms and not deadline_at:
            deadline_at = self._loop.time() + envelope.deadline_ms / 1000
        item = _Incoming(origin, envelope, ticket, deadline_at, label, tag.stream)
        peer = origin.peer
        self._acks_due[peer, tag.stream] = origin
        identity = read_identity(meta)
        # Only a partition key makes an event wait for its predecessors, so behind a hole a subject proves no order.
        is_in_order = MetaKey.PARTITION_KEY in meta or self._receiver.is_next(peer, tag, envelope.id)
        if not is_in_order and identity is not None and identity.term is not None and not identity.term.is_repeated:
            identity = identity._replace(term=identity.term._replace(key=""))
        ready = self._receiver.on_message(peer, tag, envelope.id, item, self._loop.time(), identity, past)
        self._deliver(ready)
        if not item.is_dispatched and self._receiver.held_item(peer, tag.stream, envelope.id) is item:
            item.holds_credit = True  # a held message counts against its sender's credit
            ticket.held += 1
            # The body is a view into the received frame; a copy lets that frame be freed.
            envelope.body = envelope.body.copy()
            self._on_held()

    def on_time(self, now: float) -> None:
        """Deliver the messages whose wait for causal predecessors has timed out."""
        self._deliver(self._receiver.on_time(now))

    def on_gone(self, node: str) -> None:
        """Stop waiting for the messages of a node that is gone."""
        self._deliver(self._receiver.on_gone(node))

    def send_acks(self) -> None:
        """Send the ACKs that are due, and then the HANDLED messages."""
        if self._closed:
            return
        self._is_ack_scheduled = False
        acks_due, self._acks_due = self._acks_due, {}
        for peer, ack in self._receiver.take_acks():
            origin = acks_due.get((peer, ack.stream))
            if origin is not None:  # otherwise the message is acknowledged when it is retransmitted
                stream, body = pack_ack(ack)
                origin.reply(Envelope(Kind.ACK, "", stream, 0, None, encode(body)))
        if orphans := self.receipts.report():
            self._on_orphans(orphans)

    def close(self) -> None:
        """Send the pending ACK and HANDLED messages, and accept no further messages."""
        self.send_acks()
        self._closed = True

    def _deliver(self, ready: Iterable[Arrival]) -> None:
        """Deliver the ready messages and those that they unblock, then release the messages that `Receiver` dropped."""
        queue = collections.deque(ready)
        while queue:
            arrival = queue.popleft()
            item: _Incoming = arrival.item
            outcome = self._dispatch(item)
            if outcome is DispatchOutcome.ACCEPTED and item.label:
                self._past.on_delivered(item.label, arrival.past)
            if item.holds_credit:
                item.ticket.release()
                self._acks_due[arrival.peer, arrival.stream] = item.origin
            queue.extend(self._receiver.on_outcome(arrival, outcome, self._loop.time()))
        for dropped in self._receiver.take_dropped():
            if dropped.holds_credit:
                dropped.ticket.release()
            if self._receiver.is_settled(dropped.origin.peer, dropped.stream, dropped.envelope.id):
                self._issue_receipt(dropped).handled()  # a duplicate
        if self._acks_due:
            self._schedule_acks()

    def _dispatch(self, item: _Incoming) -> DispatchOutcome:
        """Queue one message at its subscriptions or service, unless it has expired or is denied."""
        item.is_dispatched = True
        receipt = self._issue_receipt(item)
        if item.deadline_at and self._loop.time() >= item.deadline_at:
            self.expired += 1
            kind = "cast" if item.envelope.kind == Kind.CAST else "event"
            self._events.recorder.drops.report(kind, item.envelope.to, EXPIRED)
            receipt.handled()
            # An expired message is acknowledged, so that its sender neither retransmits nor reroutes it.
            return DispatchOutcome.ACCEPTED
        if self.check_permission is not None and self.check_permission(item.origin, item.envelope) is not None:
            outcome = DispatchOutcome.REFUSED
        elif self._events.predecessor.expects_handlers:
            outcome = self._offer_during_restart(item, receipt)
        else:
            outcome = self._offer(item, receipt)
        if outcome is not DispatchOutcome.ACCEPTED:
            self.receipts.discard(receipt)
        return outcome

    def _offer(self, item: _Incoming, receipt: Receipt) -> DispatchOutcome:
        if item.envelope.kind == Kind.CAST:
            return self._dispatcher.accept_acked_cast(item.origin, item.envelope, item.ticket, receipt)
        return self._events.take(item.envelope, item.origin.peer, item.ticket, item.deadline_at, receipt)

    def _offer_during_restart(self, item: _Incoming, receipt: Receipt) -> DispatchOutcome:
        """Offer a message, but leave it unacknowledged if only a later handler of this node can take it."""
        predecessor, envelope = self._events.predecessor, item.envelope
        position = item.origin.peer, item.stream, envelope.id
        can_move = self.receipts.has_other_member(envelope.kind, envelope.to, _group_of(envelope))
        if not predecessor.is_joining and (can_move or position not in self._early):
            outcome = self._offer(item, receipt)
            if can_move or outcome is not DispatchOutcome.REFUSED:
                return outcome
        has_space = len(self._early) < self._settings.held_max and self._early_bytes < self._settings.buffer_bytes_max
        if has_space and position not in self._early:
            envelope.body = envelope.body.copy()
            self._early[position] = item
            self._early_bytes += len(envelope.body)
        return DispatchOutcome.FULL

    def _offer_early(self) -> None:
        """Offer the messages that have waited for a handler, in the order of their streams."""
        early, self._early, self._early_bytes = self._early, {}, 0
        for _, item in sorted(early.items()):
            self.on_message(item.origin, item.envelope, NoTicket(), item.deadline_at)

    def _issue_receipt(self, item: _Incoming) -> Receipt:
        session, envelope = item.origin, item.envelope
        assert isinstance(session, Session)
        return self.receipts.issue(session, item.stream, envelope, _group_of(envelope), item.deadline_at)

    def _on_returned(self, receipt: Receipt) -> None:
        """Remove a returned message from the dedup window, so that its redelivery is accepted."""
        identity = read_identity(receipt.envelope.meta or {})
        if identity is not None:
            self._receiver.forget_identity(identity)

    def _schedule_acks(self) -> None:
        if not self._is_ack_scheduled and not self._closed:
            self._is_ack_scheduled = True
            self._loop.call_soon(self.send_acks)


def _group_of(envelope: Envelope) -> str:
    """Return the group whose members could take a message over. It is empty for plain subscribers."""
    match (envelope.meta or {}).get(MetaKey.GROUPS):
        case [str(group)]:
            return group
        case _:
            return envelope.to if envelope.kind == Kind.CAST else ""
