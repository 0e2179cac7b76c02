"""Measures the memory of objects, including everything that they refer to."""

import gc
import sys
from collections.abc import Iterable
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final

__all__ = ("weight",)

_SHARED: Final = (type, ModuleType, FunctionType, MethodType, BuiltinFunctionType)  # the program, not its data


def weight(things: Iterable[Any]) -> int:
    """Return the bytes of these objects and of all that they reach. Shared objects count once."""
    seen: set[int] = set()
    waiting = list(things)
    total = 0
    while waiting:
        thing = waiting.pop()
        if id(thing) not in seen and not isinstance(thing, _SHARED):
            seen.add(id(thing))
            total += sys.getsizeof(thing)
            waiting.extend(gc.get_referents(thing))
    return total
