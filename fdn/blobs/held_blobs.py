"""The blobs that this node holds, and the system service `fdn.blob` that serves them.

Held blobs are reference-counted. A blob stays until it is released as often as it was created, or until the node stops.
Readers do not count: releasing a blob ends the downloads of other nodes, and they report that.
"""

import asyncio
import collections
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.blobs.disk_threads import BlobThreadPool
from fdn.errors import BadRequest, Conflict, NotFound, Overloaded
from fdn.handlers.services import Service
from fdn.messages.blob_outline import DIGEST_BYTES, BlobOutline, Buffer

if TYPE_CHECKING:
    from fdn.blobs.content import BlobContent
    from fdn.blobs.stats import HoldingStats

__all__ = (
    "OUTLINE_CHUNKS_MAX",
    "READ_BYTES_MAX",
    "BlobOutlineRequest",
    "BlobReadRequest",
    "BlobService",
    "BlobStatRequest",
    "HeldBlob",
    "HeldBlobs",
    "HeldSource",
    "blob_requests",
)

READ_BYTES_MAX: Final = 8 * 1024 * 1024  # in one reply
OUTLINE_CHUNKS_MAX: Final = 16384  # digests in one reply: 512 KiB
_CONCURRENCY: Final = 16  # concurrent requests; further ones wait, or get `Overloaded` and retry
_MAILBOX_MAX: Final = 1024
_SOURCES_MAX: Final = 8  # of one blob; each file costs a descriptor
_TRANSFERS_MAX: Final = 64  # the latest transfers of one blob, for which a drain waits
_ABANDONED_S: Final = 3.0  # a drain does not wait for a transfer that has been silent for this long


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


def blob_requests(service: "BlobService") -> Service:
    """Return the system service `fdn.blob`, to register with the dispatcher."""
    return Service("fdn.blob", service, concurrency=_CONCURRENCY, mailbox_max=_MAILBOX_MAX, system=True)


class HeldSource:
    """One file or buffer of a held blob, and the counts that keep it open.

    Attributes:
        holds: The number of holds.
        readers: The reads in progress. The file must stay open for them, or its descriptor could be reused for another
            file.
    """

    __slots__ = ("_replaced", "content", "holds", "readers")

    def __init__(self, content: "BlobContent") -> None:
        self.content = content
        self.holds = 0
        self.readers = 0
        self._replaced: list[BlobContent] = []  # former contents, which running reads may still use

    def replace(self, content: "BlobContent") -> None:
        """Serve this source's holds from an equal content."""
        self._replaced.append(self.content)
        self.content = content
        self.close_unused()

    def close_unused(self) -> None:
        """Close each content that no holder or reader needs."""
        while self._replaced and not self.readers:
            self._replaced.pop().close()
        if not self.holds and not self.readers:
            self.content.close()


class HeldBlob:
    """One held blob.

    Attributes:
        sources: The files and buffers with the blob's content, oldest first. Each lives as long as its own holds.
        transfers: For each unfinished transfer, the offset that it reads next, and the time of its last request.
    """

    __slots__ = ("outline", "sources", "transfers")

    def __init__(self, outline: BlobOutline) -> None:
        self.outline = outline
        self.sources: list[HeldSource] = []
        self.transfers: collections.deque[tuple[int, float]] = collections.deque(maxlen=_TRANSFERS_MAX)

    @property
    def memory(self) -> int:
        """The bytes that count against the memory limit. Equal buffers count once."""
        return max((source.content.memory for source in self.sources), default=0)

    def hold(self, content: "BlobContent") -> HeldSource:
        """Count a hold on the source for `content`, and return that source. Close a content that is not needed."""
        source = next((it for it in self.sources if it.content.origin == content.origin), None)
        if source is not None:
            content.close()
        elif len(self.sources) < _SOURCES_MAX:
            self.sources.append(source := HeldSource(content))
        else:  # the new content was just hashed, so it is the likeliest to be intact
            source = self.sources[-1]
            source.replace(content)
        source.holds += 1
        return source

    def on_read(self, offset: int, length: int, now: float) -> None:
        """Advance the transfer that reads at `offset`."""
        if (transfer := next((it for it in self.transfers if it[0] == offset), None)) is not None:
            self.transfers.remove(transfer)
        if offset + length < self.outline.size:
            self.transfers.append((offset + length, now))


