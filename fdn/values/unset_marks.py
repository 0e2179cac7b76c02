"""Marks the fields of a pydantic model that its sender has left unset (`docs/spec/0001-wire.md`, section 4.25).

A model travels with all its fields, because its receiver may be a dict, a Struct or a program in another language. An
extra key that lists the unset fields would reach those receivers too, and an older peer's model that forbids extra keys
would refuse it. A mark therefore changes only how a key is represented, and never a value:

- In MessagePack, an unset field's key has the format str 32, which encoders otherwise use only from 64 KiB on.
- In a decoded map, that key is one particular `str` object, which `is_unset` recognises by identity. An untyped
  receiver thus gets a plain dict of plain keys.

A second mark of that kind says that a whole value comes from JSON, so that its bytes may be base64 text. The value's
outermost text, array or map then has the 32-bit format.

A third mark names a secret; see `fdn.values.secret_marks`.

Apply `without_marks` before computing a digest of the bytes, so that it equals the digest of an older release.
"""

import builtins
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from fdn.values.tokens import sized_tokens
from fdn.values.type_notes import without_notes

__all__ = (
    "MAPS",
    "SCALARS",
    "TEXT_MARK",
    "UnsetKey",
    "copy_marks",
    "has_json_mark",
    "is_unset",
    "marked_key",
    "may_be_from_json",
    "may_have_json_marks",
    "may_have_marks",
    "with_binary_keys",
    "with_json_mark",
    "with_unset_keys",
    "without_marks",
)

MAPS: Final[tuple[type[dict[Any, Any]], ...]] = (dict, getattr(builtins, "frozendict", dict))  # Python 3.15 has both
SCALARS: Final = frozenset((type(None), bool, int, float, str, bytes))  # the plain types that contain no other values
_MARK: Final = b"\xdb\x00\x00\x00"  # the type byte of str 32, and the three high bytes of a length below 256
_BINARY_MARK: Final = b"\xc6\x00\x00\x00"  # bin 32
_MARK_BYTES: Final = 5  # with the low byte of the length
# The shorter formats of str 32, array 32 and map 32: the first byte of the format that holds its length in that byte,
# the mask of that length, and the size of the length in the other formats, by their first byte.
_HEADS: Final = {0xDB: (0xA0, 0x1F, {0xD9: 1, 0xDA: 2}), 0xDD: (0x90, 0x0F, {0xDC: 2}), 0xDF: (0x80, 0x0F, {0xDE: 2})}
_CONTAINERS: Final = frozenset((dict, list))
_KEYS_MAX: Final = 65536
_BUFFER_BYTES: Final = 16 * 1024
# reusable unpackers, at most one for each thread; creating one costs more than reading a small model
_idle_readers: list[Any] = []
_keys: dict[str, str] = {}  # by key: the one `str` object that marks this key as unset

may_have_marks: Final = re.compile(_MARK).search  # some numbers and bytes cause false positives
_JSON_MARK: Final = re.compile(rb"[\xdb\xdd\xdf]\x00\x00")  # str 32, array 32 or map 32, with a length below 65,536
has_json_mark: Final = _JSON_MARK.match
TEXT_MARK: Final = re.compile(rb"[\xdb\xc6]\x00\x00")  # str 32 or bin 32: an unset field's key, or a secret
may_have_json_marks: Final = _JSON_MARK.search  # for several values in one buffer
may_be_from_json: Final = re.compile(rb"\xdb|[\xdd\xdf]\x00\x00").match  # each text of 64 KiB has the mark's format


class UnsetKey:
    """Wraps the key of an unset field, so that the encoder writes it in the marked format."""

    __slots__ = ("packed",)

    def __init__(self, name: str) -> None:
        text = name.encode()
        self.packed = _MARK[:1] + len(text).to_bytes(4) + text


def is_unset(key: Any) -> bool:
    """Return whether `copy_marks` has marked this key of a decoded map."""
    return type(key) is str and _keys.get(key) is key


