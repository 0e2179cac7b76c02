"""Converts the dtype of a numpy array to and from its wire form (`docs/spec/0001-wire.md`, section 4.10).

A numeric dtype travels as numpy's type string, such as `<f8`. An *extended* dtype is fixed-width text or a structure.
It travels as a prefix, followed by a type string or by JSON.

Object dtypes have no wire form, because their bytes are pointers. A peer's type string reaches numpy's parser only if
it matches a pattern in this module.
"""

import math
import re
from typing import Any, Final

__all__ = ("FEATURE", "field_mask", "find_extended", "is_extended", "is_structure", "read_dtype", "write_dtype")

FEATURE: Final = "dtypes"  # the feature in a client's HELLO that says that it accepts extended dtypes
# The prefix of an extended dtype. An older receiver quotes the dtype in its error, which thus names the remedy.
_EXTENDED: Final = "needs fdn 0.5: "
_HEAD_BYTES: Final = 32  # the dtype begins within this many bytes of an array's MessagePack extension
# The kinds of numbers, with their size in bytes. A timedelta (m) or a datetime (M) may have a unit.
_PLAIN_KINDS: Final = ("b1", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8", "c8", "c16", "m8", "M8")
_UNITS: Final = ("Y", "M", "W", "D", "h", "m", "s", "ms", "us", "ns", "ps", "fs", "as")
_KINDS: Final = (*_PLAIN_KINDS, *(f"{kind}8[{unit}]" for kind in "mM" for unit in _UNITS))
_NUMBERS: Final = frozenset(byte_order + kind for byte_order in "|<>" for kind in _KINDS)
# fixed-width Unicode (U), bytes (S) or raw data (V), with its length; `re` compiles it at the first use
_TEXT: Final = r"(?:[<>]U|\|[SV])[1-9][0-9]{0,7}"
_ITEM_BYTES_MAX: Final = 1 << 30  # numpy 1 computes sizes and offsets in 32 bits
_LENGTH_MAX: Final = 1024 * 1024  # of a wire form, in characters
_DEPTH_MAX: Final = 16
_DIMENSIONS_MAX: Final = 32

# searches any MessagePack; text and bytes can cause false positives
find_extended: Final = re.compile(_EXTENDED.encode()).search


def is_extended(data: bytes | memoryview) -> bool:
    """Return whether the data of an array's MessagePack extension has an extended dtype."""
    return find_extended(data, 0, _HEAD_BYTES) is not None


def is_structure(dtype: Any) -> bool:
    """Return whether a dtype is structured. A numeric dtype with named parts counts as a number."""
    return dtype.names is not None and dtype.kind == "V"


def write_dtype(dtype: Any, *, is_record_array: bool = False) -> str:
    """Return the wire form of a numpy dtype.

    Raises:
        TypeError: The dtype cannot be sent.
    """
    plain: str = dtype.str
    if plain in _NUMBERS:
        return plain
    import json  # imported lazily, to keep the start of a client fast

    try:
        form = _form_of(dtype, _DEPTH_MAX)
        if isinstance(form, str):
            return _EXTENDED + form
        text = json.dumps(form | {"recarray": True} if is_record_array else form, separators=(",", ":"))
        if len(text) > _LENGTH_MAX:
            raise ValueError("the description of its fields exceeds 1 MiB")
    except ValueError as error:
        raise TypeError(
            f"arrays of dtype {dtype!s:.200} cannot be sent: {error}; "
            "convert it to numbers, truth values, times in a plain unit such as [m], "
            "text of a fixed width, or fields of these"
        ) from None
    return _EXTENDED + text


def read_dtype(text: object) -> tuple[Any, bool]:
    """Return the numpy dtype of a wire form, and whether its array is a record array.

    Raises:
        ValueError: `text` is not a valid wire form.
    """
    import numpy

    if isinstance(text, str) and text in _NUMBERS:
        return numpy.dtype(text), False
    import json

    try:
        if not isinstance(text, str) or not text.startswith(_EXTENDED) or len(text) > len(_EXTENDED) + _LENGTH_MAX:
            raise ValueError("this version of fdn does not know it")
        rest = text.removeprefix(_EXTENDED)
        if not rest.startswith("{"):
            return _dtype_of(rest, _DEPTH_MAX), False
        form = json.loads(rest)
        return _dtype_of(form, _DEPTH_MAX), form.get("recarray") is True
    except (ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"an array of dtype {text!r:.80}: {error!s:.200}") from None


def field_mask(dtype: Any) -> Any:
    """Return a byte mask for one element: 255 for each byte that belongs to a field, and 0 for padding."""
    import numpy

    if not is_structure(dtype.base):
        return numpy.full(dtype.itemsize, 255, numpy.uint8)
    # a field that is itself an array of structures
    if dtype.subdtype is not None:
        return numpy.tile(field_mask(dtype.base), math.prod(dtype.shape))
    mask = numpy.zeros(dtype.itemsize, numpy.uint8)
    for name in dtype.names:
        inner, offset, *_ = dtype.fields[name]
        mask[offset : offset + inner.itemsize] |= field_mask(inner)
    return mask


def _form_of(dtype: Any, depth: int) -> Any:
    """Describe a dtype as a type string, or a structure as a dict for JSON. `depth` is the nesting still allowed."""
    if not is_structure(dtype):
        # A dtype of another package may pose as raw bytes.
        if not (dtype.str in _NUMBERS or re.fullmatch(_TEXT, dtype.str)) or dtype != dtype.str:
            raise ValueError(f"{dtype!s:.40} has no wire form")
        return dtype.str
    _check_structure(dtype.itemsize, depth)
    fields = []
    for name in dtype.names:
        # a title is numpy's optional second name of a field
        inner, offset, *title = dtype.fields[name]
        field = {"name": name, "dtype": _form_of(inner.base, depth - 1), "offset": offset}
        if inner.shape:
            field["shape"] = _checked_shape(inner.shape)
        if title and title[0] is not None:
            if not isinstance(title[0], str):
                raise ValueError(f"the title of the field {name!r} is no text")
            field["title"] = title[0]
        fields.append(field)
    form = {"fields": fields, "itemsize": dtype.itemsize}
    return form | {"aligned": True} if dtype.isalignedstruct else form


def _dtype_of(form: Any, depth: int) -> Any:
    """Build the dtype that `_form_of` has described, and validate it. `depth` is the nesting still allowed."""
    import numpy

    match form:
        case str() if form in _NUMBERS or re.fullmatch(_TEXT, form):
            return numpy.dtype(form)
        case {"fields": list(fields), "itemsize": int(itemsize)}:
            _check_structure(itemsize, depth)
            described = {
                "formats": [_field_dtype(it, itemsize, depth - 1) for it in fields],
                "names": [it["name"] for it in fields],
                "offsets": [it["offset"] for it in fields],
                "titles": [it.get("title") for it in fields],
                "itemsize": itemsize,
            }
            return numpy.dtype(described, align=form.get("aligned") is True)  # type: ignore[call-overload]
    raise ValueError(f"{form!r:.40} is neither an allowed type nor a structure")


def _field_dtype(field: Any, itemsize: int, depth: int) -> Any:
    import numpy

    match field:
        case {"name": str(name), "dtype": form, "offset": int(offset)} if isinstance(field.get("title", ""), str):
            dtype = _dtype_of(form, depth)
            shape = _checked_shape(field.get("shape", []))
            if not 0 <= offset <= itemsize - dtype.itemsize * math.prod(shape):
                raise ValueError(f"the field {name!r:.40} lies outside its element")
            return numpy.dtype((dtype, shape)) if shape else dtype
    raise ValueError(f"{field!r:.40} is no field")


def _check_structure(itemsize: int, depth: int) -> None:
    if not depth:
        raise ValueError(f"its fields are nested more than {_DEPTH_MAX} levels deep")
    if not 0 < itemsize <= _ITEM_BYTES_MAX:
        raise ValueError(f"an element has {itemsize} bytes, and not 1 byte to 1 GiB")


def _checked_shape(shape: Any) -> tuple[int, ...]:
    is_short = isinstance(shape, list | tuple) and len(shape) <= _DIMENSIONS_MAX
    if not is_short or not all(type(length) is int and length > 0 for length in shape):
        raise ValueError(f"a field has the shape {shape!r:.40}")
    return tuple(shape)
