"""The blob store of one node: it creates and holds blobs, and fetches them from other nodes.

It implements the operations of `fdn.Blob`. `fdn.blobs.held_blobs` serves held blobs to other nodes,
`fdn.blobs.download` downloads chunks, and `fdn.blobs.partial_file` writes them to a file.

A blob's id is the BLAKE3 digest of its content. Its *outline* lists the digests of its chunks, which the settings call
pieces. A *reference* names a blob and its *holders*, the nodes that serve it.
"""

import asyncio
import contextlib
import os
import random
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Sequence,
)
from threading import get_ident
from typing import TYPE_CHECKING, Any

import blake3

from fdn.blobs.disk_threads import BlobThreadPool
from fdn.blobs.download import BlobFetch, BlobFetcher, SendBlobRequest
from fdn.blobs.held_blobs import BlobService, HeldBlobs, HeldSource
from fdn.errors import BadRequest
from fdn.messages.blob import Blob, Progress, backends_of
from fdn.messages.blob_outline import BlobOutline, Buffer
from fdn.messages.blob_reference import Reference
from fdn.settings import BlobSettings

if TYPE_CHECKING:
    from fdn.blobs.content import BlobContent
    from fdn.blobs.stats import BlobsStats

__all__ = ("BlobSource", "NodeBlobStore")

BlobSource = (
    str
    | os.PathLike[str]
    | bytes
    | bytearray
    | memoryview
    | Iterable[bytes | bytearray | memoryview]
    | AsyncIterable[bytes | bytearray | memoryview]
)
_PATH_TYPES = (str, os.PathLike)


