"""A client's decoding of arrays and attachments, with msgpack alone.

An *attachment* is a large buffer that travels in its own ZeroMQ frame after the batch. A MessagePack extension in the
body refers to it by index. A client accepts attachments, so that a node need not copy large buffers. The client itself
sends arrays and buffers inside the body.

Wire format: `docs/spec/0001-wire.md`, section 4.10.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from fdn.values.arrays import rebuild
from fdn.values.dtypes import is_extended
from fdn.values.type_notes import EXT_NOTED

__all__ = ("BODY", "FEATURE", "index_of", "insert_attachments", "on_ext")

FEATURE: Final = "attachments"
_BUFFER: Final = 1
_ARRAY: Final = 2
BODY: Final = 3  # the extension that stands for a whole body


def on_ext(code: int, data: bytes) -> Any:
    """Decode an inline array or a noted value, as the `ext_hook` of every received value.

    Any other extension, and an array that cannot be rebuilt, stays a `msgpack.ExtType`.

    Raises:
        ValueError: An array of text or of structures is malformed.
    """
    if code == EXT_NOTED:
        from fdn.messages.restorers import read_noted  # loads msgspec, which a script with plain values never needs

        return read_noted(data, lambda code, inner: on_ext(code, bytes(inner)))
    if code == _ARRAY:
        try:
            match msgpack.unpackb(data):
                case [dtype, shape, order, bytes(inside)]:
                    return rebuild(dtype, shape, order, inside)
        except ValueError:
            if is_extended(data):
                raise
        except TypeError, ImportError, msgpack.UnpackException:
            pass  # the reader gets the raw extension, because the rest of the message is valid
    return msgpack.ExtType(code, data)


def insert_attachments(value: Any, attachments: Sequence[bytes]) -> Any:
    """Replace the references in a decoded value with their attachments.

    Raises:
        ValueError: An attachment is missing, or is referenced twice.
    """
    return _fill(value, dict(enumerate(attachments)))


def _fill(value: Any, unused: dict[int, bytes]) -> Any:
    if isinstance(value, msgpack.ExtType):
        if value.code == BODY:
            raise ValueError("a body that did not come")
        if value.code == _BUFFER:
            return _take(index_of(value.data), unused)
        if value.code == _ARRAY:
            match msgpack.unpackb(value.data):
                case [dtype, shape, order, int(index)]:
                    return rebuild(dtype, shape, order, _take(index, unused))
        return value
    if isinstance(value, dict):
        return {key: _fill(item, unused) for key, item in value.items()}
    if isinstance(value, list):
        return [_fill(item, unused) for item in value]
    return value


def index_of(data: bytes) -> int:
    """Return the index of the attachment that an extension names."""
    if len(data) != 2:
        raise ValueError(f"an index of {len(data)} octets; expected 2")
    return int.from_bytes(data, "big")


def _take(index: int, unused: dict[int, bytes]) -> bytes:
    # only once, so that a million references to one attachment cannot exhaust the memory
    part = unused.pop(index, None)
    if part is None:
        raise ValueError(f"attachment {index} did not come, or is named twice")
    return part
