"""Deep copies of arguments, so that a function cannot change its caller's objects.

Decoding and pickling make a copy anyway. `own_copies` is for the paths that do neither.
"""

import copy
from collections.abc import Mapping
from typing import Any, Final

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
        return copy.deepcopy(value, memo)
    except Exception:  # such as a model with a lock in a private field
        memo.clear()  # the memo holds the unfinished copy
        return value
