"""Finds the class in an annotation that no payload can ever become."""

import datetime
from typing import Any, Final

import msgspec.inspect

from fdn.messages.blob import Blob
from fdn.messages.models import decodable, is_model
from fdn.values.arrays import is_array_type

__all__ = ("HINT", "undecodable_class")

HINT: Final = "use plain types, dataclasses, msgspec.Structs or pydantic models"
_RECEIVED: Final[tuple[object, ...]] = (None, True, 0.0, "", b"", [], {}, datetime.datetime.min)


def undecodable_class(kind: Any) -> type | None:
    """Return a class that `kind` requires and that cannot be decoded, or None. Fields with defaults are ignored.

    Raises:
        TypeError: msgspec refuses `kind` as a whole.
    """
    waiting: list[Any] = [msgspec.inspect.type_info(decodable(kind))]
    seen: set[int] = set()
    while waiting:
        info = waiting.pop()
        if isinstance(info, msgspec.inspect.CustomType) and not _is_decoded(info.cls):
            return info.cls
        if id(info) not in seen:
            seen.add(id(info))
            waiting += filter(
                None, (getattr(info, part, None) for part in ("item_type", "key_type", "value_type", "type"))
            )
            waiting += (*getattr(info, "types", ()), *getattr(info, "item_types", ()))
            waiting += (field.type for field in getattr(info, "fields", ()) if field.required)
    return None


def _is_decoded(kind: Any) -> bool:
    if kind is Blob or is_array_type(kind) or is_model(kind):
        return True
    try:
        return any(isinstance(value, kind) for value in _RECEIVED)  # such as `object` or `numbers.Number`
    except TypeError:  # a Protocol that cannot be checked at run time
        return False
