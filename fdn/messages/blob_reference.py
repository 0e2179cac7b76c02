"""The wire form of a blob: its id, checksums and holders. docs/spec/0001-wire.md, section 11."""

from typing import Annotated, Final

import msgspec

from fdn.messages.blob_outline import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, CHUNKS_MAX, DIGEST_BYTES

__all__ = ("EXT_BLOB", "HOLDERS_MAX", "Reference", "pack_reference", "unpack_reference")

EXT_BLOB: Final = 4  # the MessagePack extension type
HOLDERS_MAX: Final = 16
_Digest = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
_Holder = Annotated[str, msgspec.Meta(min_length=1, max_length=256)]


class Reference(msgspec.Struct, frozen=True):
    """The data of extension type 4, a MessagePack map; unknown keys are ignored.

    Attributes:
        size: The bytes of the content.
        piece: The bytes of each chunk but the last.
        outline: BLAKE3-256 of the concatenated chunk digests.
        holders: The ids of the nodes that hold the content, its creator first.
    """

    id: _Digest
    size: Annotated[int, msgspec.Meta(ge=0)]
    piece: Annotated[int, msgspec.Meta(ge=CHUNK_BYTES_MIN, le=CHUNK_BYTES_MAX)]
    outline: _Digest
    holders: Annotated[tuple[_Holder, ...], msgspec.Meta(max_length=HOLDERS_MAX)] = ()

    @property
    def count(self) -> int:
        return -(-self.size // self.piece)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Reference)


def pack_reference(reference: Reference) -> bytes:
    """Encode a reference as the data of its extension."""
    return _encoder.encode(reference)


def unpack_reference(data: bytes | memoryview) -> Reference:
    """Decode and validate a reference that a peer sent.

    Raises:
        ValueError, RecursionError: The data is no valid reference.
    """
    reference = _decoder.decode(data)
    if reference.count > CHUNKS_MAX:
        raise ValueError(f"a blob of {reference.count} pieces; expected at most {CHUNKS_MAX}")
    return reference
