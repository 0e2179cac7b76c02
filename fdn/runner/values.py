"""A function gets its own copy of its arguments. Decoding and pickling make one; `own_copies` serves the other ways."""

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
    if type(value) is memoryview:
        return value if value.readonly else memoryview(bytearray(value)).cast(value.format, value.shape)  # type: ignore[call-overload]
    try:
        return copy.deepcopy(value, memo)
    except Exception:  # such as a model with a lock in a private field
        memo.clear()  # it holds the unfinished copy
        return value
