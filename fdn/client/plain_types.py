"""Checks values against plain annotations, such as `int` or `list[str]`, without msgspec and without a copy.

A check fails only where a type checker would report an error. So an `int` passes as a `float`, and a `bool` as an
`int`. A check reads neither the fields of a `TypedDict` nor the values of a `Literal`.
"""

import itertools
import types
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

__all__ = ("checker_for", "classes_of", "is_plain")

_UNIONS: Final = (typing.Union, types.UnionType)
_PLAIN: Final = (Any, object, type(None), bool, int, float, str, bytes, list, dict, Mapping, Sequence, *_UNIONS)
_WIDER: Final[dict[Any, tuple[type, ...]]] = {
    Any: (object,),
    float: (float, int),
    bytes: (bytes, bytearray, memoryview),
}


def is_plain(hint: Any) -> bool:
    """Return whether a handler receives values of this type as they arrive."""
    origin = typing.get_origin(hint)
    if origin is typing.Literal or typing.is_typeddict(hint) or isinstance(hint, typing.TypeVar):
        return True
    return (origin or hint) in _PLAIN and all(map(is_plain, typing.get_args(hint)))


def classes_of(hint: Any) -> tuple[type, ...]:
    """Return the classes all of whose instances fit a plain type. A container with typed items has none."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in _UNIONS:
        return tuple(kind for each in arguments for kind in classes_of(each))
    if origin is typing.Literal:
        return tuple(type(getattr(each, "value", each)) for each in arguments)  # an enum's member arrives as its value
    if isinstance(hint, typing.TypeVar):
        return (object,)
    if typing.is_typeddict(hint):
        return (dict,)
    return () if arguments else _WIDER.get(hint, (origin or hint,))


def checker_for(hint: Any) -> Callable[[Iterable[Any]], bool]:
    """Return a function that checks whether all given values fit a plain type.

    For scalars, the function makes no Python-level call per value.
    """
    origin, arguments, classes = typing.get_origin(hint), typing.get_args(hint), classes_of(hint)
    if classes and (origin not in _UNIONS or all(map(classes_of, arguments))):
        return lambda values: all(map(isinstance, values, itertools.repeat(classes)))
    inner = [*map(checker_for, arguments)]
    if origin in _UNIONS:
        return lambda values: all(any(fit((it,)) for fit in inner) for it in values)
    if origin in (dict, Mapping) and len(inner) == 2:
        return lambda values: all(isinstance(it, dict) and inner[0](it) and inner[1](it.values()) for it in values)
    return lambda values: all(isinstance(it, origin) and inner[0](it) for it in values)
