"""The bridge's conversions: ZeroMQ frames to payloads, topics to subjects, errors to replies, and back. No I/O.

Each conversion of raw frames has an inverse, so a message between two bridges arrives byte for byte.
"""

import dataclasses
import functools
import re
import urllib.parse
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import msgpack
import msgspec

from fdn.errors import BadRequest, Error, from_wire
from fdn.messages.json_forms.non_finite import encode_json
from fdn.values.arrays import listed
from fdn.values.wildcards import has_mqtt_wildcard

__all__ = (
    "BODIES",
    "MESSAGE_BYTES_MAX",
    "ONE_FRAME",
    "WHOLE",
    "BodyFormat",
    "MessageParts",
    "Oversized",
    "frames_of",
    "has_wildcard",
    "pattern_of",
    "split_head",
    "subject_of",
    "topic_of",
    "truncated_subject",
    "within_size_limit",
)

MessageParts: TypeAlias = list[bytes]

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024  # above a client's limit, so that a request near that limit gets a reply
# Headers that record a message's framing. Their value is the subject, so that they do not apply to a handler's own
# events, which inherit headers.
ONE_FRAME: Final = "zmq-word"  # the topic and the body were a single frame
WHOLE: Final = "fdn-zmq-whole"  # the payload is the whole message
_ERROR: Final = "fdn.error"
_ERROR_PREFIX: Final = b"fdn.error "
_BINARY: Final = (bytes, bytearray, memoryview)
# `%`, and the characters that no subject may contain
_ESCAPED: Final = re.compile(r"[\s%*>\x00-\x1f\x7f-\x9f\udc80-\udcff]")
# Stands for an empty token between two dots of a topic.
_EMPTY_TOKEN: Final = "%"
# How msgspec writes the client's `msgpack.ExtType`, which is a tuple: as an array of a code and bytes.
_LISTED_EXTENSION: Final = re.compile(rb"\x92[\x00-\x7f][\xc4-\xc6]")
_BODY_BYTES_MAX: Final = 16 * 1024 * 1024  # for raw and text bodies; the bridge's queues count only messages
_TOPIC_BYTES_MAX: Final = 1024  # no subject is longer, and the caches stay small
_SUBJECT_CHARACTERS_MAX: Final = 256


class Oversized(list[bytes]):
    """A placeholder for a message above `MESSAGE_BYTES_MAX`. It keeps only the start of each frame, for routing."""


@dataclasses.dataclass(frozen=True, slots=True)
class BodyFormat:
    """A body format, as the option `body` selects it.

    Attributes:
        name: The format's name in error messages.
        decode: Converts one frame to a value.
        encode: Converts a value to one frame.
        has_maps: Whether the format is structured, as JSON and MessagePack are.
    """

    name: str
    decode: Callable[[bytes], Any]
    encode: Callable[[Any], bytes]
    has_maps: bool = False

    def read(self, frames: MessageParts) -> Any:
        """Return the payload of a body, or raise `BadRequest`. Several frames become a list."""
        if not self.has_maps and (size := sum(map(len, frames))) > _BODY_BYTES_MAX:
            raise BadRequest(f"a body of {size} bytes exceeds {_BODY_BYTES_MAX}", hint="send it in several messages")
        try:
            # A body without frames is None.
            return self.decode(frames[0]) if len(frames) == 1 else [*map(self.decode, frames)] or None
        except (ValueError, TypeError, RecursionError) as error:
            raise BadRequest(f"the body is not valid {self.name}: {error}", hint="check the socket's body=") from None

    def write(self, payload: Any) -> MessageParts:
        """Return the frames of a payload, or raise `BadRequest`."""
        if type(payload) is bytes and not self.has_maps:
            return [payload]
        is_list = type(payload) is list and not self.has_maps
        # A list of buffers becomes one frame each, which inverts `read`.
        if is_list and payload and all(isinstance(it, _BINARY) for it in payload):
            return [*map(bytes, payload)]
        try:
            return [self.encode(payload)]
        except (ValueError, TypeError, OverflowError, RecursionError, AttributeError) as error:
            raise BadRequest(f"the payload cannot be written as {self.name}: {error}") from None

    def read_reply(self, frames: MessageParts, *, has_result: bool = True) -> Any:
        """Return the payload of a program's reply, or raise the error that the reply reports.

        Without `has_result`, the reply is an acknowledgement, which may have any format.
        """
        if len(frames) == 1 and frames[0].startswith(_ERROR_PREFIX):
            code, _, message = frames[0].removeprefix(_ERROR_PREFIX).decode(errors="replace").partition(" ")
            raise from_wire({"code": code, "message": message})
        try:
            payload = self.read(frames)
        except BadRequest:
            if has_result:
                raise
            return None
        if isinstance(payload, dict) and _ERROR in payload:
            raise from_wire({"code": payload[_ERROR], "message": payload.get("message")})
        return payload

    def write_error(self, error: Error) -> MessageParts:
        """Return an error as one frame in this format, which a program that expects a result can still read."""
        if self.has_maps:
            return self.write({_ERROR: error.wire_code, "message": str(error)})
        return [_ERROR_PREFIX + f"{error.wire_code} {error}".encode(errors="replace")]


def _to_json(payload: Any) -> bytes:
    return encode_json(payload, listed)


def _to_bytes(payload: Any) -> bytes:
    if isinstance(payload, _BINARY):
        return bytes(payload)
    if payload is None:
        return b""
    return payload.encode() if isinstance(payload, str) else _to_json(payload)


def _from_json(frame: bytes) -> Any:
    # A C program may send its string's final zero.
    return msgspec.json.decode(frame.removesuffix(b"\0")) if frame else None


