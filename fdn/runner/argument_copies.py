"""Deep copies of arguments, so that a function cannot change its caller's objects.

Decoding and pickling make a copy anyway. `own_copies` is for the paths that do neither.
"""

import collections
import copy
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.messages.expectations import has_post_init, is_record

__all__ = ("own_copies",)

_IMMUTABLE: Final = frozenset((type(None), bool, int, float, str, bytes))


def own_copies(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return deep copies of the values, with their types. Values that share an object share its copy."""
    memo: dict[int, Any] = {}
    return {key: value if type(value) in _IMMUTABLE else _copy(value, memo) for key, value in values.items()}


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Return a deep copy of a value, or the value itself if it cannot be copied."""
    if type(value) is memoryview:
        return value if value.readonly else memoryview(bytearray(value)).cast(value.format, value.shape)  # type: ignore[call-overload]
    try:
        _copy_structs(value, memo, set())
        return copy.deepcopy(value, memo)
    except Exception:  # such as a model with a lock in a private field
        memo.clear()  # the memo holds the unfinished copy
        return value


def _copy_structs(value: Any, memo: dict[int, Any], seen: set[int]) -> None:
    """Put a copy of each Struct with a `__post_init__` into `memo`, because `deepcopy` would run that hook again."""
    if type(value) in _IMMUTABLE or id(value) in seen or id(value) in memo:
        return
    seen.add(id(value))
    has_hook = isinstance(value, msgspec.Struct) and has_post_init(type(value)) and not hasattr(value, "__deepcopy__")
    if has_hook:
        memo[id(value)] = copy.copy(value)
    for part in _parts_of(value):
        _copy_structs(part, memo, seen)
    if has_hook:
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(memo[id(value)], name, copy.deepcopy(getattr(value, name), memo))
        if attributes := getattr(value, "__dict__", None):
            vars(memo[id(value)]).update(copy.deepcopy(attributes, memo))


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the values in a container or a record."""
    if isinstance(value, dict):
        return (*value, *value.values())
    if isinstance(value, list | tuple | set | frozenset | collections.deque):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if is_record(type(value)):
        names = getattr(value, "__dict__", {}) or getattr(value, "__dataclass_fields__", ())
        return [getattr(value, it, None) for it in names]
    return ()
