"""The checksums of a blob: one digest of the whole content, and one of each chunk.

The content id is BLAKE3-256 of the whole, so that `b3sum FILE` names a blob too. That id can be checked only at the
end. To detect a bad chunk on arrival, a blob has a hash list of its chunks, the *outline*. The outline's own digest
travels in the blob's reference, so a node that trusts the reference can check the list before the first chunk. BLAKE3's
tree could replace the list, but the `blake3` package does not expose its inner nodes.

Wire format: docs/spec/0001-wire.md, section 11, which calls a chunk a *piece*.
"""

from collections.abc import Callable
from typing import Final

import blake3
import msgspec

__all__ = ("CHUNKS_MAX", "CHUNK_BYTES_MAX", "CHUNK_BYTES_MIN", "DIGEST_BYTES", "BlobOutline", "OutlineHasher", "digest")

DIGEST_BYTES: Final = 32
CHUNK_BYTES_MIN: Final = 64 * 1024
CHUNK_BYTES_MAX: Final = 8 * 1024 * 1024
CHUNKS_MAX: Final = 1 << 20  # an outline of 32 MiB; with chunks of 1 MiB, a blob of 1 TiB

Buffer = bytes | bytearray | memoryview


def digest(data: Buffer) -> bytes:
    """Return the BLAKE3-256 digest of `data`."""
    hashed: bytes = blake3.blake3(data).digest()
    return hashed


class BlobOutline(msgspec.Struct, frozen=True):
    """The digests of one blob.

    Attributes:
        id: BLAKE3-256 of the whole content.
        size: The bytes of the whole content.
        chunk_bytes: The bytes of each chunk but the last, which may be shorter.
        chunk_digests: The concatenated digests of the chunks.
    """

    id: bytes
    size: int
    chunk_bytes: int
    chunk_digests: bytes

    @property
    def digest(self) -> bytes:
        """BLAKE3-256 of the concatenated chunk digests."""
        return digest(self.chunk_digests)

    @property
    def count(self) -> int:
        """The number of chunks; an empty blob has none."""
        return len(self.chunk_digests) // DIGEST_BYTES

    def span(self, index: int) -> tuple[int, int]:
        """Return the offset and the length of a chunk."""
        offset = index * self.chunk_bytes
        return offset, min(self.chunk_bytes, self.size - offset)

    def matches(self, index: int, data: Buffer) -> bool:
        """Return whether `data` has the length and the digest of the chunk at `index`."""
        at = index * DIGEST_BYTES
        return len(data) == self.span(index)[1] and digest(data) == self.chunk_digests[at : at + DIGEST_BYTES]


class OutlineHasher:
    """Computes an outline incrementally, from buffers of any size.

    Args:
        chunk_bytes: See `BlobOutline`.
        on_bytes: Called with the hashed bytes, in order, so that one pass can also write them.
    """

    def __init__(self, chunk_bytes: int, on_bytes: Callable[[memoryview], object] = lambda part: None) -> None:
        self._chunk_bytes = chunk_bytes
        self._on_bytes = on_bytes
        self._whole = blake3.blake3()
        self._chunk = blake3.blake3()
        self._in_chunk = 0
        self._chunk_digests = bytearray()
        self.size = 0

    def update(self, data: Buffer) -> None:
        """Hash the next bytes.

        Raises:
            ValueError: The blob would have more than `CHUNKS_MAX` chunks.
        """
        rest = memoryview(data).cast("B")
        while rest:
            part, rest = rest[: self._chunk_bytes - self._in_chunk], rest[self._chunk_bytes - self._in_chunk :]
            self._whole.update(part)
            self._chunk.update(part)
            self._on_bytes(part)
            self.size += len(part)
            self._in_chunk += len(part)
            if self._in_chunk == self._chunk_bytes:
                self._end_chunk()

    def finish(self) -> BlobOutline:
        if self._in_chunk:
            self._end_chunk()
        return BlobOutline(self._whole.digest(), self.size, self._chunk_bytes, bytes(self._chunk_digests))

    def _end_chunk(self) -> None:
        if len(self._chunk_digests) >= CHUNKS_MAX * DIGEST_BYTES:
            raise ValueError(f"it has more than {CHUNKS_MAX} pieces of {self._chunk_bytes} bytes")
        self._chunk_digests += self._chunk.digest()
        self._chunk = blake3.blake3()
        self._in_chunk = 0
