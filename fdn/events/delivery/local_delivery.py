"""Acknowledged delivery from a node to itself: no sequence numbers and no ACK, but deduplication and a receipt.

A *receipt* tracks a queued message until it is handled or given back; `ledger` issues them. A *ticket* is the
flow-control credit that a message from another node holds, so a local message gets a stand-in.
"""

import asyncio
from typing import Any, Final

from fdn.events.delivery.receipt_tracker import ReceiptTracker
from fdn.events.delivery.receiver import DispatchOutcome, Receiver
from fdn.events.delivery.sender import (
    Message,
    MessageCopy,
)
from fdn.events.delivery.wire_format import MessageId
from fdn.events.pubsub import Events
from fdn.events.queue import UnlimitedTicket
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.payloads import prepare_local_delivery
from fdn.runtime.data.data_plane import NoTicket, Origin
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("LocalDelivery",)

_NO_TICKET: Final = NoTicket()


class LocalDelivery:
    """Delivers this node's own messages to its subscriptions and services. `here` is this node as their origin."""

    def __init__(
        self,
        here: Origin,
        receiver: Receiver,
        ledger: ReceiptTracker,
        dispatcher: Dispatcher,
        events: Events,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._here = here
        self._receiver = receiver
        self._ledger = ledger
        self._dispatcher = dispatcher
        self._events = events
        self._loop = loop

    def is_new(self, message: Message, group: str) -> bool:
        """Return whether the message is not a duplicate for `group`, and add it to the dedup window."""
        if (identity := message.identity) is None:
            return True
        return self._receiver.accept_local(MessageId(identity.origin, identity.sequence, group, identity.term))

    def take(self, copy: MessageCopy) -> DispatchOutcome:
        """Queue a copy that lost its receiver, and is rerouted to this node."""
        message = copy.message
        meta = {**message.meta, int(MetaKey.ATTEMPT): copy.sends} if copy.sends else message.meta
        if message.kind == Kind.CAST:
            return self.take_cast(message, copy.group, meta)
        if not self.is_new(message, copy.group):
            return DispatchOutcome.ACCEPTED
        event = Envelope(Kind.EVENT, message.to, 0, 0, {**meta, int(MetaKey.GROUPS): [copy.group]}, message.body)
        prepare_local_delivery(event)
        receipt = self._ledger.issue_local(event, copy.group, message.deadline_at)
        outcome = self._events.take(event, self._here.peer, UnlimitedTicket(), message.deadline_at, receipt)
        if outcome is not DispatchOutcome.ACCEPTED:
            self._ledger.discard(receipt)
        return outcome

    def take_cast(self, message: Message, target: str, meta: dict[int, Any]) -> DispatchOutcome:
        """Put a cast into the mailbox of its service."""
        left_ms = max(1, int((message.deadline_at - self._loop.time()) * 1000)) if message.deadline_at else 0
        # any meta, even an empty one, avoids the dispatcher's fast path
        envelope = Envelope(Kind.CAST, message.to, 0, left_ms, meta, message.body)
        prepare_local_delivery(envelope)
        receipt = self._ledger.issue_local(envelope, target, message.deadline_at)
        outcome = self._dispatcher.accept_acked_cast(self._here, envelope, _NO_TICKET, receipt)
        if outcome is not DispatchOutcome.ACCEPTED:
            self._ledger.discard(receipt)
        return outcome
