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

from fdn._dataclass import dataclass

__all__ = ("DIGEST_BYTES", "PIECES_MAX", "PIECE_BYTES_MAX", "PIECE_BYTES_MIN", "Outline", "OutlineHasher", "digest")

DIGEST_BYTES: Final = 32
PIECE_BYTES_MIN: Final = 64 * 1024
PIECE_BYTES_MAX: Final = 8 * 1024 * 1024
PIECES_MAX: Final = 1 << 20  # an outline of 32 MiB; with chunks of 1 MiB, a blob of 1 TiB

Buffer = bytes | bytearray | memoryview


def digest(data: Buffer) -> bytes:
    """Return the BLAKE3-256 digest of `data`."""
    hashed: bytes = blake3.blake3(data).digest()
    return hashed


@dataclass(frozen=True, slots=True)
class Outline:
    """The digests of one blob.

    Attributes:
        id: BLAKE3-256 of the whole content.
        size: The bytes of the whole content.
        piece_bytes: The bytes of each chunk but the last, which may be shorter.
        pieces: The concatenated digests of the chunks.
    """

    id: bytes
    size: int
    piece_bytes: int
    pieces: bytes

    @property
    def digest(self) -> bytes:
        """BLAKE3-256 of the concatenated chunk digests."""
        return digest(self.pieces)

    @property
    def count(self) -> int:
        """The number of chunks; an empty blob has none."""
        return len(self.pieces) // DIGEST_BYTES

    def span(self, index: int) -> tuple[int, int]:
        """Return the offset and the length of a chunk."""
        offset = index * self.piece_bytes
        return offset, min(self.piece_bytes, self.size - offset)

    def matches(self, index: int, data: Buffer) -> bool:
        """Return whether `data` has the length and the digest of the chunk at `index`."""
        at = index * DIGEST_BYTES
        return len(data) == self.span(index)[1] and digest(data) == self.pieces[at : at + DIGEST_BYTES]


class OutlineHasher:
    """Computes an outline incrementally, from buffers of any size.

    Args:
        piece_bytes: See `Outline`.
        on_bytes: Called with the hashed bytes, in order, so that one pass can also write them.
    """

    def __init__(self, piece_bytes: int, on_bytes: Callable[[memoryview], object] = lambda part: None) -> None:
        self._piece_bytes = piece_bytes
        self._on_bytes = on_bytes
        self._whole = blake3.blake3()
        self._piece = blake3.blake3()
        self._in_piece = 0
        self._pieces = bytearray()
        self.size = 0

    def update(self, data: Buffer) -> None:
        """Hash the next bytes.

        Raises:
            ValueError: The blob would have more than `PIECES_MAX` chunks.
        """
        rest = memoryview(data).cast("B")
        while rest:
            part, rest = rest[: self._piece_bytes - self._in_piece], rest[self._piece_bytes - self._in_piece :]
            self._whole.update(part)
            self._piece.update(part)
            self._on_bytes(part)
            self.size += len(part)
            self._in_piece += len(part)
            if self._in_piece == self._piece_bytes:
                self._end_piece()

    def finish(self) -> Outline:
        """Return the outline of all hashed bytes."""
        if self._in_piece:
            self._end_piece()
        return Outline(self._whole.digest(), self.size, self._piece_bytes, bytes(self._pieces))

    def _end_piece(self) -> None:
        if len(self._pieces) >= PIECES_MAX * DIGEST_BYTES:
            raise ValueError(f"it has more than {PIECES_MAX} pieces of {self._piece_bytes} bytes")
        self._pieces += self._piece.digest()
        self._piece = blake3.blake3()
        self._in_piece = 0
