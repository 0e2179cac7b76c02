"""The blobs that this node holds, and the system service `fdn.blob` that serves them.

Held blobs are reference-counted. A blob stays until it is released as often as it was created, or until the node stops.
Readers do not count: releasing a blob ends the downloads of other nodes, and they report that.
"""

from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.blobs.disk_threads import BlobThreadPool
from fdn.errors import BadRequest, NotFound, Overloaded
from fdn.handlers.services import Service
from fdn.messages.blob_outline import DIGEST_BYTES, BlobOutline, Buffer

if TYPE_CHECKING:
    from fdn.blobs.content import BlobContent

__all__ = (
    "OUTLINE_CHUNKS_MAX",
    "READ_BYTES_MAX",
    "BlobOutlineRequest",
    "BlobReadRequest",
    "BlobService",
    "BlobStatRequest",
    "HeldBlob",
    "HeldBlobs",
    "HoldingStats",
    "blob_requests",
)

READ_BYTES_MAX: Final = 8 * 1024 * 1024  # in one reply
OUTLINE_CHUNKS_MAX: Final = 16384  # digests in one reply: 512 KiB
_CONCURRENCY: Final = 16  # concurrent requests; further ones wait, or get `Overloaded` and retry
_MAILBOX_MAX: Final = 1024


class BlobStatRequest(msgspec.Struct, frozen=True):
    """The request `fdn.blob.stat`, for the size, the chunk size and the outline's digest of a held blob."""

    id: bytes


class BlobOutlineRequest(msgspec.Struct, frozen=True):
    """The request `fdn.blob.outline`, for the digests of `count` chunks from index `first`."""

    id: bytes
    first: int = 0
    count: int = OUTLINE_CHUNKS_MAX


class BlobReadRequest(msgspec.Struct, frozen=True):
    """The request `fdn.blob.read`, for a range of at most `READ_BYTES_MAX` bytes."""

    id: bytes
    offset: int
    length: int


@dataclass(frozen=True, slots=True)
class HoldingStats:
    """Counters and current sizes of the blobs that this node holds."""

    held: int  # blobs held
    held_bytes: int  # bytes of all held blobs
    memory_bytes: int  # bytes of the blobs held in memory
    reads: int
    bytes_read: int


def blob_requests(service: "BlobService") -> Service:
    """Return the system service `fdn.blob`, to register with the dispatcher."""
    return Service("fdn.blob", service, concurrency=_CONCURRENCY, mailbox_max=_MAILBOX_MAX, system=True)


class HeldBlob:
    """One held blob, and the counts that keep its content open.

    Attributes:
        holds: The number of holds.
        readers: The reads in progress. The file must stay open for them, or its descriptor could be reused for another
            file.
    """

    __slots__ = ("content", "holds", "outline", "readers")

    def __init__(self, outline: BlobOutline, content: "BlobContent") -> None:
        self.outline = outline
        self.content = content
        self.holds = 1
        self.readers = 0

    def close_unused(self) -> None:
        """Close the content if no holder or reader needs it."""
        if not self.holds and not self.readers:
            self.content.close()


