"""Converts numpy arrays to and from their wire form: type, shape and octets (`docs/spec/0001-wire.md`, section 4.10).

numpy is imported when the first array is sent or taken, and never by a process that does neither.
"""

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.values.dtypes import is_structure, read_dtype, used_octets, write_dtype

if TYPE_CHECKING:
    import numpy

__all__ = ("describe", "is_array", "is_array_type", "own_octets", "plain_scalar", "rebuild")

_DIMENSIONS_MAX: Final = 32


def is_array(value: object) -> bool:
    """Whether `value` is an array that can be sent. Subclasses that mean more (masked arrays) are not."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) in (numpy.ndarray, numpy.memmap, numpy.recarray)


def is_array_type(kind: object) -> bool:
    """Whether a class is that of arrays."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and (kind is numpy.ndarray or kind is numpy.recarray)


def plain_scalar(value: object) -> Any:
    """The Python number that a numpy scalar is; None if it is none."""
    numpy = sys.modules.get("numpy")
    return value.item() if numpy is not None and isinstance(value, numpy.number | numpy.bool_) else None


def describe(array: "numpy.ndarray[Any, Any]") -> tuple[str, tuple[int, ...], str, memoryview]:
    """Take an array apart.

    Returns:
        Its dtype (`<f8`), its shape, the order of its elements (`C` or `F`) and its octets: a view where the array is
        contiguous, else a constant copy.

    Raises:
        TypeError: Its dtype cannot be sent.
    """
    import numpy

    dtype = write_dtype(array.dtype, is_record_array=type(array) is numpy.recarray)
    if not array.flags.forc:
        array = numpy.array(array, order="C")
        _clear_gaps(array.reshape(-1).view(numpy.uint8), array.dtype)
        array.flags.writeable = False
    order = "C" if array.flags.c_contiguous else "F"
    flat = numpy.asarray(array).reshape(-1, order="F" if order == "F" else "C")
    return dtype, array.shape, order, numpy.ascontiguousarray(flat).view(numpy.uint8).data


def own_octets(octets: memoryview, dtype: Any) -> bytes | bytearray:
    """Copy the octets of an array, with zeros between the fields of a structure, so that equal arrays encode alike."""
    if not is_structure(dtype):
        return bytes(octets)
    copy = bytearray(octets)
    _clear_gaps(sys.modules["numpy"].asarray(memoryview(copy)), dtype)
    return copy


def _clear_gaps(octets: Any, dtype: Any) -> None:
    """Numpy copies only the fields of a structure, and leaves former contents of the memory between them."""
    if is_structure(dtype) and len(octets) and not (mask := used_octets(dtype)).all():
        octets.reshape(-1, dtype.itemsize)[...] &= mask


def rebuild(dtype: object, shape: object, order: object, data: bytes | memoryview) -> "numpy.ndarray[Any, Any]":
    """An array over `data`, which is not copied. It cannot be written to.

    Raises:
        ValueError: This does not describe an array of that size, or not one that may be received.
    """
    if order not in ("C", "F"):
        raise ValueError(f"an array of order {order!r:.40}")
    if not isinstance(shape, Sequence) or len(shape) > _DIMENSIONS_MAX:
        raise ValueError(f"an array of shape {shape!r:.80}")
    if not all(type(length) is int and 0 <= length < 1 << 48 for length in shape):
        raise ValueError(f"an array of shape {shape!r:.80}")
    import numpy

    kind, is_record_array = read_dtype(dtype)
    if math.prod(shape) * kind.itemsize != len(data):
        raise ValueError(f"an array of dtype {dtype!s:.80} and shape {tuple(shape)} in {len(data)} octets")
    flat = numpy.frombuffer(memoryview(data).toreadonly(), kind) if data else numpy.empty(0, kind)
    array: numpy.ndarray[Any, Any] = flat.reshape(tuple(shape), order="F" if order == "F" else "C")
    return array.view(numpy.recarray) if is_record_array else array
