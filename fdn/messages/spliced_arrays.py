"""Encodes a value with large arrays into one buffer, with one copy of their bytes. msgspec alone would make three.

Each large array is first encoded as a random mark. The result is then cut at the marks, and joined with the arrays.
"""

import os
import struct
from typing import Any, Final

import msgspec

from fdn.messages.encoding import encode_inline, to_encodable
from fdn.transports.parcel import ATTACHED_BYTES_MIN, EXT_ARRAY
from fdn.values.arrays import canonical_bytes, describe, is_array

__all__ = ("encoded_parts",)

_MARK: Final = os.urandom(16)  # it never leaves this process, so no value holds it
_pack_head: Final = struct.Struct(">BI").pack
_EXT_32: Final = 0xC9
_BIN_32: Final = 0xC6


def encoded_parts(value: Any) -> list[Any]:
    """Return buffers whose concatenation equals `encode_inline(value)`."""
    arrays: list[tuple[Any, ...]] = []

    def mark(part: Any) -> Any:
        if not is_array(part) or part.nbytes < ATTACHED_BYTES_MIN:
            return to_encodable(part)
        dtype, shape, order, octets = describe(part)
        fields = encode_inline((dtype, shape, order, None))[:-1] + _pack_head(_BIN_32, len(octets))
        head = _pack_head(_EXT_32, len(fields) + len(octets)) + bytes((EXT_ARRAY,))
        arrays.append((head, fields, canonical_bytes(octets, part.dtype)))
        return msgspec.Raw(_MARK)

    first, *rest = msgspec.msgpack.encode(value, enc_hook=mark).split(_MARK)
    return [first, *(it for array, after in zip(arrays, rest, strict=True) for it in (*array, after))]
