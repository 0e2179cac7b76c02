"""The wire messages of `fdn.bulk`: MessagePack arrays that begin with a tag. New fields are only appended."""

import enum
from typing import Annotated, Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError

__all__ = (
    "BULK_CHUNK_BYTES_MAX",
    "DIGEST_BYTES",
    "Ack",
    "BulkChunk",
    "BulkMessage",
    "Refuse",
    "RefuseCode",
    "decode",
    "encode",
)

BULK_CHUNK_BYTES_MAX: Final = 64 * 1024
DIGEST_BYTES: Final = 32
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
_Transfer = Annotated[int, msgspec.Meta(ge=0)]  # 64 bits


class RefuseCode(enum.StrEnum):
    """The reason why a receiver refuses a transfer."""

    BUSY = "busy"  # too many transfers or bytes in flight; the sender may retry
    TOO_LARGE = "too_large"
    CORRUPT = "corrupt"  # the reassembled message does not match its digest


class BulkChunk(msgspec.Struct, frozen=True, array_like=True, tag="Piece"):
    """One chunk of a message. Every chunk carries the header that the receiver needs to begin the transfer."""

    transfer: _Transfer  # chosen by the sender, which begins at a random number at every start
    # the protocol that the message belongs to, as in `to` of a CORE envelope
    protocol: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    size: Annotated[int, msgspec.Meta(ge=1, le=2**53)]  # of the whole message, bytes
    offset: _Count  # the position of `data` in the whole message
    data: Annotated[bytes, msgspec.Meta(min_length=1, max_length=BULK_CHUNK_BYTES_MAX)]
    # BLAKE3 of the whole message; only in the last chunk
    digest: Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)] = b""


class Ack(msgspec.Struct, frozen=True, array_like=True, tag="Ack"):
    """A cumulative acknowledgement of the first `received` bytes. The full size means that the message arrived."""

    transfer: _Transfer
    received: _Count


class Refuse(msgspec.Struct, frozen=True, array_like=True, tag="Refuse"):
    """A refusal: the receiver keeps nothing of this transfer. A newer peer may send an unknown `code`."""

    transfer: _Transfer
    code: Annotated[str, msgspec.Meta(max_length=64)]


BulkMessage = BulkChunk | Ack | Refuse

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[BulkMessage] = msgspec.msgpack.Decoder(BulkMessage)


def encode(message: BulkMessage) -> bytes:
    """Encode a bulk message as MessagePack."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> BulkMessage:
    """Decode a bulk message.

    Raises:
        RemoteProtocolError: The bytes are not a bulk message, or exceed the limits of the specification.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no bulk message: {error}; expected Piece, Ack or Refuse") from error
