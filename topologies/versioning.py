"""Versioning of protocol messages: each is a MessagePack array `[version, message]`.

Within a version, fields are only appended, with defaults. Any other change needs a higher version.
"""

from typing import Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError

__all__ = ("pack", "unpack")

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


def pack(version: int, message: msgspec.Struct) -> bytes:
    """Serialize a message with its version."""
    return _encoder.encode((version, message))


def unpack(data: bytes | bytearray | memoryview | msgspec.Raw, version: int) -> msgspec.Raw:
    """Check the version, and return the message without decoding it.

    Raises:
        RemoteProtocolError: The message has another version.
        msgspec.MsgspecError: The bytes are not a versioned message.
    """
    found, message = _decoder.decode(data)
    if found != version:
        raise RemoteProtocolError(f"a message of version {found}; this node speaks version {version}")
    return message
