"""The datagram with which a node announces its address to a network. A MAC under a shared secret authenticates it.

    b"fdn1"  [32 octets: keyed BLAKE3 of what follows]  MessagePack [cluster, endpoint, asks]

Any listener can read and replay it. A replay only makes a node dial a former address, where the handshake still decides
whether the peer is accepted.
"""

import hmac
from typing import Final

import msgspec
from blake3 import blake3

__all__ = ("BYTES_MAX", "Announcement", "decode_announcement", "encode_announcement", "secret_key")

BYTES_MAX: Final = 1024
_MAGIC: Final = b"fdn1"
_MAC_BYTES: Final = 32
_CONTEXT: Final = "fdn discovery, announcements, 2026"


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A node's announcement of its address."""

    cluster: str
    endpoint: str  # empty if the sender only looks for nodes
    asks: bool = False  # requests that all receivers announce themselves soon


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Announcement).decode


def secret_key(secret: bytes) -> bytes:
    """Derive the MAC key from a secret of any length."""
    return blake3(secret, derive_key_context=_CONTEXT).digest()


def encode_announcement(announcement: Announcement, key: bytes) -> bytes:
    """Encode an announcement as one datagram, with its MAC."""
    body = _encode(announcement)
    return _MAGIC + blake3(body, key=key).digest() + body


def decode_announcement(datagram: bytes, key: bytes) -> Announcement:
    """Verify a datagram's MAC, and decode its announcement.

    Raises:
        ValueError: The datagram is not an announcement, or its MAC was made with another key.
    """
    start = len(_MAGIC) + _MAC_BYTES
    if len(datagram) > BYTES_MAX or len(datagram) <= start or not datagram.startswith(_MAGIC):
        raise ValueError("no announcement of a node")
    body = datagram[start:]
    if not hmac.compare_digest(datagram[len(_MAGIC) : start], blake3(body, key=key).digest()):
        raise ValueError("sealed with another secret")
    try:
        return _decode(body)
    except msgspec.MsgspecError as error:
        raise ValueError(f"unknown announcement format: {error}") from error
