"""What is large: blobs that others fetch, and memory that nodes of one host share."""

import math
from typing import TYPE_CHECKING, Any

from fdn.assembly import Assembly
from fdn.blobs.blobs import BlobSource
from fdn.errors import BadRequest
from fdn.messages.blob import Blob

if TYPE_CHECKING:
    import numpy

__all__ = ("ObjectVerbs",)


class ObjectVerbs(Assembly):
    """A node as far as it holds large objects."""

    __slots__ = ()

    async def blob(self, source: BlobSource) -> Blob:
        """Make a large object of a file, a buffer, or whatever yields buffers, and hold it for others to fetch.

        It is held until it is released (`async with`, or `release`) as often as it was made, or the node stops; that
        nobody here refers to the `Blob` any more does not end it. A file is read where it lies, and must stay as it is.
        A buffer is not copied, and must not be changed. What an iterable yields is kept in a file without a name.

        Args:
            source: A path; a contiguous buffer; or an iterable or async iterable of buffers.

        Raises:
            OSError: The file cannot be read, or what comes cannot be kept.
            Conflict: The file changed while it was read.
            Overloaded: This node holds `blobs.held_max`, or too much in memory.
            BadRequest: It is none of these, or too large.
        """
        self._check_running()
        return await self._blobs.make(source)

    def shared_buffer(self, size: int) -> memoryview:
        """Memory to be filled and sent: nodes of this host get it, and slices of it, as a handle, without a copy.

        What is sent must not be changed afterwards: receivers see the same memory. It is given back when nothing in any
        process refers to it. Nodes elsewhere get the bytes in frames; so does everybody where there is no shared
        memory (macOS), it is full, or `shared.bytes_max` is reached: this is then memory of the process's own, and
        `stats().shared.refused` counts.

        May be called from any thread. A GiB of new memory takes about a third of a second; for large ones, prefer
        `await asyncio.to_thread(node.shared_buffer, size)`.

        Args:
            size: Bytes. Less than 64 KiB always goes inside the message.

        Raises:
            BadRequest: The size is negative.
        """
        self._guard.check()
        if self._state != "running":
            raise self._out_of_place()
        if size < 0:
            raise BadRequest(f"shared_buffer({size})", hint="expected a number of bytes")
        return self._sharing.allocate(size)

    def shared_array(self, shape: "int | tuple[int, ...]", dtype: Any = "float64") -> "numpy.ndarray[Any, Any]":
        """A numpy array in memory as `shared_buffer` gives it; its content is anything at first.

        Slices that are contiguous go as handles too; others, and those of arrays of objects, as anywhere else.

        Args:
            shape: As for `numpy.empty`.
            dtype: As for `numpy.empty`.

        Raises:
            BadRequest: There can be no such array.
        """
        import numpy  # whoever does not use it does not pay for it

        try:
            kind = numpy.dtype(dtype)
            dimensions = (shape,) if isinstance(shape, int) else tuple(shape)
            if kind.hasobject or min(dimensions, default=0) < 0:
                raise ValueError("expected numbers in an array of no negative size")
            size = math.prod(dimensions) * kind.itemsize
        except (TypeError, ValueError) as error:
            raise BadRequest(f"shared_array({shape!r}, {dtype!r}): {error}", hint="as for numpy.empty") from error
        return numpy.frombuffer(self.shared_buffer(size), kind).reshape(dimensions)
