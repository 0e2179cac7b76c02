"""The sender's records of acknowledged delivery: a message, and one copy for each receiving node or queue group."""

from collections.abc import Collection
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Raw

from fdn.events.delivery.wire_format import MessageId
from fdn.messages.delivery_receipt import Receipt
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("CHANNELS", "Destination", "Message", "MessageCopy", "OpenCopies", "destination_of")

Destination: TypeAlias = tuple[str, str]  # a receiver's node id, and the name of the channel to it
CHANNELS: Final = {channel.value: channel for channel in (Channel.EVENTS, Channel.DATA)}
_ENVELOPE_BYTES: Final = 64  # estimated overhead of a message beside its payload; used only for the buffer limits


class Message:
    """An outgoing event or cast, with the state that all its copies share.

    Attributes:
        kind: The envelope kind: EVENT or CAST.
        to: The subject of an event, or the target of a cast.
        meta: The meta that the envelopes of all copies share.
        body: The encoded payload.
        size: The bytes that each copy counts towards the buffer limits.
        deadline_at: The loop time at which the message expires, or 0.0.
        key: The ordering key: messages with one key stay in order. Empty for none.
        identity: The id for deduplication under effectively-once delivery, or None.
        priority: Messages with a higher priority are sent first.
        copies: The number of copies submitted. A redelivery does not add to it.
        open: The number of copies that are neither acknowledged nor given up.
        unconfirmed: For each copy that was given up, the receiver's node id (empty if unknown) and the reason.
        serial: Identifies an event that follows clients, or 0: see `fdn.events.delivery.client_copies`.
        followed_at: The nodes whose copy without a queue group is only for such clients.
        waiter: The future on which a sender with `confirm` waits, or None. The pure cores do not use it.
    """

    __slots__ = (
        "body",
        "copies",
        "deadline_at",
        "followed_at",
        "identity",
        "key",
        "kind",
        "meta",
        "open",
        "priority",
        "serial",
        "size",
        "to",
        "unconfirmed",
        "waiter",
    )

    def __init__(
        self,
        kind: int,
        to: str,
        meta: dict[int, Any],
        body: Any,
        *,
        deadline_at: float = 0.0,
        key: str | bytes = "",
        identity: MessageId | None = None,
        priority: int = 0,
    ) -> None:
        self.kind = kind
        self.to = to
        self.meta = meta
        self.body = body
        self.size = _ENVELOPE_BYTES + (0 if body is None else len(body))
        self.deadline_at = deadline_at
        self.key = key
        self.identity = identity
        self.priority = priority
        self.copies = self.open = 0
        self.unconfirmed: list[tuple[str, str]] = []
        self.waiter: Any = None
        self.serial = 0
        self.followed_at: Collection[str] = ()

    @property
    def client(self) -> str:
        """The id of the client that has sent the message and keeps it, or empty."""
        return self.identity.term.client if self.identity and self.identity.term else ""

    def copy(self) -> "Message":
        """Return a new message with the same content and no copies, to be submitted separately."""
        message = Message(
            self.kind,
            self.to,
            self.meta,
            self.body,
            deadline_at=self.deadline_at,
            key=self.key,
            identity=self.identity,
            priority=self.priority,
        )
        message.serial = self.serial
        message.followed_at = self.followed_at
        return message

    def as_event(self) -> Envelope:
        """Return the envelope for this node's own subscriptions."""
        return Envelope(Kind.EVENT, self.to, 0, 0, self.meta or None, self.body)

    def for_redelivery(self) -> "Message":
        """Return a `copy` that no fence drops. Its client may have forgotten it, because a receiver had it."""
        message = self.copy()
        if self.identity is not None and self.identity.term is not None:
            term = self.identity.term._replace(term=None, floor=None)
            message.identity = self.identity._replace(term=term)
            message.meta = {**self.meta, int(MetaKey.TERM): term}
        return message


class MessageCopy:
    """One copy of a message, addressed to one node, with its retransmission state.

    Attributes:
        message: The message.
        destination: The node and channel to which the copy is currently addressed.
        group: The queue group or the cast target, any member of which may take the copy. Empty if only this node may.
        number: The copy's sequence number in the stream to its node.
        previous: The sequence number of the preceding copy with the same key, or 0.
        following: The sequence number of the next copy with the same key, or 0.
        sends: How often the copy has been sent, to any node.
        tried: The ids of the nodes to which the copy was addressed before.
        was_queued: Whether an earlier receiver has acknowledged the copy.
        parked_until: Loop time until which the copy waits for a member of its group, or 0.0.
        kept_until: Loop time until which the copy is kept for an absent member, or 0.0 for a copy in the buffer.
    """

    __slots__ = (
        "destination",
        "due",
        "following",
        "group",
        "kept_until",
        "message",
        "number",
        "parked_until",
        "previous",
        "resend_at",
        "sends",
        "sent_at",
        "tried",
        "was_queued",
    )

    def __init__(self, message: Message, destination: Destination, group: str) -> None:
        self.message = message
        self.destination = destination
        self.group = group
        self.number = 0
        self.previous = self.following = 0
        self.sends = 0
        self.tried: list[str] = []
        self.due = True  # whether the copy is to be sent as soon as its link has capacity
        self.sent_at = 0.0
        self.resend_at = 0.0
        self.was_queued = False
        self.parked_until = self.kept_until = 0.0

    @property
    def follows_clients(self) -> bool:
        """Whether the copy is only for clients, which get the event at their next node if this copy is given up."""
        return not self.group and self.destination[0] in self.message.followed_at

    def detach(self) -> None:
        """Give the copy a message of its own, so that a caller with `confirm` does not wait for the copy."""
        shared = self.message
        shared.open -= 1
        if type(shared.body) is Raw:
            shared.body = shared.body.copy()  # a client's body is a view, which keeps its whole frame alive
        self.message = shared.copy()
        self.message.copies = self.message.open = 1


class OpenCopies(NamedTuple):
    """The copies whose delivery depends on one node.

    Attributes:
        awaited: Those whose ACK a flush awaits.
        kept: Those for absent members, and for groups without a member.
        queued: The receipts of the unhandled messages on this node that no other node keeps.
        unconfirmed: The events that the subscribing clients of this node have not confirmed.
        scanned: The number of copies and receipts that were read to find them.
    """

    awaited: list[MessageCopy]
    kept: list[MessageCopy]
    queued: list[Receipt]
    unconfirmed: list[Message]
    scanned: int


def destination_of(node: str, kind: int) -> Destination:
    """Return the destination of a message to `node`: casts use the data channel, and events the events channel."""
    return node, (Channel.DATA if kind == Kind.CAST else Channel.EVENTS).value
