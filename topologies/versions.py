"""Versioning of protocol messages: each is a MessagePack array `[version, message]`.

Within a version fields are only appended, with defaults. A higher one is for what cannot be appended.
"""

from typing import Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError

__all__ = ("pack", "unpack")

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


def pack(version: int, message: msgspec.Struct) -> bytes:
    """The bytes of a message of this version."""
    return _encoder.encode((version, message))


def unpack(data: bytes | bytearray | memoryview | msgspec.Raw, version: int) -> msgspec.Raw:
    """The message in these bytes, not decoded.

    Raises:
        RemoteProtocolError: It is of another version.
        msgspec.MsgspecError: There is none.
    """
    found, message = _decoder.decode(data)
    if found != version:
        raise RemoteProtocolError(f"a message of version {found}; this node speaks version {version}")
    return message
