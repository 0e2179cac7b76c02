"""A message of acknowledged delivery, and its copies: one copy for each receiving node or queue group."""

from typing import Any, Final, TypeAlias

from fdn.events.delivery.frames import MessageId
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Kind

__all__ = ("CHANNELS", "Consignment", "Message", "Way", "way_to")

Way: TypeAlias = tuple[str, str]  # node id and channel
CHANNELS: Final = {channel.value: channel for channel in (Channel.EVENTS, Channel.DATA)}
_ENVELOPE_BYTES: Final = 64  # what a message weighs beside its payload, for the bound only


class Message:
    """One message.

    Attributes:
        kind: Of envelope.
        to: Subject, or target.
        meta: What its envelopes have in common.
        body: The payload, encoded.
        deadline_at: When it expires, or 0.0.
        key: Messages of one key stay in order; empty for none.
        identity: For effectively once; else None.
        priority: Higher leaves first.
        copies: How many were made, redelivered ones not counted again.
        open: Copies that are neither acknowledged nor given up.
        unconfirmed: Node ids of those that were given up, as far as they are known, and why.
        waiter: The driver's.
    """

    __slots__ = (
        "body",
        "copies",
        "deadline_at",
        "identity",
        "key",
        "kind",
        "meta",
        "open",
        "priority",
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

    def copy(self) -> "Message":
        """Return a copy for other receivers, to be submitted separately."""
        return Message(
            self.kind,
            self.to,
            self.meta,
            self.body,
            deadline_at=self.deadline_at,
            key=self.key,
            identity=self.identity,
            priority=self.priority,
        )


class Consignment:
    """One copy of a message.

    Attributes:
        message: The message.
        way: Where it goes now.
        group: The queue group, or the target of a cast, one member of which it is for; empty if it is for that node.
        number: In the stream to that node.
        previous: The number before it with the same key, or 0.
        sends: How often it was sent on any way.
        tried: The nodes that it went to before.
        was_queued: Whether an earlier receiver has acknowledged the copy.
        parked_until: Loop time until which the copy waits for a member of its group, or 0.0.
    """

    __slots__ = (
        "due",
        "group",
        "message",
        "number",
        "parked_until",
        "previous",
        "resend_at",
        "sends",
        "sent_at",
        "tried",
        "was_queued",
        "way",
    )

    def __init__(self, message: Message, way: Way, group: str) -> None:
        self.message = message
        self.way = way
        self.group = group
        self.number = 0
        self.previous = 0
        self.sends = 0
        self.tried: list[str] = []
        self.due = True  # to be sent as soon as there is room
        self.sent_at = 0.0
        self.resend_at = 0.0
        self.was_queued = False
        self.parked_until = 0.0


def way_to(node: str, kind: int) -> Way:
    """The way of a CAST or an EVENT to a node."""
    return node, (Channel.DATA if kind == Kind.CAST else Channel.EVENTS).value
