"""Marks the fields of a pydantic model that its sender has left unset (`docs/spec/0001-wire.md`, section 4.25).

A model travels with all its fields, because its receiver may be a dict, a Struct or a program in another language. An
extra key that lists the unset fields would reach those receivers too, and an older peer's model that forbids extra keys
would refuse it. A mark therefore changes only how a key is represented, and never a value:

- In MessagePack, an unset field's key has the format str 32, which encoders otherwise use only from 64 KiB on.
- In a decoded map, that key is one particular `str` object, which `is_unset` recognises by identity. An untyped
  receiver thus gets a plain dict of plain keys.

Apply `without_marks` before computing a digest of the bytes, so that it equals the digest of an older release.
"""

import functools
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

__all__ = ("SCALARS", "UnsetKey", "copy_marks", "is_unset", "may_have_marks", "with_unset_keys", "without_marks")

SCALARS: Final = frozenset((type(None), bool, int, float, str, bytes))  # the plain types that contain no other values
_MARK: Final = b"\xdb\x00\x00\x00"  # the type byte of str 32, and the three high bytes of a length below 256
_MARK_BYTES: Final = 5  # with the low byte of the length
# The tokens that state their length, by first byte: the size of that length, and of the token's whole head.
_SIZED_TOKENS: Final = {
    0xC4: (1, 2),  # bin
    0xC5: (2, 3),
    0xC6: (4, 5),
    0xC7: (1, 3),  # ext
    0xC8: (2, 4),
    0xC9: (4, 6),
    0xD9: (1, 2),  # str
    0xDA: (2, 3),
    0xDB: (4, 5),
}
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

    parts: list[bytes] = []
    done = 0
    try:
        for start, end in _marked_keys(packed):
            parts += packed[done:start], msgpack.packb(packed[start + _MARK_BYTES : end].decode())
            done = end
    except ValueError:
        return packed
    return b"".join((*parts, packed[done:]))


def _has_marks(packed: bytes) -> bool:
    """Return whether valid MessagePack has a marked key. Unlike `may_have_marks`, this is exact."""
    try:
        return any(_marked_keys(packed))
    except ValueError:
        return False


def _marked_keys(packed: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each marked key. The bytes of a mark can also be part of a number or of `bytes`.

    MessagePack is a flat sequence of tokens, in which a container is only its header. A pattern skips the short tokens,
    so Python takes a step only for a token that states its length.

    Raises:
        ValueError: A token is invalid or incomplete.
    """
    skip, start = _short_tokens().match, 0
    while (run := skip(packed, start)) and (start := run.end()) < len(packed):
        if packed[start] not in _SIZED_TOKENS:
            raise ValueError("an invalid token")
        length_bytes, head_bytes = _SIZED_TOKENS[packed[start]]
        end = start + head_bytes + int.from_bytes(packed[start + 1 : start + 1 + length_bytes])
        if end > len(packed):
            raise ValueError("an incomplete token")
        if packed.startswith(_MARK, start):
            yield start, end
        start = end


@functools.cache
def _short_tokens() -> re.Pattern[bytes]:
    """Return the pattern of a run of tokens whose first byte implies their size."""
    first_bytes = {  # by the number of bytes that follow: numbers, fixed extensions, and heads of containers
        8: rb"\xcb\xcf\xd3",
        0: rb"\x00-\x9f\xc0\xc2\xc3\xe0-\xff",
        1: rb"\xcc\xd0",
        2: rb"\xcd\xd1\xd4\xdc\xde",
        3: rb"\xd5",
        4: rb"\xca\xce\xd2\xdd\xdf",
        5: rb"\xd6",
        9: rb"\xd7",
        17: rb"\xd8",
    }
    tokens = [b"[%s].{%d}" % (first, size) for size, first in first_bytes.items()]
    tokens += [rb"\x%x.{%d}" % (0xA0 + size, size) for size in range(32)]  # short texts
    return re.compile(b"(?:%s)*+" % b"|".join(tokens), re.DOTALL)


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