class NodeBlobStore:
    """Holds and fetches one node's blobs.

    Call all methods but `release` on the data plane's loop; disk I/O uses threads.

    Args:
        name: This node's name, for error messages.
        send_request: Sends a `fdn.blob.*` request to a node.
        others: Returns the ids of the members that can be reached now.

    Attributes:
        service: The handler of `fdn.blob.*` requests.
    """

    def __init__(
        self,
        node: str,
        name: str,
        settings: BlobSettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        send_request: SendBlobRequest,
        others: Callable[[], Sequence[str]],
        is_member: Callable[[str], bool],
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._node = node
        self._settings = settings
        self._loop = loop
        self._thread = get_ident()
        self._is_member = is_member
        self._threads = BlobThreadPool()
        self._holdings = HeldBlobs(settings.held_max, settings.memory_bytes_max)
        self._fetcher = BlobFetcher(send_request, others, settings, loop, rng, sleep)
        self.service = BlobService(self._holdings, name, self._threads)
        # A `Blob` that arrives in a message finds its store in this list of the loop's stores.
        backends_of(loop).append(self)

    async def make(self, source: BlobSource) -> Blob:
        """Create a blob from a path, a buffer or an iterable of buffers, and hold it on this node.

        Raises:
            OSError: The file cannot be read, or the iterable cannot be spooled to disk.
            Conflict: The file changed while it was read.
            Overloaded: The node holds too many blobs, or too many bytes in memory.
            BadRequest: The source has an unsupported type, or too many chunks.
        """
        self._holdings.check_capacity()
        try:
            content, outline = await self._open_and_hash(source)
        except ValueError as error:
            raise BadRequest(f"cannot create a blob: {error}", hint="raise blobs.piece_bytes") from error
        hold = self._holdings.add(outline, content)
        reference = Reference(outline.id, outline.size, outline.chunk_bytes, outline.digest, (self._node,))
        return Blob(reference, self, times=1, hold=hold)

    def knows_holder(self, reference: Reference) -> bool:
        return any(self._is_member(node) for node in reference.holders)

    async def chunks(self, reference: Reference) -> AsyncGenerator[Buffer]:
        from fdn.blobs.partial_file import wrong_reference

        transfer = BlobFetch(self._fetcher, reference)
        whole = blake3.blake3()
        async with contextlib.aclosing(transfer.chunks(await transfer.outline())) as chunks:
            async for chunk in chunks:
                whole.update(chunk)
                yield chunk
        if whole.digest() != reference.id:
            raise wrong_reference(reference.id, whole.digest())

    async def read(self, reference: Reference, progress: Progress | None) -> memoryview:
        if reference.size > self._settings.read_bytes_max:
            raise BadRequest(
                f"a blob of {reference.size} bytes exceeds blobs.read_bytes_max={self._settings.read_bytes_max}",
                hint="save it to a file, or take it piece by piece",
            )
        received = 0
        buffer = memoryview(b"")
        async for chunk in self.chunks(reference):
            if not received:  # allocate only now: a size that a peer merely claims must reserve no memory
                buffer = memoryview(bytearray(reference.size))
            buffer[received : received + len(chunk)] = chunk
            received += len(chunk)
            if progress is not None:
                progress(received, reference.size)
        return buffer.toreadonly()

    async def save(
        self, reference: Reference, path: str | os.PathLike[str], progress: Progress | None, hold: bool
    ) -> HeldSource | None:
        from fdn.blobs.content import FileContent
        from fdn.blobs.partial_file import PartFile

        if hold:
            self._holdings.check_capacity()
        transfer = BlobFetch(self._fetcher, reference)
        outline = await transfer.outline()
        # `part` keeps the valid chunks of an earlier attempt, and the download resumes after those `part.chunks`.
        part = await self._threads.run(PartFile, path, outline)
        try:
            if progress is not None:
                progress(part.size, reference.size)
            async with contextlib.aclosing(transfer.chunks(outline, part.chunks)) as chunks:
                async for chunk in chunks:
                    await self._threads.run(part.append, chunk)
                    if progress is not None:
                        progress(part.size, reference.size)
            await self._threads.run(part.finish)
        finally:
            part.close()
        return self._holdings.add(outline, await self._threads.run(FileContent.open, path)) if hold else None

    def release(self, reference: Reference, hold: HeldSource) -> None:
        if get_ident() == self._thread:
            self._holdings.release(reference.id, hold)
        else:  # the caller's thread, in a program that uses `fdn.sync`
            self._loop.call_soon_threadsafe(self._holdings.release, reference.id, hold)

    @property
    def holds_any(self) -> bool:
        return not self._holdings.is_empty

    def transfers(self) -> int:
        """Return the number of running transfers from this node."""
        return self._holdings.transfers(self._loop.time())

    async def close(self) -> None:
        """Release all blobs, and stop the disk threads. Idempotent."""
        backends = backends_of(self._loop)
        if self in backends:
            backends.remove(self)
        self._holdings.clear()
        self._threads.close()

    def stats(self) -> "BlobsStats":
        from fdn.blobs.stats import BlobsStats

        return BlobsStats(self._holdings.stats(), self._fetcher.stats())

    async def _open_and_hash(self, source: Any) -> "tuple[BlobContent, BlobOutline]":
        """Open or spool a source, and hash it. Return its content and its outline."""
        from fdn.blobs.content import FileContent, MemoryContent

        chunk_bytes = self._settings.piece_bytes
        if isinstance(source, _PATH_TYPES):
            file = await self._threads.run(FileContent.open, source)
            try:
                return file, await self._threads.run(file.outline, chunk_bytes)
            except BaseException:
                file.close()
                raise
        if isinstance(source, AsyncIterable) or (isinstance(source, Iterable) and not _is_buffer(source)):
            return await self._spooled(source)
        try:
            memory = MemoryContent(source)
        except (TypeError, ValueError) as error:
            raise BadRequest(
                f"cannot create a blob from a {type(source).__name__}: {error}",
                hint="expected a path, a contiguous buffer, or an iterable of buffers",
            ) from error
        self._holdings.check_capacity(memory.memory)
        return memory, await self._threads.run(memory.outline, chunk_bytes)

    async def _spooled(self, source: Any) -> "tuple[BlobContent, BlobOutline]":
        from fdn.blobs.content import Spool

        spool = await self._threads.run(Spool, self._settings.spool_dir, self._settings.piece_bytes)
        try:
            async for part in _each(source):
                await self._threads.run(spool.write, part)
            return await self._threads.run(spool.finish)
        except BaseException:
            spool.close()
            raise


async def _each(source: Any) -> AsyncIterator[Buffer]:
    """Yield the buffers of a sync or async iterable. Close the iterable at the end if it is a generator."""
    try:
        if isinstance(source, AsyncIterable):
            async for part in source:
                yield part
        else:
            for part in source:
                yield part
    finally:
        if isinstance(source, AsyncGenerator):
            await source.aclose()
        elif isinstance(source, Generator):
            source.close()


def _is_buffer(source: object) -> bool:
    try:
        memoryview(source)  # type: ignore[arg-type]
    except TypeError:
        return False
    return True
