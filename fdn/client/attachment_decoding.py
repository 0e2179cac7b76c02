"""A client's decoding of arrays and attachments, with msgpack alone.

An *attachment* is a large buffer that travels in its own ZeroMQ frame after the batch. A MessagePack extension in the
body refers to it by index. A client accepts attachments, so that a node need not copy large buffers. The client itself
sends arrays and buffers inside the body.

Wire format: `docs/spec/0001-wire.md`, section 4.10.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from fdn.client.unpacking import unpack
from fdn.values.arrays import rebuild
from fdn.values.dtypes import is_extended
from fdn.values.type_notes import EXT_NOTED

__all__ = ("FEATURE", "insert_attachments", "on_ext")

FEATURE: Final = "attachments"
_BUFFER: Final = 1
_ARRAY: Final = 2
_BODY: Final = 3
_EXTENSION_BYTES: Final = 4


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
        except (TypeError, ImportError, msgpack.UnpackException):
            pass  # the reader gets the raw extension, because the rest of the message is valid
    return msgpack.ExtType(code, data)


def insert_attachments(body: Any, indexes: Any, frames: Sequence[bytes]) -> tuple[Any, int]:
    """Replace the references in a body with their attachments.

    Args:
        body: The unpacked body.
        indexes: The positions of this envelope's attachments in `frames`, from its meta.
        frames: All attachments of the batch.

    Returns:
        The body, and the bytes of its attachments.

    Raises:
        ValueError: An attachment is missing, or is referenced twice.
    """
    if not isinstance(indexes, list) or len(set(map(repr, indexes))) != len(indexes):
        raise ValueError("an invalid list of attachments")
    if not all(type(index) is int and 0 <= index < len(frames) for index in indexes):
        raise ValueError("an attachment that did not come")
    unused: dict[int, bytes] = {at: frames[index] for at, index in enumerate(indexes)}
    size = sum(map(len, unused.values()))
    if isinstance(body, msgpack.ExtType) and body.code == _BODY:
        packed = unused.pop(_index(body.data), None)
        if packed is None:
            raise ValueError("a body that did not come")
        body = unpack(packed, on_ext)
        size -= _EXTENSION_BYTES  # the sender has counted the body without the extension that stands for it
    return _fill(body, unused), size


def _fill(value: Any, unused: dict[int, bytes]) -> Any:
    if isinstance(value, msgpack.ExtType):
        if value.code == _BUFFER:
            return _take(_index(value.data), unused)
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


def _index(data: bytes) -> int:
    if len(data) != 2:
        raise ValueError(f"an index of {len(data)} octets; expected 2")
    return int.from_bytes(data, "big")


def _take(index: int, unused: dict[int, bytes]) -> bytes:
    # only once, so that a million references to one attachment cannot exhaust the memory
    part = unused.pop(index, None)
    if part is None:
        raise ValueError(f"attachment {index} did not come, or is named twice")
    return part
