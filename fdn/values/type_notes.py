"""The wire form of a *noted value*: a plain MessagePack body, with a *note* on the types that it has lost.

A noted value is an extension whose data is `[note, body]` (`docs/spec/0001-wire.md`, section 4.25). It may stand
wherever a value may. A reader without notes gets the body alone.

A note describes a shape, and holds no value, so equal shapes share their encoded note. It is None, a `TextKind`, or a
tuple that begins with a `NoteKind`.
"""

import functools
import re
import struct
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

from fdn.values.tokens import sized_tokens

__all__ = (
    "EXT_NOTED",
    "NOTES",
    "SHARED_NOTE_BYTES_MAX",
    "Note",
    "NoteKind",
    "TextKind",
    "always_note",
    "compared_form",
    "is_noted",
    "may_have_notes",
    "never_note",
    "note_head",
    "plain_spans",
    "read_note",
    "split_note",
    "split_packed_note",
    "with_note",
    "without_notes",
)

Note: TypeAlias = Any

EXT_NOTED: Final = 5
NOTES: Final = "notes"  # the feature of a client that reads noted values
SHARED_NOTE_BYTES_MAX: Final = 512  # a longer note describes one large value, so no cache keeps it
_HEAD_BYTES: Final = 7  # ext 32, its length, its type, and the head of an array of two
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}  # by the first byte of a bin
_pack_ext_32: Final = struct.Struct(">BI").pack

is_noted: Final = re.compile(rb"\xc9....\x05\x92[\xc4-\xc6]", re.DOTALL).match
may_have_notes: Final = re.compile(rb"\x05\x92[\xc4-\xc6]").search  # some numbers and bytes cause false positives


class TextKind:
    """The notes of the values that travel as text."""

    DECIMAL: Final = 1
    UUID: Final = 2
    DATE: Final = 3
    TIME: Final = 4
    DATETIME: Final = 5  # without a zone
    TIMEDELTA: Final = 6
    PATH: Final = 7
    POSIX_PATH: Final = 8
    WINDOWS_PATH: Final = 9
    SECRET: Final = 10  # for displays, because an outermost token cannot show the mark of a secret


class NoteKind:
    """The first item of the other notes. For an unknown kind, a reader applies the second item."""

    EACH: Final = 16  # (kind, the note of each item of an array)
    PLACES: Final = 17  # (kind, None, an index or a text key, its note, ...)
    ENTRIES: Final = 18  # (kind, None, the note of the array of a map's keys, that of the array of its values)
    SET: Final = 19  # (kind, the note of the array)
    FROZENSET: Final = 20
    ZONE: Final = 21  # (kind, None, the offset in seconds or None, the zone's name or "")
    FINISHED: Final = 22  # (kind, the record's note): its `__post_init__` has run
    SUBCLASS: Final = 23  # (kind, the record's note, the fields that its class adds, the names of its equal classes)
    UNFIT: Final = 24  # (kind, None, the reason): no Python reader gets this result equal
    ARGUMENTS: Final = 25  # (kind, the payload's note, its form, the names of parameters): see `argument_notes`
    VALIDATED: Final = 26  # (kind, the value's note, the outcome); see `fdn.messages.validated_input`
    CONSTRUCTED: Final = 27  # (kind, the note of a pydantic dataclass, the names of its classes): it is validated
    CODED: Final = 28  # (kind, the note of a value's form, the name of its codec); see `fdn.values.codecs`


_CODED_HEAD: Final = bytes((0x93, NoteKind.CODED))  # an array of three that begins with this kind


def never_note() -> bool:
    """The gate of a cluster whose upgrade is not confirmed."""
    return False


def always_note() -> bool:
    """The gate of a sender without a cluster, whose node removes the notes that the cluster cannot read."""
    return True


def with_note(packed: Any, note: Note) -> bytes:
    """Return the MessagePack of a noted value, for a body in any buffer."""
    head = _heads.get(note) or _head_of(note)
    return b"".join((_pack_ext_32(0xC9, len(head) + len(packed) - 1), head, packed))  # the length omits the type


