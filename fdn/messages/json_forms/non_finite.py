"""NaN and the infinities in JSON, which has no such numbers. They are written as text. Pure."""

import contextlib
import json
import math
import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.values.arrays import is_array, listed

__all__ = ("NON_FINITE_TEXTS", "encode_json")

NON_FINITE_TEXTS: Final = frozenset(("NaN", "Infinity", "-Infinity"))  # `float` reads each of them
_NON_FINITE_FLOAT: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")  # a float 64 whose exponent has all its bits set


def encode_json(value: Any, enc_hook: Callable[[Any], Any]) -> bytes:
    """Return the JSON of a value, with NaN and the infinities as text. msgspec alone writes them as null."""
    written = msgspec.json.encode(value, enc_hook=enc_hook)
    # A search in MessagePack is much faster than the walk, which most values with a null do not need.
    with contextlib.suppress(OverflowError):  # an integer beyond 64 bits
        if b"null" not in written or not _NON_FINITE_FLOAT.search(msgspec.msgpack.encode(value, enc_hook=enc_hook)):
            return written
    return msgspec.json.encode(_with_texts(value), enc_hook=enc_hook)


def _with_texts(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, msgspec.Struct):
        return type(value)(**_with_texts(msgspec.structs.asdict(value)))
    if isinstance(value, dict):
        return {key: _with_texts(it) for key, it in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_with_texts, value)]
    return _with_texts(listed(value)) if is_array(value) else value
