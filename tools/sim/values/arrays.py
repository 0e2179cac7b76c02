"""Draws the numpy arrays of `sim values`, and compares them. It uses nothing of fdn."""

import random
from typing import Any, Final

import numpy

__all__ = ("draw_array", "is_same_array")

_LEAVES: Final = (
    "b1",
    "i1",
    "u2",
    "i4",
    "u8",
    "f2",
    "f4",
    "f8",
    "c16",
    "M8[ns]",
    "m8[D]",
    "U1",
    "U7",
    "S1",
    "S5",
    "V3",
)
_NAMES: Final = ("id", "größe", "__proto__", "a b", 'quote"', "f0", "x.y", "\U0001f600", "fields")
_TEXTS: Final = ("", "a", "Jos\xe9", "\U0010ffff\0z", "needs fdn 0.5: ")
_LARGE_BYTES: Final = 100_000  # such an array travels as an attachment


def draw_array(rng: random.Random) -> Any:
    """Draw an array of numbers, text or structures, in any layout, and small or large."""
    dtype = _draw_dtype(rng, 3)
    shape = rng.choice(((), (0,), (1,), (5,), (3, 0), (2, 3), (2, 3, 2), (2, _LARGE_BYTES // dtype.itemsize + 1)))
    array = numpy.empty(shape, dtype, order=rng.choice(("C", "F")))
    for leaf in _leaves(array):
        if leaf.dtype.kind == "U":
            leaf[...] = numpy.resize(rng.sample(_TEXTS, 3), leaf.shape)
        else:
            octets = rng.randbytes(leaf.nbytes)
            source = (
                numpy.frombuffer(octets, "u1") % 2 if leaf.dtype.kind == "b" else numpy.frombuffer(octets, leaf.dtype)
            )
            leaf[...] = source.reshape(leaf.shape)
    if shape and rng.random() < 0.3:
        array = array[..., :: rng.choice((2, -1))]
    return array.view(numpy.recarray) if dtype.names and rng.random() < 0.4 else array


def is_same_array(one: Any, other: Any) -> bool:
    """Whether two arrays have the same class, shape and layout of fields, and the same bits in each field."""
    if type(one) is not type(other) or (one.shape, one.dtype) != (other.shape, other.dtype):
        return False
    if one.dtype.isalignedstruct != other.dtype.isalignedstruct:
        return False
    return [it.tobytes() for it in _leaves(one)] == [it.tobytes() for it in _leaves(other)]


def _draw_dtype(rng: random.Random, depth: int) -> Any:
    if rng.random() >= depth * 0.25:
        return numpy.dtype(rng.choice(_LEAVES)).newbyteorder(rng.choice(("<", ">")))
    names = rng.sample(_NAMES, rng.randint(1, 4))
    formats = [numpy.dtype((_draw_dtype(rng, depth - 1), rng.choice(((), (), (2,), (2, 3))))) for _ in names]
    if rng.random() < 0.6:
        return numpy.dtype([*zip(names, formats, strict=True)], align=rng.random() < 0.5)
    offsets = [0] * len(names)
    end = 0
    for index in rng.sample(range(len(names)), len(names)):
        offsets[index] = end + rng.randrange(4)
        end = offsets[index] + formats[index].itemsize
    return numpy.dtype({"names": names, "formats": formats, "offsets": offsets, "itemsize": end + rng.randrange(4)})


def _leaves(array: Any) -> list[Any]:
    plain = numpy.asarray(array)
    return [it for name in plain.dtype.names for it in _leaves(plain[name])] if plain.dtype.names else [plain]