def _with_extensions(value: Any) -> Any:
    """Return a value with each extension type in msgspec's class."""
    if isinstance(value, msgpack.ExtType):
        return msgspec.msgpack.Ext(value.code, value.data)
    if isinstance(value, dict):
        return {key: _with_extensions(it) for key, it in value.items()}
    return [*map(_with_extensions, value)] if isinstance(value, list | tuple) else value


def _to_msgpack(payload: Any) -> bytes:
    frame = _encode_msgpack(payload)
    if not _LISTED_EXTENSION.search(frame):  # spares most payloads the walk
        return frame
    try:
        return _encode_msgpack(_with_extensions(payload))
    except RecursionError:  # the walk needs more stack than the encoder
        return frame


_encode_msgpack: Final = msgspec.msgpack.Encoder(enc_hook=listed).encode
BODIES: Final[Mapping[str, BodyFormat]] = {
    "raw": BodyFormat("raw frames", bytes, _to_bytes),
    "text": BodyFormat("UTF-8 text", lambda frame: frame.removesuffix(b"\0").decode(), _to_bytes),
    "json": BodyFormat("JSON", _from_json, _to_json, has_maps=True),
    "msgpack": BodyFormat("MessagePack", msgspec.msgpack.decode, _to_msgpack, has_maps=True),
}


def within_size_limit(frames: MessageParts) -> MessageParts:
    """Return a received message unchanged, or raise `BadRequest` if it is oversized."""
    if type(frames) is Oversized:
        raise BadRequest("the frames of a message exceed 64 MiB together", hint="send it through a --tunnel")
    return frames


def frames_of(event: Any, body: BodyFormat, shape: str) -> MessageParts:
    """Return the frames of an event, or raise `BadRequest`.

    `shape` is the option `topic`: `frame`, `word` or `none`. If it is empty, the event's headers decide.
    """
    frames = body.write(event.payload)
    if not shape and (headers := event.headers):
        if headers.get(WHOLE) == event.subject:
            shape = "none"
        elif headers.get(ONE_FRAME) == event.subject:
            shape = "word"
    if shape == "none":
        return frames
    topic = topic_of(event.subject)
    if shape == "word":
        return [topic] if event.payload is None else [b"%b %b" % (topic, frames[0]), *frames[1:]]
    return [topic, *frames]


def split_head(frames: MessageParts) -> tuple[bytes, MessageParts]:
    """Split a topic or name from its body: the first frame, or the first word of a single frame."""
    parts = frames[0].split(b" ", 1) if len(frames) == 1 else frames
    return parts[0], parts[1:]


@functools.lru_cache(1024)
def subject_of(topic: bytes) -> str:
    """Return the subject of a topic. Bytes that a subject cannot hold are percent-encoded, as in a URL."""
    if len(topic) > _TOPIC_BYTES_MAX:
        raise BadRequest(f"a topic has {len(topic)} bytes", hint="for messages without a topic, set publish=SUBJECT")
    text = _ESCAPED.sub(
        lambda it: urllib.parse.quote(it[0], errors="surrogateescape"), topic.decode(errors="surrogateescape")
    )
    if text.partition(".")[0] == "fdn":  # subjects that begin with `fdn` are reserved
        # `%66` is the percent-encoded `f`.
        text = f"%66{text[1:]}"
    return ".".join(token or _EMPTY_TOKEN for token in text.split("."))


def truncated_subject(topic: bytes) -> tuple[str, bool]:
    """Return a topic's subject, truncated if it is too long, and whether it is complete."""
    subject = subject_of(topic[:_TOPIC_BYTES_MAX])
    if len(subject) <= _SUBJECT_CHARACTERS_MAX and len(topic) <= _TOPIC_BYTES_MAX:
        return subject, True
    # The last token is a constant, so that such messages share few subjects.
    return ".".join([*subject[: _SUBJECT_CHARACTERS_MAX - 1].split(".")[:-1], _EMPTY_TOKEN]), False


@functools.lru_cache(1024)
def topic_of(subject: str) -> bytes:
    """Return the topic of a subject."""
    return b".".join(b"" if it == _EMPTY_TOKEN else urllib.parse.unquote_to_bytes(it) for it in subject.split("."))


def has_wildcard(pattern: str) -> bool:
    """Return whether a pattern matches more than one subject."""
    return not {"*", ">"}.isdisjoint(pattern.split("."))


def pattern_of(prefix: bytes, scope: str) -> str:
    """Return the narrowest pattern inside `scope` that covers a SUB's prefix, or "" if no subject is in both.

    A pattern selects whole tokens, and a prefix may end inside a token. ZeroMQ's own filter removes the surplus events.
    The bytes after a space may belong to the body of a single frame, so they select nothing here.
    """
    # the messages of a single subject may lack a topic, and so begin with any bytes
    if not has_wildcard(scope):
        return scope
    # The prefix's complete tokens that a truncated subject keeps. The last token may be cut short, so it is dropped.
    whole = truncated_subject(prefix.partition(b" ")[0])[0][: _SUBJECT_CHARACTERS_MAX - 1].split(".")[:-1]
    allowed = scope.split(".")
    for token, limit in zip(whole, allowed, strict=False):
        if limit == ">":
            return ".".join([*_without_mqtt(whole), ">"])
        if limit not in ("*", token):
            return ""
    # The scope supplies the remaining tokens. If it has none left, the prefix is longer than its subjects.
    pattern = ".".join(_without_mqtt(whole) + allowed[len(whole) :]) if len(allowed) > len(whole) else ""
    return pattern if len(pattern) <= _SUBJECT_CHARACTERS_MAX else scope


def _without_mqtt(tokens: list[str]) -> list[str]:
    """Put `*` in place of each token that no subscription may name."""
    return ["*" if has_mqtt_wildcard(it) else it for it in tokens]
