"""Refuses a pydantic model that its own class would not read back, because a validator or serializer changes it."""

from collections.abc import Mapping
from typing import Any, Final

from fdn.messages.encoding import encode_inline
from fdn.messages.expectations import Expectation, Unfit, expectation_of, fields_of, is_record
from fdn.messages.pydantic_models import schemas_in
from fdn.messages.read_back import ChangedValue, check_read_back
from fdn.messages.typed_decoder import cached_decoder
from fdn.messages.unset_fields import LEAVES, SEQUENCES, borrows_name, is_model_instance
from fdn.values.arrays import is_array
from fdn.values.codecs import codec_of
from fdn.values.type_notes import Note, with_note

__all__ = ("has_hooks", "holds_unknown_class", "require_round_trip")

# The keys of a core schema, or of its config, under which a value can change.
_HOOK_KEYS: Final = (
    *("post_init", "custom_init", "serialization", "serialization_exclude_if"),
    *("to_lower", "to_upper", "strip_whitespace", "str_to_lower", "str_to_upper", "str_strip_whitespace"),
)
_RECORDS: Final = ("model", "dataclass", "definition-ref")  # the types of a core schema that may read a map
_REMEDY: Final = 'make its validators idempotent, give its serializer when_used="json", or send model.model_dump()'


def has_hooks(cls: Any) -> bool:
    """Return whether a model, or a type within it, can change a value that it reads or writes."""
    return any(map(_is_hook, schemas_in(cls.__pydantic_core_schema__))) or any(
        borrows_name(cls, it) for it in cls.model_fields
    )


def _is_hook(schema: Mapping[str, Any]) -> bool:
    if (kind := schema.get("type")) == "union":  # pydantic may choose another class for the same fields
        return sum(isinstance(it, Mapping) and it["type"] in _RECORDS for it in schema["choices"]) > 1
    if kind is None:  # a config, or the fields of a record by name
        return any(schema.get(it) is True for it in _HOOK_KEYS)
    return isinstance(kind, str) and (kind.startswith("function-") or any(map(schema.get, _HOOK_KEYS)))


def holds_unknown_class(model: Any) -> bool:
    """Return whether a model holds, under `Any`, a value that only pydantic encodes. Inner models check themselves."""
    if model.__pydantic_root_model__:
        return _is_unknown(model.root, expectation_of(type(model).model_fields["root"].annotation))
    expected = expectation_of(type(model))
    fields = model.__dict__ | (getattr(model, "__pydantic_extra__", None) or {})  # a row from a database may lack it
    return any(_is_unknown(it, expected.at(name)) for name, it in fields.items())


def _is_unknown(value: Any, expected: Expectation) -> bool:
    cls = type(value)
    if cls in LEAVES or expected.is_plain or is_model_instance(value):
        return False
    if isinstance(value, Mapping):
        if LEAVES.issuperset(map(type, (*value, *value.values()))):
            return False
        return any(_is_unknown(key, expected.keys) or _is_unknown(it, expected.at(key)) for key, it in value.items())
    if isinstance(value, (*SEQUENCES, set, frozenset)):
        if LEAVES.issuperset(map(type, value)):
            return False
        return any(_is_unknown(it, expected.at(index)) for index, it in enumerate(value))
    if is_record(cls):
        return any(_is_unknown(getattr(value, it.name, None), expectation_of(it.annotation)) for it in fields_of(cls))
    if not expected.is_open or is_array(value) or codec_of(cls):
        return False
    try:
        encode_inline(value)
    except TypeError:
        return True
    return False


def require_round_trip(model: Any, note: Note) -> None:
    """Raise `Unfit` unless a model's class reads back its fields, apart from the excluded ones."""
    cls: Any = type(model)
    packed = encode_inline(model)
    try:
        copy = cached_decoder(cls).decode(with_note(packed, note) if note else packed)
    except ValueError as error:
        if _excludes_required_field(cls):  # such a class describes only output
            return
        raise Unfit(f"{cls.__name__} refuses its own encoding: {error}", _REMEDY) from None
    try:
        check_read_back(model, copy, "")
    except ChangedValue as changed:
        unfit = Unfit(f"a part of {cls.__name__} {changed.change}", f"{changed.remedy}; or send model.model_dump()")
        unfit.path = changed.path
        raise unfit from None


def _excludes_required_field(cls: Any) -> bool:
    schemas = schemas_in(cls.__pydantic_core_schema__)
    return any(it.get("serialization_exclude") is True and it["schema"]["type"] != "default" for it in schemas)
