"""Marks the fields of a pydantic model that its sender has left unset (`docs/spec/0001-wire.md`, section 4.25).

A model travels with all its fields, because its receiver may be a dict, a Struct or a program in another language. An
extra key that lists the unset fields would reach those receivers too, and an older peer's model that forbids extra keys
would refuse it. A mark therefore changes only how a key is represented, and never a value:

- In MessagePack, an unset field's key has the format str 32, which encoders otherwise use only from 64 KiB on.
- In a decoded map, that key is one particular `str` object, which `is_unset` recognises by identity. An untyped
  receiver thus gets a plain dict of plain keys.

Apply `without_marks` before computing a digest of the bytes, so that it equals the digest of an older release.
"""

import re
import sys
from collections.abc import Iterator
from typing import Any, Final

__all__ = ("SCALARS", "UnsetKey", "copy_marks", "is_unset", "may_have_marks", "with_unset_keys", "without_marks")

SCALARS: Final = frozenset((type(None), bool, int, float, str, bytes))  # the plain types that contain no other values
_MARK: Final = b"\xdb\x00\x00\x00"  # the type byte of str 32, and the three high bytes of a length below 256
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_CONTAINERS: Final = frozenset((dict, list))
_KEYS_MAX: Final = 65536
_BUFFER_BYTES: Final = 16 * 1024
# reusable unpackers, at most one for each thread; creating one costs more than reading a small model
_idle_readers: list[Any] = []
_keys: dict[str, str] = {}  # by key: the one `str` object that marks this key as unset

may_have_marks: Final = re.compile(_MARK).search  # some numbers and bytes cause false positives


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
                entries[_unset_key(key) if data.startswith(_MARK, reader.tell() - start) else key] = inner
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
    except (ValueError, RecursionError, msgpack.UnpackException):
        return  # the data is not an encoded model
    # reuse the reader only if it has consumed all its input, and that input was small
    if reader.tell() - start == len(data) <= _BUFFER_BYTES:
        _idle_readers.append(reader)


def with_unset_keys(value: Any) -> Any:
    """Return a plain value with its marked keys wrapped in `UnsetKey`, so that encoding it again keeps the marks."""
    if type(value) is dict:
        return {UnsetKey(key) if is_unset(key) else key: with_unset_keys(it) for key, it in value.items()}
    is_nested = type(value) is list and not _CONTAINERS.isdisjoint(map(type, value))
    return [*map(with_unset_keys, value)] if is_nested else value


def without_marks(packed: bytes) -> bytes:
    """Return MessagePack with each marked key in its shortest format. Invalid MessagePack is returned unchanged."""
    if _MARK not in packed:
        return packed
    import msgpack

    def tokens() -> Iterator[bytes]:
        reader = _reader_of(packed)
        base = reader.tell()
        while (start := reader.tell() - base) < len(packed):
            if packed.startswith(_MARK, start):
                yield msgpack.packb(reader.unpack())
                continue
            if packed[start] in _MAPS:
                reader.read_map_header()
            elif packed[start] in _ARRAYS:
                reader.read_array_header()
            else:
                reader.skip()
            yield packed[start : reader.tell() - base]

    try:
        return b"".join(tokens())
    except (ValueError, msgpack.UnpackException):
        return packed


def _reader_of(packed: bytes) -> Any:
    import msgpack  # imported lazily, because a node needs it only for marks

    try:
        reader = _idle_readers.pop()
    except IndexError:
        reader = msgpack.Unpacker(None, read_size=_BUFFER_BYTES, max_buffer_size=0)  # 0 is msgpack's largest size
    reader.feed(packed)
    return reader


def _unset_key(name: str) -> str:
    """Return the `str` object that marks `name` as unset.

    No decoder can return that object: `join` creates a new one, and a different, equal object is interned.
    """
    if len(_keys) >= _KEYS_MAX:
        _keys.clear()
    return _keys.get(name) or (name and _keys.setdefault(sys.intern(name), "".join((name, ""))))
