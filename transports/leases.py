"""Leases tell a pool of buffers when the last view of a buffer is gone, so that the pool may reuse the buffer.

A pool never hands out a view of the buffer itself. It hands out a view of a short-lived *exporter*, a `ctypes` array
over the same bytes, which holds a lease. Each slice, array and ZeroMQ frame keeps its exporter alive. All leases of a
buffer share one object, to which the buffer refers weakly. It ends with the last view, on any thread.
"""

import functools
import weakref
from typing import Any, Final

import msgspec

__all__ = ("BufferLease", "Leasable", "address_of")

_EXPORTER_TYPES_MAX: Final = 256  # one for each buffer size
_PY_BUFFER_WORDS: Final = 11  # the fields of the C struct `Py_buffer`, of which the first is the address


class BufferLease(msgspec.Struct, gc=False):
    """Keeps a buffer alive, and marks it as used.

    The garbage collector must not track a lease. It clears the weak references to a cycle before the cycle's finalizers
    run, and a finalizer may still read a view, or keep it.
    """

    memory: memoryview


class Leasable:
    """The mixin for a reusable `bytearray` or `mmap`. Its pool calls `is_leased` and `view` under one lock."""

    _leased: "weakref.ref[memoryview] | None" = None  # the `memory` of its leases
    _address = 0

    @property
    def address(self) -> int:
        """The address of the first byte."""
        self._address = self._address or address_of(self)
        return self._address

    @property
    def is_leased(self) -> bool:
        """Whether a result of `lease` or `view`, or anything derived from it, is alive."""
        return self._leased is not None and self._leased() is not None

    def lease(self) -> BufferLease:
        memory = None if self._leased is None else self._leased()
        if memory is None:
            memory = memoryview(self)  # type: ignore[arg-type]
            self._leased = weakref.ref(memory)
        return BufferLease(memory)

    def view(self) -> memoryview:
        """Return a view of the whole buffer that holds a lease. It is read-only if the buffer is."""
        lease = self.lease()
        # `from_buffer` would refuse read-only memory.
        exporter = _exporter_type(len(lease.memory)).from_address(self.address)
        exporter.lease = lease
        exporter.base = self  # as in a numpy array, so that one loop finds the owner of any view
        view = memoryview(exporter).cast("B")
        return view.toreadonly() if lease.memory.readonly else view


def address_of(buffer: object) -> int:
    """Return the address of a contiguous buffer's first byte."""
    import ctypes  # imported late, because most processes send no large message

    fields = (ctypes.c_void_p * _PY_BUFFER_WORDS)()
    # Indexing returns a function of its own, whose `argtypes` no other library has set.
    ctypes.pythonapi["PyObject_GetBuffer"](ctypes.py_object(buffer), fields, 0)
    address = fields[0] or 0
    ctypes.pythonapi["PyBuffer_Release"](fields)
    return address


@functools.lru_cache(_EXPORTER_TYPES_MAX)
def _exporter_type(size: int) -> Any:
    import ctypes

    class Exporter(ctypes.Array):  # type: ignore[type-arg]
        _type_ = ctypes.c_ubyte
        _length_ = size
        __hash__ = object.__hash__  # a view is hashable only if its exporter is

    return Exporter
