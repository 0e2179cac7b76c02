"""`fdn.Blob`: a large immutable object, named by its content."""

import os
import weakref
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from fdn.errors import Error
from fdn.messages.blob_outline import Buffer
from fdn.messages.blob_reference import HOLDERS_MAX, Reference

__all__ = ("Blob", "BlobBackend", "Progress", "backends_of")

# Gets the bytes present, and the total size.
Progress = Callable[[int, int], object]


class BlobBackend(Protocol):
    """The interface through which a `Blob` fetches and releases its content. Each node has one implementation."""

    def knows_holder(self, reference: Reference) -> bool:
        """Return whether one of the blob's holders is a known member."""

    def chunks(self, reference: Reference) -> AsyncIterator[Buffer]: ...

    async def read(self, reference: Reference, progress: Progress | None) -> memoryview: ...

    async def save(
        self, reference: Reference, path: str | os.PathLike[str], progress: Progress | None, hold: bool
    ) -> Any:
        """Save the content. With `hold`, return the hold to pass to `release`."""

    def release(self, reference: Reference, hold: Any) -> None: ...


_backends: "weakref.WeakKeyDictionary[AbstractEventLoop, list[BlobBackend]]" = weakref.WeakKeyDictionary()


def backends_of(loop: AbstractEventLoop) -> list[BlobBackend]:
    """Return the blob backends of the nodes on this loop. Each backend adds itself to the list, and removes itself."""
    return _backends.setdefault(loop, [])


class Blob:
    """A reference to a large object. Send it in any message; the receiver fetches the bytes on demand.

    ```python
    blob = await node.blob("model.bin")  # held by this node until it is released, or stops
    await node.call("train.load", blob)

    async def load(blob: fdn.Blob) -> None:  # on another node
        await blob.save("/var/cache/model.bin", progress=lambda done, size: ...)
    ```

    Blobs with equal content are equal. A received blob fetches through a node on the current event loop that sees a
    holder.

    Attributes:
        reference: The part of the blob that messages carry.
    """

    __slots__ = ("_backend", "_holds", "reference")

    def __init__(
        self, reference: Reference, home: BlobBackend | None = None, times: int = 0, hold: object = None
    ) -> None:
        self.reference = reference
        # None for a received blob; `_find_backend` then picks a node of the current loop.
        self._backend = home
        self._holds = [hold] * times  # the holds on the content that `release` must drop

    @property
    def id(self) -> str:
        """The BLAKE3-256 digest of the content, as 64 hex digits. It equals the output of `b3sum`."""
        return self.reference.id.hex()

    @property
    def size(self) -> int:
        """Bytes of the content."""
        return self.reference.size

    @property
    def holders(self) -> tuple[str, ...]:
        """The ids of the nodes that are known to hold the content."""
        return self.reference.holders

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Blob) and other.reference.id == self.reference.id

    def __hash__(self) -> int:
        return hash(self.reference.id)

    def __repr__(self) -> str:
        return f"<fdn.Blob {self.id[:12]} of {self.size} bytes, held by {', '.join(self.holders) or 'nobody'}>"

    async def __aenter__(self) -> "Blob":
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.release()

    def release(self) -> None:
        """Release this object's hold on the content, if any. Repeated calls are harmless.

        After the last release, running transfers switch to another holder or fail.
        """
        while self._holds and self._backend is not None:
            self._backend.release(self.reference, self._holds.pop())

    async def aclose(self) -> None:
        """Alias of `release`, for `contextlib.aclosing`."""
        self.release()

    def pieces(self) -> AsyncIterator[Buffer]:
        """Iterate over the verified pieces of the content, in order. Leaving the loop ends the transfer.

        Raises:
            NotFound: No node holds the blob.
            Unreachable: No holder was reachable for `blobs.patience_s`.
            DeadlineExceeded: The current `fdn.deadline` passed.
            Corrupt: Every holder sent wrong content.
        """
        return self._find_backend().chunks(self.reference)

    async def read(self, progress: Progress | None = None) -> memoryview:
        """Fetch and verify the content, and return a read-only buffer. Also raises the errors of `pieces`.

        Args:
            progress: Called on the event loop after each piece, with the bytes present and the total size.

        Raises:
            BadRequest: The blob exceeds `blobs.read_bytes_max`.
        """
        return await self._find_backend().read(self.reference, progress)

    async def save(self, path: str | os.PathLike[str], progress: Progress | None = None, hold: bool = False) -> None:
        """Fetch and verify the content, then replace `path` atomically. Also raises the errors of `pieces`.

        An interrupted transfer leaves `NAME.<id>.part` beside `path`. The next attempt resumes from that file.
        A file that is replaced keeps its permission bits.

        Args:
            path: The target file. Its folder must exist.
            progress: Called on the event loop after each piece, with the bytes present and the total size.
            hold: Serve the saved file to other nodes until `release`.

        Raises:
            Conflict: Another transfer is saving this blob to `path`.
            OSError: The file cannot be written.
        """
        backend = self._find_backend()
        held = await backend.save(self.reference, path, progress, hold)
        if hold:
            self._backend = backend
            self._holds.append(held)

    def held_by(self, *nodes: str) -> "Blob":
        """Return a copy of this blob that also lists `nodes` as holders."""
        holders = tuple(dict.fromkeys((*self.holders, *nodes)))[:HOLDERS_MAX]
        reference = Reference(
            self.reference.id, self.reference.size, self.reference.piece, self.reference.outline, holders
        )
        return Blob(reference, self._backend)

    def _find_backend(self) -> BlobBackend:
        if self._backend is not None:
            return self._backend
        backends = backends_of(get_running_loop())
        if not backends:
            raise Error(
                "no node runs on this event loop, so nothing can fetch a blob",
                hint="use the blob on the node's event loop; a worker process has no node, so save the blob "
                "in a handler without processes=, and pass the path to the worker",
            )
        return next((backend for backend in backends if backend.knows_holder(self.reference)), backends[0])
