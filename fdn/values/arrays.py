"""Converts numpy arrays to and from their wire form: dtype, shape and bytes (`docs/spec/0001-wire.md`, section 4.10).

numpy is imported only when the first array is sent or received.
"""

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.values.dtypes import field_mask, is_structure, read_dtype, write_dtype
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    import numpy

__all__ = (
    "canonical_bytes",
    "describe",
    "is_array",
    "is_array_type",
    "listed",
    "plain_integer",
    "plain_scalar",
    "rebuild",
)

_DIMENSIONS_MAX: Final = 32
_FINE_UNITS: Final = ("ns]", "ps]", "fs]", "as]")  # the ends of the dtypes that are finer than Python's times
_NO_TIME: Final = "no datetime equals NaT; send None"


def is_array(value: object) -> bool:
    """Return whether `value` is an array that can be sent.

    A subclass with extra state, such as a masked array, is not. OpenCV's `Mat` is.
    """
    numpy = imported("numpy")
    kind: Any = type(value)
    if numpy is None or not issubclass(kind, numpy.ndarray):
        return False
    if kind in (numpy.ndarray, numpy.memmap, numpy.recarray) or kind is getattr(imported("cv2"), "Mat", None):
        return True
    has_state = getattr(value, "__dict__", None) or getattr(kind, "__slots__", None)
    return not has_state and getattr(kind, "__array_finalize__", None) is numpy.ndarray.__array_finalize__


def is_array_type(kind: object) -> bool:
    """Return whether `kind` is one of numpy's array classes `ndarray` and `recarray`."""
    numpy = imported("numpy")
    return numpy is not None and (kind is numpy.ndarray or kind is numpy.recarray)


def plain_scalar(value: object) -> Any:
    """Return the Python value of a numpy number, boolean or time, or of a pandas time. Otherwise return None.

    Raises:
        TypeError: The value is a time that no Python value equals.
    """
    if (numpy := imported("numpy")) is None:
        return None
    if not isinstance(value, numpy.number | numpy.bool_):
        return _numpy_time(value) if isinstance(value, numpy.datetime64) else _pandas_time(value)
    plain = listed(value)
    if isinstance(plain, str):
        raise TypeError(f"no timedelta equals {plain}; convert it with astype('timedelta64[us]'), or send an array")
    return plain


def plain_integer(value: Any) -> Any:
    """Return a numpy integer as an `int`, and any other value unchanged."""
    is_integer = getattr(getattr(value, "dtype", None), "kind", "") in ("i", "u") and not value.ndim
    return int(value) if is_integer else value


def _numpy_time(value: Any) -> Any:
    """Return the `date` or `datetime` that equals a `datetime64`. A week, month or year is no point in time."""
    if (plain := value.item()) is None:
        raise TypeError(_NO_TIME)
    if value.dtype.str.endswith(_FINE_UNITS) and (coarse := value.astype("M8[us]")) == value:
        plain = coarse.item()
    if isinstance(plain, int) or value.dtype.str.endswith(("Y]", "M]", "W]")):
        raise TypeError(
            "no datetime equals this datetime64; convert it with astype('datetime64[us]'), or send an array"
        )
    return plain


def _pandas_time(value: Any) -> Any:
    """Return the Python value that equals a `Timestamp` or `Timedelta`, or None for any other value."""
    if (pandas := imported("pandas")) is None:
        return None
    if value is pandas.NaT:
        raise TypeError(_NO_TIME)
    if isinstance(value, pandas.Timestamp) and not value.nanosecond:
        return value.to_pydatetime()
    if isinstance(value, pandas.Timedelta) and not value.nanoseconds:
        return value.to_pytimedelta()
    if isinstance(value, pandas.Timestamp | pandas.Timedelta):
        raise TypeError(f'a {type(value).__name__} travels without nanoseconds; send value.round("us")')
    return None


def listed(value: Any) -> Any:
    """Return `value.tolist()`, but a time span as a `timedelta`, or else as text with its unit.

    numpy gives a bare integer for nanoseconds, months and years.
    """
    if getattr(getattr(value, "dtype", None), "kind", "") != "m":
        return value.tolist()
    if value.ndim:
        return [listed(it) for it in value]
    if not isinstance(plain := value.item(), int):
        return plain
    if value.dtype.str.endswith(_FINE_UNITS) and (coarse := value.astype("m8[us]")) == value:
        return coarse.item()
    return str(value)


def describe(array: "numpy.ndarray[Any, Any]") -> tuple[str, tuple[int, ...], str, memoryview]:
    """Split an array into the components of its wire form.

    Returns:
        The dtype (such as `<f8`), the shape, the memory order (`C` or `F`) and the bytes. The bytes are a view of a
        contiguous array, or else a read-only copy.

    Raises:
        TypeError: The dtype cannot be sent.
    """
    import numpy

    dtype = write_dtype(array.dtype, is_record_array=type(array) is numpy.recarray)
    if not array.flags.forc:
        array = numpy.array(array, order="C")
        _zero_padding(array.reshape(-1).view(numpy.uint8), array.dtype)
        array.flags.writeable = False
    order = "C" if array.flags.c_contiguous else "F"
    flat = numpy.asarray(array).reshape(-1, order="F" if order == "F" else "C")
    return dtype, array.shape, order, numpy.ascontiguousarray(flat).view(numpy.uint8).data


def canonical_bytes(octets: memoryview, dtype: Any) -> memoryview | bytearray:
    """Return the bytes of an array. A structure's are a copy with zero padding, so that equal arrays encode alike."""
    if not is_structure(dtype):
        return octets
    copy = bytearray(octets)
    _zero_padding(sys.modules["numpy"].asarray(memoryview(copy)), dtype)
    return copy


def _zero_padding(octets: Any, dtype: Any) -> None:
    """Zero the padding between the fields of a structured dtype.

    numpy copies only the fields, and leaves the memory's former contents in the padding.
    """
    if is_structure(dtype) and len(octets) and not (mask := field_mask(dtype)).all():
        octets.reshape(-1, dtype.itemsize)[...] &= mask


def rebuild(dtype: object, shape: object, order: object, data: bytes | memoryview) -> "numpy.ndarray[Any, Any]":
    """Return a read-only array over `data`, without copying it. `setflags` can change that if `data` is writable.

    Raises:
        ValueError: The dtype, shape or order is not allowed, or does not match the size of `data`.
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
    flat = numpy.frombuffer(data, kind) if data else numpy.empty(0, kind)
    flat.flags.writeable &= not data
    array: numpy.ndarray[Any, Any] = flat.reshape(tuple(shape), order="F" if order == "F" else "C")
    return array.view(numpy.recarray) if is_record_array else array
