"""Converts frames to payloads, topics to subjects, and errors to replies. Pure.

Each conversion of raw frames has an inverse, so a message between two bridges arrives byte for byte.
"""

import dataclasses
import functools
import re
import urllib.parse
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import msgspec

from fdn.errors import BadRequest, Error, from_wire

__all__ = ("BODIES", "BodyFormat", "MessageParts", "pattern_of", "split_head", "subject_of", "topic_of")

MessageParts: TypeAlias = list[bytes]

_ERROR: Final = "fdn.error"
_ERROR_PREFIX: Final = b"fdn.error "
_BINARY: Final = (bytes, bytearray, memoryview)
_ESCAPED: Final = re.compile(r"[\s%*>\x00-\x1f\x7f-\x9f\udc80-\udcff]")  # `%`, and what no subject may contain
_EMPTY_TOKEN: Final = "%"
_TOPIC_BYTES_MAX: Final = 1024  # no subject is longer, and the caches stay small


@dataclasses.dataclass(frozen=True, slots=True)
class BodyFormat:
    """One value of the option `body`."""

    name: str
    decode: Callable[[bytes], Any]
    encode: Callable[[Any], bytes]
    has_maps: bool = False

    def read(self, frames: MessageParts) -> Any:
        """Return the payload of a body, or raise `BadRequest`. Several frames become a list."""
        try:
            return self.decode(frames[0]) if len(frames) == 1 else [*map(self.decode, frames)] or None
        except (ValueError, TypeError, RecursionError) as error:
            raise BadRequest(f"the body is not valid {self.name}: {error}", hint="check the socket's body=") from None

    def write(self, payload: Any) -> MessageParts:
        """Return the frames of a payload, or raise `BadRequest`."""
        if type(payload) is bytes and not self.has_maps:
            return [payload]
        is_list = type(payload) is list and not self.has_maps
        if is_list and payload and all(isinstance(it, _BINARY) for it in payload):
            return [*map(bytes, payload)]
        try:
            return [self.encode(payload)]
        except (ValueError, TypeError, OverflowError, RecursionError, AttributeError) as error:
            raise BadRequest(f"the payload cannot be written as {self.name}: {error}") from None

    def read_reply(self, frames: MessageParts) -> Any:
        """Return the payload of a program's reply, or raise the error that the reply reports."""
        if len(frames) == 1 and frames[0].startswith(_ERROR_PREFIX):
            code, _, message = frames[0].removeprefix(_ERROR_PREFIX).decode(errors="replace").partition(" ")
            raise from_wire({"code": code, "message": message})
        payload = self.read(frames)
        if isinstance(payload, dict) and _ERROR in payload:
            raise from_wire({"code": payload[_ERROR], "message": payload.get("message")})
        return payload

    def write_error(self, error: Error) -> MessageParts:
        """Return an error as one frame in this format, which a program that expects a result can still read."""
        if self.has_maps:
            return self.write({_ERROR: error.wire_code, "message": str(error)})
        return [_ERROR_PREFIX + f"{error.wire_code} {error}".encode(errors="replace")]


def _listed(array: Any) -> Any:
    return array.tolist()


def _to_bytes(payload: Any) -> bytes:
    if isinstance(payload, _BINARY):
        return bytes(payload)
    if payload is None:
        return b""
    return payload.encode() if isinstance(payload, str) else _to_json(payload)


def _from_json(frame: bytes) -> Any:
    # A C program may send its string's final zero.
    return msgspec.json.decode(frame.removesuffix(b"\0")) if frame else None


_to_json: Final = msgspec.json.Encoder(enc_hook=_listed).encode
_to_msgpack: Final = msgspec.msgpack.Encoder(enc_hook=_listed).encode
BODIES: Final[Mapping[str, BodyFormat]] = {
    "raw": BodyFormat("raw frames", bytes, _to_bytes),
    "text": BodyFormat("UTF-8 text", lambda frame: frame.removesuffix(b"\0").decode(), _to_bytes),
    "json": BodyFormat("JSON", _from_json, _to_json, has_maps=True),
    "msgpack": BodyFormat("MessagePack", msgspec.msgpack.decode, _to_msgpack, has_maps=True),
}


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
    return ".".join(token or _EMPTY_TOKEN for token in text.split("."))


@functools.lru_cache(1024)
def topic_of(subject: str) -> bytes:
    """Return the topic of a subject."""
    return b".".join(b"" if it == _EMPTY_TOKEN else urllib.parse.unquote_to_bytes(it) for it in subject.split("."))


def pattern_of(prefix: bytes, scope: str) -> str:
    """Return the narrowest pattern inside `scope` that covers a SUB's prefix, or "" if no subject is in both.

    A pattern selects whole tokens, and a prefix may end inside a token. ZeroMQ's own filter removes the surplus.
    The bytes after a space may belong to the body of a single frame, so they select nothing here.
    """
    whole = subject_of(prefix[:_TOPIC_BYTES_MAX].partition(b" ")[0]).split(".")[:-1]
    allowed = scope.split(".")
    for token, limit in zip(whole, allowed, strict=False):
        if limit == ">":
            return ".".join([*whole, ">"])
        if limit not in ("*", token):
            return ""
    return ".".join(whole + allowed[len(whole) :]) if len(allowed) > len(whole) else ""
