"""A MessagePack codec for the Python values ("terms") that the 1.x API stores and measures.

Extension types preserve the values that MessagePack would change, such as tuples and sets. Nothing is pickled.
"""

import dataclasses
import reprlib
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final

import msgpack

from fdn.foundation.pids import Pid, pid_named
from fdn.foundation.results import Err, Ok

__all__ = ("ENCODING_ERRORS", "decode", "encode", "plain")

ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
_DEPTH_MAX: Final = 64
# A class, and its conversions to and from MessagePack's types. The position is the extension's code.
_EXTENSIONS: Final[tuple[tuple[type, Callable[[Any], Any], Callable[[Any], Any]], ...]] = (
    (tuple, list, tuple),
    (set, list, set),
    (frozenset, list, frozenset),
    (int, hex, lambda text: int(text, 16)),
    (datetime, datetime.isoformat, datetime.fromisoformat),
    (Pid, lambda pid: pid.name, pid_named),
    (Ok, lambda result: result.value, Ok),
    (Err, lambda result: result.error, Err),
)


def encode(value: Any, depth: int = 0) -> bytes:
    """Encode a value. Raises one of `ENCODING_ERRORS` for a function, an open file or a cycle."""

    def extension(other: Any) -> Any:
        if depth >= _DEPTH_MAX:
            raise ValueError(f"the value is nested deeper than {_DEPTH_MAX} levels")
        for code, (kind, write, _) in enumerate(_EXTENSIONS):
            if isinstance(other, kind):
                return msgpack.ExtType(code, encode(write(other), depth + 1))
        if isinstance(other, Mapping):
            return dict(other)
        if dataclasses.is_dataclass(other) and not isinstance(other, type):
            return {each.name: getattr(other, each.name) for each in dataclasses.fields(other)}
        raise TypeError(f"a {type(other).__name__} cannot be encoded")

    data: bytes = msgpack.packb(value, default=extension, strict_types=True)
    return data


def decode(data: bytes, depth: int = 0) -> Any:
    """Decode the result of `encode`. Raises one of `ENCODING_ERRORS` for other bytes."""

    def extension(code: int, inner: bytes) -> Any:
        if depth >= _DEPTH_MAX or not 0 <= code < len(_EXTENSIONS):
            raise ValueError(f"extension type {code} at depth {depth}")
        return _EXTENSIONS[code][2](decode(inner, depth + 1))

    return msgpack.unpackb(data, ext_hook=extension, strict_map_key=False)


def plain(value: Any, depth: int = 20) -> Any:
    """Return the value as lists, dicts and scalars. Anything else, and anything below `depth`, becomes text."""
    if isinstance(value, str):
        return value.encode(errors="replace").decode()
    if value is None or isinstance(value, float | bytes) or (isinstance(value, int) and abs(value) < 2**63):
        return value
    if depth and isinstance(value, Mapping):
        return {plain(key, 0): plain(each, depth - 1) for key, each in value.items()}
    if depth and isinstance(value, list | tuple | set | frozenset):
        return [plain(each, depth - 1) for each in value]
    return value.isoformat() if isinstance(value, datetime) else reprlib.repr(value)
