"""The envelope: one short MessagePack array for nodes and for clients in any language.

Wire format: `docs/spec/0001-wire.md`, section 4.
"""

import enum
from typing import Any

import msgspec

__all__ = ("NIL", "Envelope", "Kind", "MetaKey")

NIL = msgspec.Raw(b"\xc0")  # an absent body


class Kind(enum.IntEnum):
    """The message type of an envelope. The numbers never change; a receiver ignores and counts unknown ones."""

    HELLO = 1
    WELCOME = 2
    REFUSED = 3
    BYE = 4
    CALL = 5
    REPLY = 6
    ERROR = 7
    ITEM = 8
    END = 9
    CANCEL = 10
    CAST = 11
    SUBSCRIBE = 12
    UNSUBSCRIBE = 13
    EVENT = 14
    ACK = 15
    CREDIT = 16
    CHUNK = 17
    CORE = 18
    RELAY = 19
    SENT = 20
    RUN = 21
    HANDLED = 22


class MetaKey(enum.IntEnum):
    """Keys of an envelope's `meta` map; unknown ones are ignored and counted."""

    TRACE = 1
    PARTITION_KEY = 2
    PRIORITY = 3
    DEDUP_ID = 4
    CODEC = 5
    ATTACHMENTS = 6
    ORIGIN = 7
    DEST = 8
    TTL = 9
    SEQUENCE = 10
    HEADERS = 11
    CAUSAL = 12
    HLC = 13
    ATTEMPT = 14
    SCHEMA = 15
    GROUPS = 16
    MISSED = 17
    WINDOW = 18
    REQUEST_STREAM = 19
    DELIVERY = 20
    PATH = 21
    SHARED = 22
    CLUSTERS = 23
    REPLY_MS = 24
    TRACESTATE = 25
    PARENT_SPAN = 26
    RETRIES = 27
    MATCH = 28
    EXPIRES_MS = 29
    LATEST = 30
    STAMP = 31
    SERVED = 32
    CLOCK = 33
    REFUSED_BY = 34
    REASON = 35
    INSTANCE = 36
    PINNED = 37
    NUMBER = 40
    SUBSCRIBERS = 41
    TERM = 42
    NEXT = 44
    EXPORTED = 47
    POLICY = 48
    CALLER = 49
    RETURNABLE = 50
    EVENT_ID = 51
    HEADS = 52
    WAITS = 53


class Envelope(msgspec.Struct, array_like=True, gc=False):
    """One message: `[kind, to, id, deadline_ms, meta, body]`; trailing fields may be absent, extra ones are ignored.

    `body` is any MessagePack value. A decoded envelope holds it as `msgspec.Raw`, still encoded, a view into the
    received frame; an outgoing one holds `bytes` (sent as a MessagePack bin), `None`, or a `Raw`.

    Attributes:
        kind: A `Kind`, or a number that this version does not know.
        to: The address: `service.method`, `service@instance`, a subject, a stream id, or `fdn.*`.
        id: Call or message id chosen by the sender, unsigned 64 bits; 0 when no reply is awaited.
        deadline_ms: Milliseconds left when the batch was encoded; 0 means the receiver's default.
        meta: `None`, or a map with `MetaKey` keys.
        body: The payload.
    """

    kind: int
    to: str = ""
    id: int = 0
    deadline_ms: int = 0
    meta: dict[int, Any] | None = None
    body: Any = None
