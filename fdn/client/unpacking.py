"""MessagePack decoding for the client, including the cases that `msgpack.unpackb` cannot handle.

Those are arrays as map keys, and arrays that are too deep to decode whole.
"""

import functools
from collections.abc import Callable
from typing import Any, Final

import msgpack

__all__ = ("UNDECODABLE", "elements", "unpack")

UNDECODABLE: Final = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)
# The first bytes of MessagePack's arrays, and of its maps.
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))


def unpack(packed: bytes | memoryview, ext_hook: Callable[[int, bytes], Any]) -> Any:
    """Decode one value, or raise one of `UNDECODABLE`. Arrays in map keys become tuples, as on a member."""
    try:
        return msgpack.unpackb(packed, strict_map_key=False, timestamp=3, ext_hook=ext_hook)
    except TypeError:
        return msgpack.unpackb(packed, strict_map_key=False, timestamp=3, ext_hook=ext_hook, object_pairs_hook=_map)


def elements(packed: bytes) -> list[bytes]:
    """Split an array of any depth into its encoded elements, or raise one of `UNDECODABLE`."""
    try:
        return _split(packed, msgpack.Unpacker.skip)
    except msgpack.StackError:
        return _split(packed, functools.partial(_skip_deep, packed))


def _split(packed: bytes, skip: Callable[[Any], object]) -> list[bytes]:
    unpacker = msgpack.Unpacker(None, max_buffer_size=len(packed))
    unpacker.feed(packed)
    count, position, found = unpacker.read_array_header(), unpacker.tell, []
    start = position()
    for _ in range(count):
        skip(unpacker)
        found.append(packed[start : (start := position())])
    if start != len(packed):
        raise ValueError("bytes follow the array")
    return found


def _skip_deep(packed: bytes, unpacker: Any) -> None:
    """Skip one value without recursion."""
    values_left = 1
    while values_left:
        values_left -= 1
        marker = packed[min(unpacker.tell(), len(packed) - 1)]
        if marker in _ARRAYS:
            values_left += unpacker.read_array_header()
        elif marker in _MAPS:
            values_left += 2 * unpacker.read_map_header()
        else:
            unpacker.skip()


def _map(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_hashable(key): value for key, value in pairs}


def _hashable(key: Any) -> Any:
    return tuple(map(_hashable, key)) if type(key) is list else key
