"""MessagePack decoding for the client, including the cases that `msgpack.unpackb` cannot handle.

Those are arrays as map keys, the marks of a model's unset fields, and arrays that are too deep to decode whole.
"""

from collections.abc import Callable
from typing import Any, Final

import msgpack

from fdn.values.unset_marks import copy_json_marks, copy_marks, may_have_json_marks, may_have_marks

__all__ = ("UNDECODABLE", "elements", "keep_marks", "unpack")

UNDECODABLE: Final = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)
# The first bytes of MessagePack's arrays, and of its maps.
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_keeps_marks = False


def keep_marks() -> None:
    """Make `unpack` preserve the marks of unset fields and of JSON (`fdn.values.unset_marks`) from now on.

    It is off at first, so that a process whose clients receive no pydantic model does not pay for it.
    """
    global _keeps_marks
    _keeps_marks = True


def unpack(packed: bytes | memoryview, ext_hook: Callable[[int, bytes], Any]) -> Any:
    """Decode one value, or raise one of `UNDECODABLE`. Arrays in map keys become tuples, as on a member."""
    try:
        value = msgpack.unpackb(packed, strict_map_key=False, timestamp=3, ext_hook=ext_hook)
    except TypeError:
        value = msgpack.unpackb(packed, strict_map_key=False, timestamp=3, ext_hook=ext_hook, object_pairs_hook=_map)
    if _keeps_marks and may_have_json_marks(packed):  # the mark of an unset field passes this test too
        if may_have_marks(packed):
            copy_marks(packed, value)
        if b"\xdd\x00\x00" in (data := bytes(packed)) or b"\xdf\x00\x00" in data:  # array 32 or map 32
            copy_json_marks(data, value)
    return value


def elements(packed: memoryview) -> list[memoryview]:
    """Split an array of any depth into its encoded elements, or raise one of `UNDECODABLE`."""
    unpacker = msgpack.Unpacker(None, max_buffer_size=len(packed))
    unpacker.feed(packed)
    found = []
    for _ in range(unpacker.read_array_header()):
        start, values_left = unpacker.tell(), 1
        while values_left:
            values_left -= 1
            marker = packed[min(unpacker.tell(), len(packed) - 1)]
            if marker in _ARRAYS:
                values_left += unpacker.read_array_header()
            elif marker in _MAPS:
                values_left += 2 * unpacker.read_map_header()
            else:
                unpacker.skip()
        found.append(packed[start : unpacker.tell()])
    if unpacker.tell() != len(packed):
        raise ValueError("bytes follow the array")
    return found


def _map(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_hashable(key): value for key, value in pairs}


def _hashable(key: Any) -> Any:
    return tuple(map(_hashable, key)) if type(key) is list else key
