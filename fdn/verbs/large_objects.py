"""The methods of a node for large objects: blobs that other nodes fetch, and shared memory within one host."""

import math
import os
from typing import TYPE_CHECKING, Any

from fdn.assembly.builder import Assembly
from fdn.blobs.blob_store import BlobSource
from fdn.errors import BadRequest
from fdn.messages.blob import Blob, Progress
from fdn.values.arrays import plain_integer

if TYPE_CHECKING:
    import numpy

__all__ = ("NodeLargeObjectMethods",)


class NodeLargeObjectMethods(Assembly):
    """The methods of a node for large objects."""

    __slots__ = ()

    async def blob(self, source: BlobSource) -> Blob:
        """Create a blob: a large object that other nodes fetch on demand.

        The node holds the content until each blob made from it is released, or the node stops. Garbage collection does
        not release a blob. Files and buffers are not copied, so do not modify them. An iterable is spooled to a
        temporary file.

        Args:
            source: A path; a contiguous buffer; or an iterable or async iterable of buffers.

        Raises:
            OSError: Reading or spooling failed.
            Conflict: The file changed while it was read.
            Overloaded: The node has reached `blobs.held_max` or its memory limit for blobs.
            BadRequest: `source` has an unsupported type, or is too large.
        """
        self._check_running()
        return await self._blobs.make(source)

    async def read_blob(self, blob: Blob, progress: Progress | None = None) -> memoryview:
        """Fetch a blob into memory. `progress` runs on the node's loop. See `fdn.Blob.read`."""
        return await blob.read(progress)

    async def save_blob(
        self, blob: Blob, path: str | os.PathLike[str], progress: Progress | None = None, hold: bool = False
    ) -> None:
        """Fetch a blob into a file. `progress` runs on the node's loop. See `fdn.Blob.save`."""
        await blob.save(path, progress, hold)

    def shared_buffer(self, size: int) -> memoryview:
        """Allocate shared memory. Nodes on this host receive the buffer and its slices without a copy.

        Do not modify the buffer after sending it. The memory is freed when no process refers to it. Nodes on other
        hosts receive a copy.

        The node falls back to private memory on macOS, when shared memory is full, or beyond `shared.bytes_max`.
        `stats().shared.refused` counts these cases.

        This method is thread-safe. It blocks while it allocates, so use `asyncio.to_thread` for large buffers.

        Args:
            size: The size in bytes. A buffer under 64 KiB is always copied into the message.

        Raises:
            BadRequest: The size is negative.
        """
        self._guard.check()
        if self._state != "running":
            raise self._misuse_error()
        if size < 0:
            raise BadRequest(f"shared_buffer({size})", hint="expected a number of bytes")
        return self._shared_memory.allocate(size)

    def shared_array(self, shape: "int | tuple[int, ...]", dtype: Any = "float64") -> "numpy.ndarray[Any, Any]":
        """Allocate an uninitialised numpy array in a `shared_buffer`.

        Contiguous slices are also sent without a copy.

        Args:
            shape: The dimensions of the array.
            dtype: The numpy element type. Object types are not allowed.

        Raises:
            BadRequest: `shape` or `dtype` is invalid.
        """
        import numpy  # imported lazily, because numpy is slow to import

        try:
            kind = numpy.dtype(dtype)
            shape = plain_integer(shape)
            dimensions = (shape,) if isinstance(shape, int) else tuple(shape)
            if kind.hasobject or min(dimensions, default=0) < 0:
                raise ValueError("expected numbers in an array of no negative size")
            size = math.prod(dimensions) * kind.itemsize
        except (TypeError, ValueError) as error:
            raise BadRequest(f"shared_array({shape!r}, {dtype!r}): {error}", hint="as for numpy.empty") from error
        return numpy.frombuffer(self.shared_buffer(size), kind).reshape(dimensions)
