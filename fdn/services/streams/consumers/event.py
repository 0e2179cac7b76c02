"""A stored event as users receive it, and the keys by which it is ordered and found."""

import functools
import hashlib
from collections.abc import Set
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from fdn.errors import BadRequest
from fdn.events.subscriptions import Event
from fdn.messages.payloads import PLAIN, decode, decoder_for
from fdn.receiving.delivery import UNHELD, Delivery
from fdn.scopes.context import unpack_headers, unpack_trace, unpack_tracestate
from fdn.services.log.records import StoredEvent
from fdn.transports.wire.envelope import MetaKey
from fdn.values.type_notes import may_have_notes, never_note, without_notes

__all__ = (
    "DurableEvent",
    "decode_event",
    "has_field",
    "mentions",
    "order_key",
    "payload_decoder",
    "traced_meta",
    "unpack_events",
)

T = TypeVar("T")
_TRACE, _KEY = int(MetaKey.TRACE), int(MetaKey.PARTITION_KEY)
unpack_events: Final = msgspec.msgpack.Decoder(list[StoredEvent]).decode


class DurableEvent(Event[T], frozen=True):
    """An event from a durable stream. It also has every attribute of `fdn.Event`.

    Attributes:
        stream: The name of the stream.
        sequence: The event's number in its stream, from 1. Use it to recognise a redelivery.
        at: The time at which the stream's leader stored the event, in seconds since 1970.
        id: The publisher's `id=`, or empty.
        key: The publisher's `key=`, or None.
    """

    _deliveries: ClassVar[tuple[Delivery, ...]] = UNHELD
    stream: str = ""
    sequence: int = 0
    at: float = 0.0
    id: str = ""
    key: str | bytes | None = None


def payload_decoder(payload: Any) -> "msgspec.msgpack.Decoder[Any]":
    """Return the decoder for the `payload=` of a reader of stored events, which may be older than type notes."""
    return PLAIN if payload is None else decoder_for(payload, checks=True, selects=True, may_note=never_note)


def decode_event(
    stream: str, event: StoredEvent, decoder: "msgspec.msgpack.Decoder[Any]" = PLAIN, attempt: int = 1
) -> DurableEvent[Any]:
    """Decode a stored event.

    Raises:
        BadRequest: The payload does not match the decoder's type.
    """
    more: dict[str, Any] = {}
    if meta := event.meta:
        trace_id, parent_id = unpack_trace(meta.get(_TRACE))
        more = {"key": meta.get(_KEY), "headers": unpack_headers(meta.get(MetaKey.HEADERS)) or {}}
        if trace_id:
            more |= {"trace_id": trace_id.hex(), "parent_id": parent_id.hex(), "trace_flags": meta[_TRACE][2] & 0xFF}
            more["tracestate"] = unpack_tracestate(meta.get(MetaKey.TRACESTATE))
    return DurableEvent(
        event.subject,
        decode(event.body, decoder),
        event.origin,
        redelivered=attempt > 1,
        attempt=attempt,
        stream=stream,
        sequence=event.sequence,
        at=event.time,
        id=event.id,
        **more,
    )


def traced_meta(event: StoredEvent) -> dict[int, Any]:
    """Return the event's meta with a trace. An untraced event gets a derived id, which all its handlers share."""
    meta = event.meta or {}
    if _TRACE in meta and unpack_trace(meta[_TRACE])[0]:
        return meta
    digest = hashlib.blake2b(f"{event.subject} {event.sequence} {event.time}".encode(), digest_size=24).digest()
    return {**meta, _TRACE: (digest[:16], digest[16:], 0)}


def order_key(event: StoredEvent, ordered_by: str) -> bytes:
    """Return a digest of the payload field `ordered_by`, or else of `key=`. Events without the field share a key."""
    key = event.meta.get(_KEY) if event.meta else None
    if ordered_by:
        payload = _payload(event)
        key = payload.get(_stored_name(payload, ordered_by), key) if isinstance(payload, dict) else key
    elif key is None:
        return b""
    return hashlib.blake2b(key if type(key) is bytes else str(key).encode(), digest_size=8).digest()


def has_field(event: StoredEvent, name: str) -> bool:
    """Whether the payload is a map with this field."""
    return isinstance(payload := _payload(event), dict) and _stored_name(payload, name) in payload


def _stored_name(payload: dict[Any, Any], name: str) -> str:
    """Return `name`, or its form under the `rename=` of a `msgspec.Struct` if the payload has only that form."""
    return name if name in payload else next((it for it in _renamed(name) if it in payload), name)


@functools.lru_cache(256)
def _renamed(name: str) -> tuple[str, ...]:
    """Return a field's name in camel case, Pascal case and kebab case."""
    first, *others = name.split("_")
    tail = "".join(it.title() for it in others)
    return first + tail, first.title() + tail, name.replace("_", "-")


def mentions(event: StoredEvent, words: Set[str]) -> bool:
    """Return whether a word equals the event's id, key, trace id, a subject token, or a header or payload value."""
    meta = traced_meta(event)
    values = [_payload(event), meta.get(MetaKey.HEADERS), meta.get(_KEY), event.id, meta[_TRACE][0].hex()]
    values += event.subject.split(".")
    while values:
        value = values.pop()
        if type(value) is dict:
            values += value.values()
        elif type(value) is list:
            values += value
        elif type(value) is bytes:
            values.append(value.decode(errors="replace"))
        elif type(value) in (str, int) and str(value) in words:
            return True
    return False


def _payload(event: StoredEvent) -> Any:
    """Return the payload without its type notes, so that a key has one digest with and without them."""
    try:
        return decode(msgspec.Raw(without_notes(event.body)) if may_have_notes(event.body) else event.body)
    except BadRequest:
        return None
