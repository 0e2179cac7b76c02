"""Wraps a msgspec decoder with the steps that its type needs: pydantic's parts, JSON forms, and dataclasses' defaults.

msgspec leaves a default on the dataclass itself, and then encodes the instance without that field. A *completion* is a
function, compiled from a type's description, that stores such defaults. A type that needs no step costs nothing.
"""

import dataclasses
import functools
import sys
import typing
import weakref
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec
import msgspec.inspect as kinds

from fdn.messages.type_descriptions import RecordType, classes_of, describe, pydantic_fields, types_in
from fdn.values import annotations
from fdn.values.imported_modules import imported
from fdn.values.type_notes import always_note
from fdn.values.unset_marks import may_be_from_json

__all__ = ("FILLED", "CompletingDecoder", "completing")

# The fields whose defaults this process has filled in, by dataclass; see `fdn.migrations.dataclass_defaults`.
FILLED: Final["weakref.WeakKeyDictionary[type, set[str]]"] = weakref.WeakKeyDictionary()

_Completion: TypeAlias = Callable[[Any], Any]
_D = typing.TypeVar("_D", bound="msgspec.msgpack.Decoder[Any] | msgspec.json.Decoder[Any]")


class CompletingDecoder:
    """A msgspec decoder whose values are completed. `complete` may change its argument.

    Attributes:
        models: The `fdn.messages.model_decoder.ModelDecoder` of a type that involves pydantic, or None.
    """

    def __init__(self, decoder: Any, decode: _Completion, complete: _Completion, models: Any) -> None:
        self.type = decoder.type
        self.complete = complete
        self.models = models
        self.decode: _Completion = decode if complete is _identity else lambda data: complete(decode(data))


def completing(
    decoder: _D, *, checks: bool = False, may_note: Callable[[], bool] = always_note, reads_json_forms: bool = False
) -> _D:
    """Return a decoder that completes its values, or `decoder` itself if they need nothing.

    With `reads_json_forms`, the decoder converts a value that is marked as coming from JSON. The other options are
    those of `fdn.messages.payloads.decoder_of`.
    """
    models = None
    if imported("pydantic"):
        from fdn.messages.model_decoder import ModelDecoder  # imported late: many programs lack pydantic

        models = ModelDecoder(decoder, _completion_of, checks, may_note)
        models = models if models.is_needed else None
    description = describe((models or decoder).type)
    _refuse_misread_records(description)
    complete = _CompletionBuilder().build(description)
    decode = (models or decoder).decode
    if reads_json_forms and models is not None and models.has_models:
        decode = _converting_first(decoder, decode)
    elif reads_json_forms and any(map(_has_json_form, types_in(description))):
        decode = _converting_if_refused(decoder, decode)
    elif complete is None and models is None:
        return decoder
    return typing.cast(_D, CompletingDecoder(decoder, decode, complete or _identity, models))


def _refuse_misread_records(description: kinds.Type) -> None:
    """Raise `TypeError` for a record whose values msgspec would change."""
    for record in (it.cls for it in types_in(description) if isinstance(it, RecordType)):
        cls = typing.get_origin(record) or record
        if annotations.type_defaults(record):
            raise TypeError(f"the type arguments of {cls.__name__} are missing; write them, as in {cls.__name__}[Item]")
        if _has_extra_items(cls):
            raise TypeError(f"{cls.__name__} would lose its extra_items; annotate a dict, or use a pydantic model")


def _has_extra_items(cls: Any) -> bool:
    absent = [getattr(sys.modules.get(it), "NoExtraItems", typing.Never) for it in ("typing", "typing_extensions")]
    if getattr(cls, "__extra_items__", typing.Never) not in (typing.Never, *absent):
        return True
    bases = (typing.get_origin(it) or it for it in getattr(cls, "__orig_bases__", ()))
    return not getattr(cls, "__closed__", None) and any(map(_has_extra_items, bases))


def _has_json_form(kind: kinds.Type) -> bool:
    """Return whether JSON writes a type in a form that msgspec refuses in MessagePack."""
    if isinstance(kind, kinds.DictType | kinds.FrozenDictType):
        return not isinstance(kind.key_type, kinds.StrType | kinds.AnyType)
    return isinstance(kind, kinds.BytesType | kinds.ByteArrayType | kinds.MemoryViewType | kinds.CustomType)


def _converting_first(decoder: Any, decode: _Completion) -> _Completion:
    """Convert a value from JSON before it is decoded, because pydantic would take base64 text as UTF-8."""
    return lambda data: decode(_converted(data, decoder) if may_be_from_json(data) else data)


def _converting_if_refused(decoder: Any, decode: _Completion) -> _Completion:
    """Convert a value from JSON only after msgspec has refused it, so that no other value pays for the test."""

    def decode_or_convert(data: Any) -> Any:
        try:
            return decode(data)
        except msgspec.ValidationError:
            if not may_be_from_json(data):
                raise
        return decode(_converted(data, decoder))

    return decode_or_convert