def copy_marks(packed: Any, value: Any) -> None:
    """Copy the marks in the MessagePack `packed` to its decoded form `value`, in place.

    The decoder has lost the format of each key. So `mark_keys` walks `value` and `packed` in step: each call consumes
    exactly the bytes of its `item`. It rebuilds each dict that it visits, because an assignment would keep the old key
    object.
    """
    import msgpack

    data = bytes(packed)
    if len(data) > _BUFFER_BYTES and not _has_marks(data):
        return
    reader = _reader_of(data)
    start = reader.tell()
    # the reader's position of the last mark; nothing after it needs a visit
    last = start + data.rfind(_MARK)

    def mark_keys(item: Any) -> None:
        if type(item) not in _CONTAINERS or reader.tell() > last:
            reader.skip()
        elif type(item) is dict:
            if reader.read_map_header() != len(item):
                raise ValueError("a map repeats a key")
            entries = {}
            for key, inner in item.items():
                entries[marked_key(key) if data.startswith(_MARK, reader.tell() - start) else key] = inner
                reader.skip()
                mark_keys(inner)
            item.clear()
            item.update(entries)
        elif _CONTAINERS.isdisjoint(map(type, item)):
            reader.skip()
        else:
            reader.read_array_header()
            for inner in item:
                mark_keys(inner)

    try:
        mark_keys(value)
    except ValueError, RecursionError, msgpack.UnpackException:
        return  # the data is not an encoded model
    # reuse the reader only if it has consumed all its input, and that input was small
    if reader.tell() - start == len(data) <= _BUFFER_BYTES:
        _idle_readers.append(reader)


def with_binary_keys(packed: Any) -> tuple[bytes, int]:
    """Return MessagePack whose marked keys decode as `bytes`, and the number of the replaced marks.

    A secret, a number or a buffer may have the bytes of a mark, and is then damaged. So the result is valid only if its
    reader finds that number of binary keys.
    """
    parts = bytes(packed).split(_MARK)
    return _BINARY_MARK.join(parts), len(parts) - 1


def with_unset_keys(value: Any) -> Any:
    """Return a plain value with its marked keys wrapped in `UnsetKey`, so that encoding it again keeps the marks."""
    if type(value) is dict:
        return {UnsetKey(key) if is_unset(key) else key: with_unset_keys(it) for key, it in value.items()}
    is_nested = type(value) is list and not _CONTAINERS.isdisjoint(map(type, value))
    return [*map(with_unset_keys, value)] if is_nested else value


def with_json_mark(packed: bytes) -> bytes:
    """Return the MessagePack of a value with the mark that it comes from JSON. A number or nil gets no mark."""
    for wide, (short, mask, sized) in _HEADS.items():
        if packed[0] & ~mask == short:
            return bytes([wide]) + (packed[0] & mask).to_bytes(4) + packed[1:]
        if length_bytes := sized.get(packed[0]):
            return bytes([wide]) + bytes(4 - length_bytes) + packed[1:]
    return packed


def _without_json_mark(packed: bytes) -> bytes:
    short, mask, sized = _HEADS[packed[0]]
    if (length := int.from_bytes(packed[1:_MARK_BYTES])) <= mask:
        return bytes([short | length]) + packed[_MARK_BYTES:]
    first, length_bytes = next(it for it in sized.items() if length < 256 ** it[1])
    return bytes([first]) + length.to_bytes(length_bytes) + packed[_MARK_BYTES:]


def without_marks(packed: bytes) -> bytes:
    """Return MessagePack without notes, and with each marked token in its shortest format. Invalid data stays so."""
    packed = without_notes(packed)
    if has_json_mark(packed) and len(packed) >= _MARK_BYTES:
        packed = _without_json_mark(packed)
    if not TEXT_MARK.search(packed):
        return packed
    import msgpack

    parts: list[bytes] = []
    done = 0
    try:
        for start, end in _marked_texts(packed):
            parts += packed[done:start], msgpack.packb(msgpack.unpackb(packed[start:end]))
            done = end
    except ValueError:
        return packed
    return b"".join((*parts, packed[done:]))


def _has_marks(packed: bytes) -> bool:
    """Return whether valid MessagePack has a marked key or secret. Unlike `may_have_marks`, this is exact."""
    try:
        return any(_marked_texts(packed))
    except ValueError:
        return False


def _marked_texts(packed: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each marked key or secret.

    The bytes of a mark can also be part of a number or of `bytes`.

    Raises:
        ValueError: A token is invalid or incomplete.
    """
    return (it for it in sized_tokens(packed) if TEXT_MARK.match(packed, it[0]))


def _reader_of(packed: bytes) -> Any:
    import msgpack  # imported lazily, because a node needs it only for marks

    try:
        reader = _idle_readers.pop()
    except IndexError:
        reader = msgpack.Unpacker(None, read_size=_BUFFER_BYTES, max_buffer_size=0)  # 0 is msgpack's largest size
    reader.feed(packed)
    return reader


def marked_key(name: str) -> str:
    """Return the `str` object that marks `name`.

    No decoder can return that object: `join` creates a new one, and a different, equal object is interned.
    """
    if len(_keys) >= _KEYS_MAX:
        _keys.clear()
    return _keys.get(name) or (name and _keys.setdefault(sys.intern(name), "".join((name, ""))))
