"""The frame decoder of `fdn debug frames`: lists each envelope with its offset, fields and format errors.

It decodes with the `msgpack` package, not with the nodes' codec. It is therefore an independent check, and it continues
where the codec would drop the input. Wire format: `docs/spec/0001-wire.md`, section 4.
"""

import enum
from typing import Any, Final

import msgpack

from fdn.transports.wire.batch import META_BYTES_MAX, TO_LENGTH_MAX, WIRE_VERSION
from fdn.transports.wire.envelope import Kind, MetaKey
from fdn.values.type_notes import without_notes

__all__ = ("explain_frame",)

_FIELDS: Final = ("kind", "to", "id", "deadline_ms", "meta", "body")
_META_KEYS_MAX: Final = 64
_ENVELOPES_MAX: Final = 65_535
# The first octet of a MessagePack array with a 32-bit length.
_ARRAY32: Final = 0xDD
_OPTIONS: Final = {"strict_map_key": False, "unicode_errors": "surrogateescape"}
_UNREADABLE: Final = (ValueError, TypeError, msgpack.UnpackException)


def explain_frame(frame: bytes) -> dict[str, Any]:
    """Decode a batch frame, and list its format errors.

    Returns:
        A map of `bytes` (the size), `envelopes`, and the `problems` of the frame as a whole. An envelope is a map of
        `at`, `bytes`, its six fields and its own `problems`. A problem is a map of `at`, an offset in the frame, and
        `what`.
    """
    decoded: dict[str, Any] = {"bytes": len(frame), "envelopes": [], "problems": []}
    problems = decoded["problems"]
    if len(frame) < 2:
        problems.append(_problem(0, "too short for a batch: expected a version octet and an array of envelopes"))
        return decoded
    if frame[0] != WIRE_VERSION:
        problems.append(_problem(0, f"version octet {frame[0]}: expected {WIRE_VERSION}"))
        return decoded  # the layout of another version is unknown
    if frame[1] == _ARRAY32:
        problems.append(_problem(1, "the array of envelopes has a long header: expected at most array16"))
    reader = _Reader(frame)
    try:
        count = reader.unpacker.read_array_header()
    except _UNREADABLE as error:
        problems.append(_problem(1, f"no array of envelopes begins here: {_reason(error)}"))
        return decoded
    if not 1 <= count <= _ENVELOPES_MAX:
        problems.append(_problem(1, f"{count} envelopes are announced: expected 1 to {_ENVELOPES_MAX}"))
    for index in range(count):
        # Until a field is read, an error names the whole envelope: "it cannot be read".
        reader.field_at, reader.field = reader.at, "it"
        try:
            decoded["envelopes"].append(_envelope(reader))
        except _UNREADABLE as error:
            # The start of the next envelope is unknown, so decoding ends here.
            what = f"envelope {index + 1} of {count}: {reader.field} cannot be read, nor what follows: {_reason(error)}"
            problems.append(_problem(reader.field_at, what))
            return decoded
    if reader.at < len(frame):
        problems.append(_problem(reader.at, f"{len(frame) - reader.at} bytes too many"))
    return decoded


class _Reader:
    """A MessagePack reader that tracks its offset in the frame and the current field, for error messages."""

    def __init__(self, frame: bytes) -> None:
        # Offsets count the version octet, which the unpacker does not get. So they begin at 1, here and in `at`.
        self.field_at, self.field = 1, ""
        self.unpacker: Any = msgpack.Unpacker(**_OPTIONS, max_buffer_size=max(len(frame), 1))
        self._frame = frame
        self.unpacker.feed(frame[1:])

    @property
    def at(self) -> int:
        return int(self.unpacker.tell()) + 1

    def without_notes(self, start: int, value: Any) -> Any:
        """Return the value that was just read from `start` on, with each noted value replaced by its body."""
        packed = self._frame[start : self.at]
        return value if (plain := without_notes(packed)) == packed else msgpack.unpackb(plain, **_OPTIONS)


def _envelope(reader: _Reader) -> dict[str, Any]:
    at = reader.at
    try:
        count = reader.unpacker.read_array_header()
    except ValueError:
        value = reader.unpacker.unpack()
        return {"at": at, "bytes": reader.at - at, "problems": [_problem(at, f"{_kind_of(value)}: expected an array")]}
    decoded: dict[str, Any] = {"at": at, "problems": []}
    if count == 0:
        decoded["problems"].append(_problem(at, "an empty array: expected a kind at least"))
    for index in range(count):
        name = _FIELDS[index] if index < len(_FIELDS) else f"element {index + 1}"
        field_at = reader.field_at = reader.at
        reader.field = name
        value = reader.unpacker.unpack()
        if name == "body":
            value = reader.without_notes(field_at, value)
        if index >= len(_FIELDS):
            continue  # a field of a later version, which the specification says to ignore
        decoded[name] = value
        if name in _CHECKS and (problem := _CHECKS[name](value, reader.at - field_at)):
            decoded["problems"].append(_problem(field_at, f"{name}: {problem}"))
    decoded["bytes"] = reader.at - at
    if isinstance(decoded.get("kind"), int):
        decoded["kind_name"] = _name(Kind, decoded["kind"])
    meta = decoded.get("meta")
    if isinstance(meta, dict):
        decoded["meta"] = {_name(MetaKey, key).lower(): value for key, value in meta.items()}
    return decoded


def _check_kind(value: Any, size: int) -> str:
    return "" if _is_int(value) else f"{_kind_of(value)}: expected an integer"


def _check_to(value: Any, size: int) -> str:
    if not isinstance(value, str):
        return f"{_kind_of(value)}: expected a string"
    # The reader's `surrogateescape` turns each invalid byte into a character of this range.
    if any("\udc80" <= character <= "\udcff" for character in value):
        return "a string that is not UTF-8"
    return "" if len(value) <= TO_LENGTH_MAX else f"{len(value)} characters: expected at most {TO_LENGTH_MAX}"


def _check_number(value: Any, size: int) -> str:
    return "" if _is_int(value) and value >= 0 else f"{_kind_of(value)}: expected an integer from 0"


def _check_meta(value: Any, size: int) -> str:
    if value is None:
        return ""
    if not isinstance(value, dict):
        return f"{_kind_of(value)}: expected nil or a map"
    if not all(map(_is_int, value)):
        return "a key is not an integer"
    if len(value) > _META_KEYS_MAX:
        return f"{len(value)} keys: expected at most {_META_KEYS_MAX}"
    return "" if size <= META_BYTES_MAX else f"{size} bytes: expected at most {META_BYTES_MAX}"


# Each check takes a field's value and its encoded size in bytes. It returns the problem, or "" for a valid value.
_CHECKS: Final = {
    "kind": _check_kind,
    "to": _check_to,
    "id": _check_number,
    "deadline_ms": _check_number,
    "meta": _check_meta,
}


def _is_int(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _name(numbers: type[enum.IntEnum], number: Any) -> str:
    try:
        return numbers(number).name
    except ValueError:
        return str(number)


def _kind_of(value: Any) -> str:
    names = {type(None): "nil", bool: "a boolean", int: f"{value}", str: "a string", bytes: "a bin", list: "an array"}
    return names.get(type(value), "a map" if isinstance(value, dict) else type(value).__name__)


def _reason(error: BaseException) -> str:
    match error:
        case msgpack.OutOfData():
            return "the frame ends before it does"
        case msgpack.StackError():
            return "it is nested too deeply"
        case msgpack.FormatError():
            return "an octet that begins no value"
    return str(error)


def _problem(at: int, what: str) -> dict[str, Any]:
    return {"at": at, "what": what}
