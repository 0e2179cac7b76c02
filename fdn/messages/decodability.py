"""Finds the class in an annotation that no payload can ever become."""

import datetime
from typing import Any, Final

from msgspec.inspect import CustomType

from fdn.messages.blob import Blob
from fdn.messages.pydantic_models import is_model, is_path, is_pydantic_class
from fdn.messages.type_descriptions import Constrained, describe, types_in
from fdn.values.arrays import is_array_type
from fdn.values.codecs import codec_of

__all__ = ("HINT", "undecodable_class")

HINT: Final = "use plain types, dataclasses, msgspec.Structs or pydantic models, or call fdn.register_codec first"
_RECEIVED: Final[tuple[object, ...]] = (None, True, 0.0, "", b"", [], {}, datetime.datetime.min)


def undecodable_class(kind: Any) -> type | None:
    """Return a class that `kind` requires and that cannot be decoded, or None. Fields with defaults are ignored.

    Raises:
        TypeError: msgspec refuses `kind` as a whole.
    """
    required = [*types_in(describe(kind), only_required=True)]
    # pydantic decodes a class that it annotates, or refuses the declaration.
    annotated = {id(it.type) for it in required if isinstance(it, Constrained)}
    custom = (it.cls for it in required if isinstance(it, CustomType) and id(it) not in annotated)
    return next((it for it in custom if not _is_decoded(it)), None)


def _is_decoded(kind: Any) -> bool:
    if kind is Blob or is_array_type(kind) or is_model(kind) or is_path(kind) or is_pydantic_class(kind):
        return True
    if codec_of(getattr(kind, "__origin__", kind)):
        return True
    try:
        return any(isinstance(value, kind) for value in _RECEIVED)  # such as `object` or `numbers.Number`
    except TypeError:  # a Protocol that cannot be checked at run time
        return False