class HeldBlobs:
    """The reference-counted table of the blobs that one node holds.

    Args:
        held_max: The limit on the number of held blobs.
        memory_bytes_max: The limit on the bytes of the blobs that are held in memory.
    """

    def __init__(self, held_max: int, memory_bytes_max: int) -> None:
        self._held_max = held_max
        self._memory_bytes_max = memory_bytes_max
        # By blob id. `_memory` is the bytes that these blobs keep in memory.
        self._held: dict[bytes, HeldBlob] = {}
        self._memory = 0
        self.reads = self.bytes_read = 0

    def check_capacity(self, memory: int = 0) -> None:
        """Raise `Overloaded` if another blob, with `memory` bytes in memory, would exceed a limit."""
        if len(self._held) >= self._held_max:
            raise Overloaded(
                f"this node holds {len(self._held)} blobs (blobs.held_max)",
                hint="release unused blobs: `async with`, or blob.release()",
            )
        if self._memory + memory > self._memory_bytes_max:
            raise Overloaded(
                f"{memory} bytes more in memory would exceed blobs.memory_bytes_max={self._memory_bytes_max}; "
                f"{self._memory} are held",
                hint="make the blob of a file, or release others",
            )

    def add(self, outline: BlobOutline, content: "BlobContent") -> None:
        """Hold a blob. If it is held already, count one more hold and close the duplicate `content`.

        Raises:
            Overloaded: See `check_capacity`; the content is closed then, too.
        """
        held = self._held.get(outline.id)
        if held is not None:
            held.holds += 1
            if held.content is not content:
                content.close()
            return
        try:
            self.check_capacity(content.memory)
        except Overloaded:
            content.close()
            raise
        self._held[outline.id] = HeldBlob(outline, content)
        self._memory += content.memory

    def release(self, blob_id: bytes) -> None:
        """Drop one hold on a blob. An unknown id is ignored, because the node may have stopped."""
        held = self._held.get(blob_id)
        if held is None:
            return
        held.holds -= 1
        if not held.holds:
            del self._held[blob_id]
            self._memory -= held.content.memory
            held.close_unused()

    def get(self, blob_id: bytes) -> HeldBlob | None:
        """Return the held blob with this id, or None."""
        return self._held.get(blob_id)

    def clear(self) -> None:
        """Release everything."""
        for held in self._held.values():
            held.holds = 0
            held.close_unused()
        self._held.clear()
        self._memory = 0

    def stats(self) -> HoldingStats:
        return HoldingStats(
            held=len(self._held),
            held_bytes=sum(held.outline.size for held in self._held.values()),
            memory_bytes=self._memory,
            reads=self.reads,
            bytes_read=self.bytes_read,
        )


class BlobService:
    """The handlers of `fdn.blob` (wire specification, section 11).

    Each public method serves the request of its name.
    """

    def __init__(self, holdings: HeldBlobs, node_name: str, threads: BlobThreadPool) -> None:
        self._holdings = holdings
        self._node_name = node_name
        self._threads = threads

    async def stat(self, request: BlobStatRequest) -> dict[str, Any]:
        outline = self._find(request.id).outline
        # On the wire, "piece" is the chunk size, and "outline" is the digest of the list of chunk digests.
        return {"size": outline.size, "piece": outline.chunk_bytes, "outline": outline.digest}

    async def outline(self, request: BlobOutlineRequest) -> bytes:
        outline = self._find(request.id).outline
        if request.first < 0 or not 0 < request.count <= OUTLINE_CHUNKS_MAX:
            raise BadRequest(
                f"digests of {request.count} pieces from {request.first}",
                hint=f"ask for 1 to {OUTLINE_CHUNKS_MAX} at once",
            )
        return outline.chunk_digests[request.first * DIGEST_BYTES : (request.first + request.count) * DIGEST_BYTES]

    async def read(self, request: BlobReadRequest) -> Buffer:
        held = self._find(request.id)
        offset, length, size = request.offset, request.length, held.outline.size
        if offset < 0 or not 0 < length <= READ_BYTES_MAX or offset + length > size:
            raise BadRequest(
                f"bytes {offset} to {offset + length} of a blob of {size}",
                hint=f"ask for 1 to {READ_BYTES_MAX} bytes that it has",
            )
        held.readers += 1
        try:
            # `blocks` says that a read may block, as that of a file does.
            if held.content.blocks:
                data = await self._threads.run(held.content.read, offset, length)
            else:
                data = held.content.read(offset, length)
        finally:
            held.readers -= 1
            held.close_unused()
        self._holdings.reads += 1
        self._holdings.bytes_read += length
        return data

    def _find(self, blob_id: bytes) -> HeldBlob:
        found = self._holdings.get(blob_id)
        if found is None:
            raise NotFound(
                f"node {self._node_name!r} does not hold blob {blob_id.hex()[:64]}",
                hint="the blob was released, or its holder restarted; ask for a new reference",
            )
        return found
