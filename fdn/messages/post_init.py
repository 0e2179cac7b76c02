"""Decides whether a sender may run a record's `__post_init__` once more, to see whether it converts a field again."""

import dataclasses
import dis
import functools
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

__all__ = ("only_converts",)

_PURE_BUILTINS: Final = frozenset(
    {"abs", "all", "any", "bool", "dict", "float", "int", "isinstance", "len", "list", "max", "min", "object"}
    | {"round", "set", "sorted", "str", "sum", "tuple", "TypeError", "ValueError"}
)
_PURE_MODULES: Final = ("math", "cmath", "numpy")
_CONSTANTS: Final = (int, float, complex, str, bytes, bool, tuple, frozenset)


@functools.lru_cache(maxsize=1024)
def only_converts(cls: Any) -> bool:
    """Return whether `__post_init__` reaches only its record's fields, constants and arithmetic.

    Any other name, such as a counter, a registry or a method of the class, may have a side effect.
    """
    function = cls.__post_init__
    if type(function) is not FunctionType or function.__closure__:
        return False
    fields = getattr(cls, "__struct_fields__", None) or [it.name for it in dataclasses.fields(cls)]
    blocks = [function.__code__]
    for block in blocks:  # the list grows meanwhile
        blocks += [it for it in block.co_consts if isinstance(it, CodeType)]
        for instruction in dis.get_instructions(block):
            name = instruction.argval
            if instruction.opname in ("STORE_GLOBAL", "IMPORT_NAME"):
                return False
            if instruction.opname == "LOAD_GLOBAL" and not _is_pure(name, function.__globals__):
                return False
        others = set(block.co_names).difference(fields, ("__setattr__",))
        if any(it == "random" or hasattr(cls, it) for it in others):
            return False
    return True


def _is_pure(name: str, namespace: dict[str, Any]) -> bool:
    if name not in namespace:
        return name in _PURE_BUILTINS
    value = namespace[name]
    module = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return type(value) in _CONSTANTS or module in _PURE_MODULES
