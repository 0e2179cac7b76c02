"""Refuses a pydantic model that its own class would not read back, because a validator or serializer changes it."""

from collections.abc import Mapping
from typing import Any, Final

from fdn.messages.encoding import are_equal, encode_fields, encode_inline
from fdn.messages.pydantic_models import reveal_secrets, schemas_in
from fdn.messages.unset_fields import borrows_name, is_model_instance
from fdn.values.type_notes import Note, with_note

__all__ = ("has_hooks", "require_round_trip")

_HOOK_KEYS: Final = ("post_init", "custom_init", "serialization")  # of a core schema
_REMEDY: Final = 'make its validators idempotent, give its serializer when_used="json", or send model.model_dump()'


def has_hooks(cls: Any) -> bool:
    """Return whether a model, or a type within it, runs a function when it is read or written."""
    return any(map(_is_hook, schemas_in(cls.__pydantic_core_schema__))) or any(
        borrows_name(cls, it) for it in cls.model_fields
    )


def _is_hook(schema: Mapping[str, Any]) -> bool:
    kind = schema.get("type")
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
    if (path := _difference(model, copy)) is not None:
        unfit = Unfit(f"a field of {cls.__name__} changes when its receiver reads it", _REMEDY)
        unfit.path = path
        raise unfit


def _excludes_required_field(cls: Any) -> bool:
    schemas = schemas_in(cls.__pydantic_core_schema__)
    return any(it.get("serialization_exclude") is True and it["schema"]["type"] != "default" for it in schemas)


def _difference(sent: Any, arrived: Any) -> str | None:
    """Return the path of the first difference, or None. A part with an equal encoding has lost only its class."""
    if are_equal(sent, arrived):
        return None
    if is_model_instance(sent) and is_model_instance(arrived):
        # A database row lacks the fields that a commit has expired.
        names = [name for name, info in type(sent).model_fields.items() if not info.exclude]
        parts = [(f".{it}", vars(sent).get(it), vars(arrived).get(it)) for it in names]
        parts.append(("", sent.model_extra, arrived.model_extra))
    elif isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        parts = [(f"[{key!r:.100}]", it, arrived.get(key)) for key, it in sent.items()]
    elif isinstance(sent, list | tuple) and isinstance(arrived, list | tuple) and len(sent) == len(arrived):
        parts = [(f"[{index}]", it, arrived[index]) for index, it in enumerate(sent)]
    else:
        return None if encode_fields(reveal_secrets(sent)) == encode_fields(reveal_secrets(arrived)) else ""
    return next((step + path for step, *pair in parts if (path := _difference(*pair)) is not None), None)
