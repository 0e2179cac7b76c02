"""Refuses a pydantic model that its own class would not read back, because a validator or serializer changes it."""

from collections.abc import Mapping
from typing import Any, Final

from fdn.messages.encoding import are_equal, encode_fields, encode_inline
from fdn.messages.expectations import class_of
from fdn.messages.pydantic_models import reveal_secrets, schemas_in
from fdn.messages.unset_fields import borrows_name, is_model_instance
from fdn.values.type_notes import Note, with_note

__all__ = ("has_hooks", "require_round_trip")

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


def require_round_trip(model: Any, note: Note) -> None:
    """Raise `Unfit` unless a model's class reads back its fields, apart from the excluded ones."""
    from fdn.messages.payloads import decoder_for
    from fdn.messages.value_notes import Unfit

    cls: Any = type(model)
    packed = encode_inline(model)
    try:
        copy = decoder_for(cls).decode(with_note(packed, note) if note else packed)
    except ValueError as error:
        if _excludes_required_field(cls):  # such a class describes only output
            return
        raise Unfit(f"{cls.__name__} refuses its own encoding: {error}", _REMEDY) from None
    if (found := _difference(model, copy)) is not None:
        path, sent, arrived = found
        if is_model_instance(sent) and is_model_instance(arrived):
            remedy = "name its class in a union with a discriminator, or send model.model_dump()"
            unfit = Unfit(f"a {type(sent).__name__} would arrive as a {type(arrived).__name__}", remedy)
        else:
            unfit = Unfit(f"a field of {cls.__name__} changes when its receiver reads it", _REMEDY)
        unfit.path = path
        raise unfit


def _excludes_required_field(cls: Any) -> bool:
    schemas = schemas_in(cls.__pydantic_core_schema__)
    return any(it.get("serialization_exclude") is True and it["schema"]["type"] != "default" for it in schemas)


def _difference(sent: Any, arrived: Any) -> tuple[str, Any, Any] | None:
    """Return the path and both values of the first difference, or None. A model may arrive as an equal map."""
    if are_equal(sent, arrived):
        return None
    if is_model_instance(sent) and is_model_instance(arrived):
        if class_of(type(sent)) is not class_of(type(arrived)):
            return "", sent, arrived
        # A database row lacks the fields that a commit has expired.
        names = [name for name, info in type(sent).model_fields.items() if not info.exclude]
        parts = [(f".{it}", vars(sent).get(it), vars(arrived).get(it)) for it in names]
        parts.append(("", sent.model_extra, arrived.model_extra))
    elif isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        parts = [(f"[{key!r:.100}]", it, arrived.get(key)) for key, it in sent.items()]
    elif isinstance(sent, list | tuple) and isinstance(arrived, list | tuple) and len(sent) == len(arrived):
        parts = [(f"[{index}]", it, arrived[index]) for index, it in enumerate(sent)]
    else:
        is_same = encode_fields(reveal_secrets(sent)) == encode_fields(reveal_secrets(arrived))
        return None if is_same else ("", sent, arrived)
    return next(((step + it[0], it[1], it[2]) for step, *pair in parts if (it := _difference(*pair))), None)