class HeldBlobs:
    """The reference-counted table of the blobs that one node holds.

    Args:
        memory_bytes_max: The limit on the bytes of the blobs that are held in memory.
    """

    def __init__(self, held_max: int, memory_bytes_max: int) -> None:
        self._held_max = held_max
        self._memory_bytes_max = memory_bytes_max
        # By blob id. `_memory` is the bytes that these blobs keep in memory.
        self._held: dict[bytes, HeldBlob] = {}
        self._memory = 0
        self.reads = self.bytes_read = 0

    @property
    def is_empty(self) -> bool:
        return not self._held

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

    def add(self, outline: BlobOutline, content: "BlobContent") -> HeldSource:
        """Hold a blob, or hold it once more. Return the source to pass to `release`.

        Raises:
            Overloaded: See `check_capacity`; the content is closed then.
        """
        if (held := self._held.get(outline.id)) is None:
            try:
                self.check_capacity(content.memory)
            except Overloaded:
                content.close()
                raise
            held = self._held[outline.id] = HeldBlob(outline)
        self._memory -= held.memory
        source = held.hold(content)
        self._memory += held.memory
        return source

    def release(self, blob_id: bytes, source: HeldSource) -> None:
        """Drop one hold on a blob's source. An unknown source is ignored, because the node may have stopped."""
        held = self._held.get(blob_id)
        if held is None or source not in held.sources:
            return
        source.holds -= 1
        if not source.holds:
            self._memory -= held.memory
            held.sources.remove(source)
            self._memory += held.memory
            source.close_unused()
        if not held.sources:
            del self._held[blob_id]

    def transfers(self, now: float) -> int:
        """Return the number of running transfers. A transfer without a recent request counts as abandoned."""
        return sum(now - at < _ABANDONED_S for held in self._held.values() for _, at in held.transfers)

    def get(self, blob_id: bytes) -> HeldBlob | None:
        return self._held.get(blob_id)

    def clear(self) -> None:
        """Release everything."""
        for held in self._held.values():
            for source in held.sources:
                source.holds = 0
                source.close_unused()
        self._held.clear()
        self._memory = 0

    def stats(self) -> "HoldingStats":
        from fdn.blobs.stats import HoldingStats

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
        held = self._find(request.id)
        if request.first < 0 or not 0 < request.count <= OUTLINE_CHUNKS_MAX:
            raise BadRequest(
                f"digests of {request.count} pieces from {request.first}",
                hint=f"ask for 1 to {OUTLINE_CHUNKS_MAX} at once",
            )
        if not request.first:  # each transfer begins with this request
            held.transfers.append((0, asyncio.get_running_loop().time()))
        return held.outline.chunk_digests[request.first * DIGEST_BYTES : (request.first + request.count) * DIGEST_BYTES]

    async def read(self, request: BlobReadRequest) -> Buffer:
        held = self._find(request.id)
        offset, length, size = request.offset, request.length, held.outline.size
        if offset < 0 or not 0 < length <= READ_BYTES_MAX or offset + length > size:
            raise BadRequest(
                f"bytes {offset} to {offset + length} of a blob of {size}",
                hint=f"ask for 1 to {READ_BYTES_MAX} bytes that it has",
            )
        held.on_read(offset, length, asyncio.get_running_loop().time())
        data = await self._read_intact(held, offset, length)
        self._holdings.reads += 1
        self._holdings.bytes_read += length
        return data

    async def _read_intact(self, held: HeldBlob, offset: int, length: int) -> Buffer:
        """Read from the newest source that has not changed. Raise `Conflict` if all have."""
        changed: list[HeldSource] = []
        while True:
            source = next(it for it in reversed(held.sources) if it not in changed)
            source.readers += 1
            try:
                if source.content.blocks:
                    return await self._threads.run(source.content.read, offset, length)
                return source.content.read(offset, length)
            except Conflict:
                changed.append(source)
                if all(it in changed for it in held.sources):
                    held.transfers.clear()
                    raise
            finally:
                source.readers -= 1
                source.close_unused()

    def _find(self, blob_id: bytes) -> HeldBlob:
        found = self._holdings.get(blob_id)
        if found is None:
            raise NotFound(
                f"node {self._node_name!r} does not hold blob {blob_id.hex()[:64]}",
                hint="the blob was released, or its holder restarted; ask for a new reference",
            )
        return found