def _converted(data: Any, decoder: Any) -> Any:
    from fdn.messages.json_forms.conversion import convert_packed  # most programs get no value from JSON

    return convert_packed(data, decoder)


def _completion_of(annotation: Any) -> _Completion | None:
    return _CompletionBuilder().build(describe(annotation))


class _CompletionBuilder:
    """Compiles a type's description into its completion. A record gets its defaults first, and then its fields'."""

    def __init__(self) -> None:
        # The completion of each record type by the `id` of its description, so that recursive types end.
        self._records: dict[int, _Completion] = {}

    def build(self, kind: Any) -> _Completion | None:
        """Return the completion of a type, or None if its values need none."""
        if not any(map(_defaults_of, types_in(kind))):
            return None
        match kind:
            case kinds.Metadata():
                return self.build(kind.type)
            case kinds.UnionType():
                members = {cls: self.build(it) for it in kind.types for cls in classes_of(it)}
                return lambda value: (members.get(type(value)) or _identity)(value)
            case kinds.CollectionType():
                item = self.build(kind.item_type) or _identity
                return lambda value: type(value)(map(item, value))
            case kinds.TupleType():
                places = [self.build(it) or _identity for it in kind.item_types]
                return lambda value: tuple(places[at](it) for at, it in enumerate(value))
            case kinds.DictType() | kinds.FrozenDictType():
                key, entry = (self.build(it) or _identity for it in (kind.key_type, kind.value_type))
                return lambda value: type(value)({key(name): entry(it) for name, it in value.items()})
        return self._record(kind)

    def _record(self, kind: RecordType) -> _Completion:
        """Return the completion of a Struct, dataclass, TypedDict or NamedTuple."""
        if (known := self._records.get(id(kind))) is not None:
            return known
        fields: list[tuple[str, _Completion]] = []
        defaults = _defaults_of(kind)
        cls = typing.get_origin(kind.cls) or kind.cls
        # `unnoted` holds the defaults that are not in `FILLED` yet.
        unnoted = {name for name, _, _ in defaults if cls.__dictoffset__}  # msgspec itself fills slots

        def complete_map(value: Any) -> Any:
            return value | {name: step(value[name]) for name, step in fields if name in value}

        def complete_tuple(value: Any) -> Any:
            return value._replace(**{name: step(getattr(value, name)) for name, step in fields})

        def complete_object(value: Any) -> Any:
            for name, missing, make in defaults:
                if getattr(value, name, missing) is missing:
                    if name in unnoted and name not in value.__dict__:
                        unnoted.discard(name)
                        FILLED.setdefault(cls, set()).add(name)
                    object.__setattr__(value, name, make())
            for name, step in fields:
                held = getattr(value, name, None)
                if type(held) in classes[name] and held is not declared.get(name):
                    put(value, name, step(held))
            return value

        # The program's own values stay as they are: a default, or another class from `__post_init__`.
        declared = {it.name: it.default for it in kind.fields}
        classes = {it.name: classes_of(it.type) for it in kind.fields}
        put = msgspec.structs.force_setattr if isinstance(kind, kinds.StructType) else object.__setattr__
        by_kind = {kinds.TypedDictType: complete_map, kinds.NamedTupleType: complete_tuple}
        # The entry precedes the fields, which may refer to this record. The closures read `fields` only when they run.
        complete = self._records[id(kind)] = by_kind.get(type(kind), complete_object)
        fields += [(it.name, step) for it in kind.fields if (step := self.build(it.type))]
        return complete


def _identity(value: Any) -> Any:
    return value


def _markers_of(kind: Any) -> dict[str, Any]:
    """Return the `FieldInfo` that msgspec takes for the default of a pydantic dataclass's field."""
    fields = dataclasses.fields(*classes_of(kind)) if pydantic_fields(kind) else ()
    return {it.name: it.default for it in fields if hasattr(it.default, "is_required")}


def _defaults_of(kind: Any) -> list[tuple[str, Any, Callable[[], Any]]]:
    """Return the name, the value that shows its absence, and the maker of each default that msgspec does not store."""
    if not (isinstance(kind, kinds.DataclassType) and dataclasses.is_dataclass(classes_of(kind)[0])):  # not for attrs
        return []
    [cls], markers = classes_of(kind), _markers_of(kind)
    defaults: list[tuple[str, Any, Callable[[], Any]]] = []
    for field in dataclasses.fields(cls):
        if field.name in markers and not field.default.is_required():  # type: ignore[union-attr]
            make = functools.partial(markers[field.name].get_default, call_default_factory=True, validated_data={})
            # Pydantic replaces the class's marker by a plain default.
            defaults.append((field.name, getattr(cls, field.name, field.default), make))
        # the module `dataclasses` serves as a sentinel that is no field's default
        elif field.name not in markers and getattr(cls, field.name, dataclasses) is field.default:
            defaults.append((field.name, field.default, functools.partial(_identity, field.default)))
    return defaults