def note_head(note: Note, body_bytes: int) -> bytes:
    """Return what `with_note` puts before a body of this size."""
    head = _heads.get(note) or _head_of(note)
    return _pack_ext_32(0xC9, len(head) + body_bytes - 1) + head


def split_note(packed: Any) -> tuple[Note, Any]:
    """Return the outermost note of a value, or None, and its body.

    Raises:
        ValueError: The note is invalid.
    """
    if not is_noted(packed):
        return None, packed
    note, body = split_packed_note(packed)
    return read_note(note), body


def split_packed_note(packed: Any) -> tuple[bytes, memoryview]:
    """Return the encoded note and the body of a value that `is_noted`."""
    view = memoryview(packed)
    start = _HEAD_BYTES + 1 + _LENGTH_BYTES[view[_HEAD_BYTES]]
    end = start + (view[start - 1] if start == _HEAD_BYTES + 2 else int.from_bytes(view[_HEAD_BYTES + 1 : start]))
    return view[start:end].tobytes(), view[end:]


def read_note(packed: bytes) -> Note:
    """Decode a note.

    Raises:
        ValueError: It is not MessagePack.
    """
    return _msgpack().unpackb(packed, use_list=False)


def compared_form(packed: Any) -> bytes:
    """Do `without_notes` for a comparison. A value with a codec becomes `[note, body]`, because forms may coincide."""
    return without_notes(packed, keeps_codecs=True)


def without_notes(packed: Any, *, keeps_codecs: bool = False) -> bytes:
    """Return MessagePack with each noted value replaced by its body. Invalid MessagePack is returned unchanged."""
    data = bytes(packed)
    if not may_have_notes(data):
        return data
    try:
        view = memoryview(data)
        return b"".join([view[start:end] for start, end in plain_spans(view, 0, keeps_codecs)])
    except ValueError, RecursionError:
        return data


def plain_spans(packed: memoryview, offset: int = 0, keeps_codecs: bool = False) -> Iterator[tuple[int, int]]:
    """Yield the ranges of MessagePack that remain without its notes. `offset` is added to each position.

    Raises:
        ValueError, RecursionError: The MessagePack is invalid.
    """
    done = 0
    for start, end in sized_tokens(packed):
        if is_noted(packed, start, end):
            yield offset + done, offset + start
            note, body = split_packed_note(packed[start:end])
            _require_one_value(body)
            begin = offset + end - len(body)
            if keeps_codecs and _CODED_HEAD in note:
                yield offset + start + _HEAD_BYTES - 1, begin
            yield from plain_spans(body, begin, keeps_codecs) if may_have_notes(body) else ((begin, offset + end),)
            done = end
    yield offset + done, offset + len(packed)


def _require_one_value(body: memoryview) -> None:
    """Raise `ValueError` for a body that would corrupt the other messages of its batch."""
    msgpack = _msgpack()
    reader = msgpack.Unpacker(None, read_size=max(len(body), 1), max_buffer_size=max(len(body), 1))
    reader.feed(body)
    try:
        reader.skip()
    except msgpack.UnpackException as error:
        raise ValueError("an incomplete body") from error
    if reader.tell() != len(body):
        raise ValueError("bytes follow the body")


_HEADS_MAX: Final = 1024
_heads: dict[Note, bytes] = {}  # by note: the bytes between the length of its extension and its body


def _head_of(note: Note) -> bytes:
    pack = _msgpack().packb
    head: bytes = b"\x05\x92" + pack(pack(note))
    if len(head) <= SHARED_NOTE_BYTES_MAX:
        if len(_heads) >= _HEADS_MAX:
            _heads.clear()
        _heads[note] = head
    return head


@functools.cache
def _msgpack() -> Any:
    import msgpack  # imported late: a node with plain values never needs it

    return msgpack
