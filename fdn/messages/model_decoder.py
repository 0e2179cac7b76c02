"""A decoder for types that contain pydantic's classes, whose input msgspec cannot read alone.

A typed decoder sees neither the marks of unset fields (`fdn.values.unset_marks`) nor the aliases of a pydantic
dataclass. Such input is decoded to plain values first, and then converted. All other input, and every other type, keeps
msgspec's one pass.
"""

import contextlib
import functools
import operator
from collections.abc import Iterable
from typing import Any, Final

import msgspec
import msgspec.inspect as kinds

from fdn.messages.pydantic_models import is_model, load_marked, load_model
from fdn.messages.type_descriptions import alias_paths, pydantic_fields, types_in
from fdn.messages.validators import note_finding
from fdn.values.unset_marks import copy_marks, may_have_marks
from fdn.warnings.values import CONSTRAINT_SKIPPED

__all__ = ("BUILTINS", "ModelDecoder")

# `msgspec.convert` must not accept text for these types. It must accept text for a datetime without a time zone.
BUILTINS: Final = (bytes, bytearray, memoryview)


class ModelDecoder:
    """Wraps a msgspec decoder.

    Attributes:
        is_needed: Whether the type has a model, or a pydantic dataclass with rules for its keys.
    """

    def __init__(self, decoder: Any, description: kinds.Type) -> None:
        self._decoder = decoder
        self._description = description
        # By the `id` of a pydantic dataclass's type: its aliases, and its only keys if it forbids others.
        self._aliases = {id(it): paths for it in types_in(description) if (paths := alias_paths(it))}
        self._closed = {id(it): keys for it in types_in(description) if (keys := _only_keys(it))}
        self._reads_keys = bool(self._aliases or self._closed)
        self.has_models = any(is_model(getattr(it, "cls", None)) for it in types_in(description))
        self.is_needed = self.has_models or self._reads_keys

    def decode(self, data: Any) -> Any:
        decoder = self._decoder
        if not (self._reads_keys or may_have_marks(data)):
            return decoder.decode(data)
        if isinstance(decoder, msgspec.json.Decoder):
            plain = msgspec.json.decode(data)
            return decoder.decode(msgspec.json.encode(plain) if self.prepare(b"", plain) else data)
        plain = msgspec.msgpack.decode(data, ext_hook=decoder.ext_hook)
        is_renamed = self.prepare(data, plain)
        hook = load_marked if decoder.dec_hook is load_model else decoder.dec_hook
        try:
            return msgspec.convert(plain, decoder.type, builtin_types=BUILTINS, dec_hook=hook)
        except ValueError:
            if is_renamed:
                raise
        return decoder.decode(data)  # the typed decoder also accepts `msgspec.Raw`, and provides the error message

    def prepare(self, packed: Any, plain: Any) -> bool:
        """Give a plain value its marks, and its fields' own names. Return whether it had an alias."""
        if self.has_models and may_have_marks(packed):
            copy_marks(packed, plain)
        return self._reads_keys and self._rename(self._description, plain) > 0

    def _rename(self, kind: Any, value: Any) -> int:
        """Copy the value of each alias to its field's name, unless that name is present. Return their number."""
        if type(value) not in (dict, list):
            return 0
        count = 0
        if id(kind) in self._closed and type(value) is dict and not value.keys() <= self._closed[id(kind)]:
            note_finding(CONSTRAINT_SKIPPED, f'{kind.cls.__name__} ignores an unknown field, despite extra="forbid"')
        for name, path in self._aliases.get(id(kind), ()):
            if type(value) is dict and name not in value:
                with contextlib.suppress(LookupError, TypeError):
                    value[name] = functools.reduce(operator.getitem, path, value)
                    count += 1
        return count + sum(self._rename(inner, item) for inner, item in _parts(kind, value))


def _only_keys(kind: Any) -> set[Any]:
    """Return the keys of a pydantic dataclass that forbids all others. Return an empty set for any other type."""
    if (fields := pydantic_fields(kind)) and getattr(kind.cls, "__pydantic_config__", {}).get("extra") == "forbid":
        return {*fields, *(path[0] for _, path in alias_paths(kind))}
    return set()


def _parts(kind: Any, value: Any) -> Iterable[tuple[kinds.Type, Any]]:
    """Return the parts of a plain map or array, each with its type."""
    match kind, value:
        case kinds.Metadata(), _:
            return [(kind.type, value)]
        case kinds.UnionType(), _:
            return [(it, value) for it in kind.types]
        case kinds.CollectionType(), list():
            return [(kind.item_type, it) for it in value]
        case kinds.TupleType(), list():
            return zip(kind.item_types, value, strict=False)
        case kinds.DictType(), dict():
            return [(kind.value_type, it) for it in value.values()]
    fields = getattr(kind, "fields", ())
    tag = getattr(kind, "tag", None)
    if type(value) is list:
        # an array-like Struct; skip its tag, if it has one
        return zip((it.type for it in fields), value[tag is not None :], strict=False)
    is_meant = tag is None or value.get(kind.tag_field, tag) == tag
    return [(it.type, value.get(it.encode_name)) for it in fields if is_meant]
