"""Pydantic models in payloads and key-value entries.

fdn never imports pydantic: a program that has models has imported it. A model travels as the map of its fields, so a
Struct, a dataclass or a dict can receive it. The receiver's annotation runs the model's validators. The keys of unset
fields carry *marks* (`fdn.values.unset_marks`).

msgspec refuses some annotations that pydantic can decode, such as a union of models. A *stand-in* class replaces such
an annotation, so that msgspec passes the value to `load_model`.
"""

import contextlib
import dataclasses
import enum
import functools
import importlib
import inspect
import itertools
import pathlib
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, ClassVar, Final, NamedTuple

import msgspec
import msgspec.inspect

from fdn.messages.unset_fields import (
    LEAVES,
    SEQUENCES,
    borrows_name,
    fields_by_key,
    forget_unset,
    is_flat,
    is_model_instance,
    with_sent_fields_set,
    without_defaults,
)
from fdn.values.codecs import codec_of
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.redaction import redacted
from fdn.values.unset_marks import MAPS, SCALARS, UnsetKey

__all__ = (
    "BUILTINS",
    "adapter_of",
    "decodable",
    "dump_model",
    "is_complete",
    "is_model",
    "is_path",
    "is_pydantic_class",
    "is_pydantic_dataclass",
    "is_pydantic_metadata",
    "load_marked",
    "load_model",
    "load_stored",
    "load_trimmed",
    "loaded_by",
    "model_dump",
    "plan_of",
    "reads_own_aliases",
    "refuse_field_default",
    "refuse_twins",
    "reveal_secrets",
    "runs_functions",
    "schemas_in",
    "stand_in_for",
)

# `msgspec.convert` must not accept text for these types. It must accept text for a datetime without a time zone.
BUILTINS: Final = (bytes, bytearray, memoryview)
_ERRORS_SHOWN: Final = 3
# The keys of a core schema under which a dump differs from the fields.
_SERIALIZER_KEYS: Final = ("serialization", "serialization_exclude", "serialization_exclude_if")
# A strict model raises these errors for the text or list that stands for a UUID, a date, an Enum or a set on the wire.
_WIRE_FORMS: Final = (
    *("dataclass_exact_type", "is_instance_of", "decimal_type", "tuple_type", "set_type", "frozen_set_type"),
    *("date_type", "datetime_type", "time_type", "time_delta_type"),
)


class _AcceptsAll(type):
    """A metaclass that counts every value as an instance, so that msgspec accepts any result of `load_model`."""

    def __instancecheck__(cls, instance: object) -> bool:
        return True


class _StandIn(metaclass=_AcceptsAll):
    """Stands in for a type that pydantic can decode and msgspec cannot, such as a union of models."""

    original: ClassVar[Any]


class _Loaded(metaclass=_AcceptsAll):
    """Stands in for a type whose plain values a function converts; see `fdn.messages.stand_ins`."""

    load: ClassVar[Callable[[Any], Any]]


class _Undeclared(Exception):
    """A model holds a value that its class does not declare, so pydantic must dump it."""


class ModelPlan(NamedTuple):
    """What a sender needs to know about the class of a model.

    Attributes:
        by_alias: Whether the aliases travel. Otherwise the names of the fields do.
        is_transparent: Whether its dump is its fields as they are, at each level, so that a sender needs no dump.
        flat_keys: The keys whose values hold no model and no secret.
        classes: The class, and the models that it holds at any level.
        serializer: The serializer of the class, which `model_rebuild` replaces.
    """

    by_alias: bool
    is_transparent: bool
    flat_keys: frozenset[str]
    classes: frozenset[Any]
    serializer: object


def is_model(kind: object) -> bool:
    """Return whether `kind` is a class that pydantic validates."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", _StandIn)
    return isinstance(kind, type) and issubclass(kind, (base, _StandIn))


def is_complete(cls: Any) -> bool:
    """Return whether pydantic can resolve a model's annotations. An outer model may do that for itself only."""
    try:
        return bool(cls.__pydantic_core_schema__)
    except sys.modules["pydantic"].PydanticUserError:
        return False


def is_pydantic_class(kind: Any) -> bool:
    """Return whether `kind` is a class for single values that only pydantic decodes, such as `HttpUrl`."""
    cls = typing.get_origin(kind) or kind
    if not (isinstance(cls, type) and hasattr(cls, "__get_pydantic_core_schema__")) or is_model(cls):
        return False
    return not (issubclass(cls, enum.Enum | msgspec.Struct) or dataclasses.is_dataclass(cls))


def is_pydantic_dataclass(cls: Any) -> bool:
    """Return whether pydantic validates the constructor's arguments of a dataclass."""
    return isinstance(cls, type) and dataclasses.is_dataclass(cls) and "__pydantic_validator__" in vars(cls)


def is_pydantic_metadata(metadata: Any) -> bool:
    """Return whether an item of `Annotated` is meant for pydantic."""
    families = {it.__module__.partition(".")[0] for it in type(metadata).__mro__}
    return bool(families & {"pydantic", "annotated_types"}) or hasattr(metadata, "__get_pydantic_core_schema__")


def decodable(kind: Any) -> Any:
    """Return the type to give msgspec for the annotation `kind`."""
    if "pydantic" not in sys.modules or not _names_pydantic(kind):
        return kind
    try:
        msgspec.inspect.type_info(kind)
    except TypeError:
        stand_in = stand_in_for(kind)
        _model_validator(stand_in)  # raises if pydantic cannot decode it either
        return stand_in
    return kind


def refuse_field_default(parameter: inspect.Parameter) -> None:
    """Raise `TypeError` for a parameter whose default is a `pydantic.Field`, which the function would get."""
    if isinstance(parameter.default, getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ())):
        raise TypeError(f"a pydantic.Field is no default; write it as in {parameter.name}: Annotated[int, Field(gt=0)]")


def refuse_twins(kind: Any) -> None:
    """Raise `TypeError` for a union of two models with equal fields. pydantic would read both as the first."""
    arguments = typing.get_args(kind)
    if any(getattr(it, "discriminator", None) for it in arguments if not isinstance(it, type)):
        return
    if typing.get_origin(kind) in (typing.Union, types.UnionType):
        models = [it for it in arguments if hasattr(it, "model_fields") and not _has_validators(it)]
        for one, other in itertools.combinations(models, 2):
            if _field_rules(one) == _field_rules(other):
                raise TypeError(
                    f"{other.__name__} would arrive as {one.__name__}, which has the same fields; "
                    "give each a field with a Literal of its own"
                )
    for argument in arguments:
        refuse_twins(argument)


def _has_validators(model: Any) -> bool:
    return bool(model.__pydantic_decorators__.field_validators or model.__pydantic_decorators__.model_validators)


def _field_rules(model: Any) -> dict[str, Any]:
    return {name: (it.annotation, it.metadata, it.validation_alias) for name, it in model.model_fields.items()}


def stand_in_for(kind: Any) -> Any:
    """Return a class that makes pydantic validate and describe the annotation `kind`."""
    return _AcceptsAll("model", (_StandIn,), {"original": kind})


def loaded_by(load: Callable[[Any], Any]) -> Any:
    """Return a class whose plain values msgspec passes to `load`, which may raise `ValueError`."""
    return _AcceptsAll("value", (_Loaded,), {"load": staticmethod(load)})


def dump_model(model: Any, *, to_json: Callable[[Any], Any] | None = None) -> Any:
    """Return the fields of a model as values that msgspec encodes. Secrets are revealed, or the receiver gets stars.

    In MessagePack, the secrets and the keys of the unset fields are marked. With `to_json`, the fields are JSON's
    values, and that function converts those that pydantic does not know.

    Raises:
        ValueError: A serializer of the model has failed.
    """
    if to_json is None:
        if (plan := plan_of(model.__class__)).is_transparent and plan.serializer is model.__pydantic_serializer__:
            try:
                return _own_fields(model, plan.classes)
            except _Undeclared:
                pass
        return reveal_secrets(model_dump(model), model, True)
    return sys.modules["pydantic_core"].to_jsonable_python(
        reveal_secrets(model_dump(model)), bytes_mode=model.model_config.get("ser_json_bytes", "utf8"), fallback=to_json
    )


def model_dump(model: Any) -> Any:
    """Return pydantic's dump of a model, with the keys that travel. A serializer's failure raises `ValueError`."""
    options = {"by_alias": plan_of(model.__class__).by_alias, "round_trip": True}
    try:
        try:
            return model.model_dump(**options)
        except TypeError:  # pydantic puts the maps of records back into their set
            return _serializer_of_sets(model.__class__).to_python(model, **options)
    except ValueError as error:  # pydantic quotes the exception of a serializer, and each sender quotes this one
        raise ValueError(redacted(str(error))) from error


@functools.lru_cache(maxsize=1024)
def _serializer_of_sets(cls: Any) -> Any:
    """Return a serializer of a model that writes a set of records as a list."""

    def write_set(items: Any, write_list: Callable[[Any], Any]) -> Any:
        written = write_list([*items])
        with contextlib.suppress(TypeError):
            return type(items)(written)
        return written

    def copied(schema: Any) -> Any:
        if type(schema) not in (dict, list):
            return schema
        if type(schema) is list:
            return [*map(copied, schema)]
        copy = {key: copied(it) for key, it in schema.items()}
        if copy.get("type") in ("set", "frozenset"):
            listed = {"type": "list", "items_schema": copy.get("items_schema", {"type": "any"})}
            copy.setdefault("serialization", {"type": "function-wrap", "function": write_set, "schema": listed})
        return copy

    return sys.modules["pydantic_core"].SchemaSerializer(
        copied(dict(cls.__pydantic_core_schema__)), _use_prebuilt=False
    )


def load_model(kind: Any, value: Any) -> Any:
    """The `dec_hook` of all decoders. It returns the value of any other class unchanged, for msgspec to check.

    Raises:
        ValueError: The model refuses the value.
    """
    if isinstance(kind, type) and (validate := _model_validator(kind)):
        return validate(value)
    if type(kind) is _AcceptsAll:
        return kind.load(value)  # type: ignore[attr-defined]
    if type(value) is list and typing.get_origin(kind) is Iterable:  # msgspec would leave the items untyped
        return msgspec.convert(
            value, types.GenericAlias(list, kind.__args__), builtin_types=BUILTINS, dec_hook=load_marked
        )
    # A form comes without its note from JSON, from a bridge and from other languages.
    if (codec := codec_of(typing.get_origin(kind) or kind)) is not None and not isinstance(value, codec.cls):
        return codec.value_of(value)
    return kind(value) if type(value) is str and is_path(kind) else value


def load_marked(kind: Any, value: Any) -> Any:
    """Do `load_model` for a value that may have marks of unset fields."""
    if not is_model(kind):
        return load_model(kind, value)
    try:
        return load_trimmed(kind, without_defaults(kind, value))
    except ValueError:  # a union's own function, or another version of the class, may need an unset field
        model = load_model(kind, value)
    forget_unset(model, value)
    return model


def load_trimmed(kind: Any, value: Any) -> Any:
    """Do `load_marked` for a value without the unset fields that have their defaults."""
    if not (isinstance(kind, type) and (validate := _model_validator(kind, True))):
        return load_model(kind, value)
    model = validate(value)
    forget_unset(model, value)
    return model


def load_stored(kind: Any, value: Any) -> Any:
    """Do `load_marked` for a value that may have lost its marks, and whose defaults may fail their validators."""
    try:
        return load_marked(kind, value)
    except ValueError:
        if not is_model(kind):
            raise
        # The predicate treats every key as marked unset.
        return load_model(kind, without_defaults(kind, value, lambda key: True))


def is_path(kind: object) -> bool:
    """Return whether `kind` is a class of `pathlib`. A path travels as its text."""
    return isinstance(kind, type) and issubclass(kind, pathlib.PurePath)


def adapter_of(annotation: Any) -> Any:
    """Return pydantic's `TypeAdapter`. Python's `re` takes the patterns that pydantic's own engine refuses.

    Raises:
        TypeError: pydantic refuses the annotation.
    """
    pydantic, unfit = sys.modules["pydantic"], importlib.import_module("pydantic_core").SchemaError
    try:
        try:
            return pydantic.TypeAdapter(annotation)
        except unfit:
            return pydantic.TypeAdapter(annotation, config={"regex_engine": "python-re"})
    except (pydantic.PydanticUserError, unfit) as error:
        raise TypeError(str(error).partition("\n")[0]) from error


def _validator_of(annotation: Any, *, reads_marks: bool = False) -> Callable[[Any], Any]:
    """Return the function by which pydantic validates a value. It raises `ValueError` with the place and the reason.

    With `reads_marks`, a model's own validators see the `model_fields_set` of its sender.

    Raises:
        TypeError: pydantic refuses the annotation.
    """
    pydantic = sys.modules["pydantic"]
    adapter = adapter_of(annotation)
    schemas: list[Mapping[str, Any]] = []
    with contextlib.suppress(pydantic.PydanticUserError):  # the first validation reports an unfinished class
        schemas += schemas_in(dict(adapter.core_schema))
    if reads_marks and any(map(_sees_model, schemas)):
        core = importlib.import_module("pydantic_core")
        # An older pydantic lacks the keyword, and a pattern may need Python's `re`. The marks then apply afterwards.
        with contextlib.suppress(TypeError, core.SchemaError):
            adapter = core.SchemaValidator(with_sent_fields_set(dict(adapter.core_schema)), _use_prebuilt=False)
    if getattr(adapter, "pydantic_complete", False):
        adapter = adapter.validator
    knows_by_name = tuple(map(int, pydantic.VERSION.split(".")[:2])) >= (2, 11)
    run = functools.partial(adapter.validate_python, by_name=True) if knows_by_name else adapter.validate_python
    if knows_by_name and (signs := [sign for it in schemas for sign in _name_signs(it.get("cls"))]):
        run = functools.partial(_by_names_if_sent_so, run, signs)
    invalid = pydantic.ValidationError

    def validate(value: Any) -> Any:
        try:
            try:
                return run(value)
            except invalid as error:
                if not all(each["type"] in _WIRE_FORMS for each in error.errors()):
                    raise
                # Every error is about a wire form, so a strict model gets a second, lax validation.
                return run(value, strict=False)
        except invalid as error:
            title = error.title if error.title.isidentifier() else "value"
            faults = []
            for each in error.errors()[:_ERRORS_SHOWN]:
                # pydantic names a union's member by its validators.
                steps = (it for it in map(str, each["loc"]) if not it.startswith(("function-", "constrained-")))
                faults.append(f"{'.'.join((title, *steps))}: {each['msg']}")
            raise ValueError("; ".join(faults)) from error
        except Exception as error:  # from a validator; it must fail this message only
            name = annotation.__name__ if isinstance(annotation, type) else "the value"
            raise ValueError(f"a validator of {name} raised {redacted(repr(error))}") from error

    return validate


def _sees_model(schema: Mapping[str, Any]) -> bool:
    """Return whether a part of a core schema runs user code on a finished model."""
    match schema:
        case {"type": "function-after" | "function-wrap", "schema": {"type": "model"}}:
            return True
    return schema.get("type") == "model" and "post_init" in schema


def _name_signs(model: Any) -> list[tuple[str, set[str]]]:
    """Return the keys that show that a model was sent by field names, each with the set of all its field names.

    Only a model in which one field's alias is another field's name has such keys. Suppose that the field `a` has the
    alias `b`, and the field `b` has the alias `c`. The key `b` is then ambiguous, but the key `a` occurs only in a map
    by names.
    """
    fields = model.model_fields if is_model(model) else {}
    aliases = [it.validation_alias for it in fields.values()]
    return [(name, {*fields}) for name in fields if borrows_name(model, name) and name not in aliases]


def _by_names_if_sent_so(run: Any, signs: list[tuple[str, set[str]]], value: Any, **options: Any) -> Any:
    """Validate without aliases if the value was sent by field names.

    Pydantic prefers an alias to a name, and so would give one field the value of another.
    """
    maps = schemas_in(value)
    if any(key in it and it.keys() <= names for it in maps for key, names in signs):
        return run(value, by_alias=False, **options)
    return run(value, **options)


@functools.lru_cache(maxsize=1024)
def _model_validator(kind: Any, reads_marks: bool = False) -> Callable[[Any], Any] | None:
    """Return the validator of a model or of a stand-in, and None for any other class."""
    if not is_model(kind):
        return None
    validate = _validator_of(kind.original if issubclass(kind, _StandIn) else kind, reads_marks=reads_marks)
    if not getattr(kind, "model_config", {}).get("table"):
        return validate

    def validate_row(value: Any) -> Any:  # a table of SQLModel converts its fields only in `model_validate`
        try:
            return kind.model_validate(value)
        except Exception:  # its constructor takes any values
            return validate(value)

    return validate_row


@functools.lru_cache(maxsize=1024)
def plan_of(cls: Any) -> ModelPlan:
    """Return the plan of a model's class, or raise `TypeError` if the class is incomplete."""
    clear_after_autoreload(plan_of)
    if not is_complete(cls):
        raise TypeError(f"{cls.__name__} is not fully defined; define its types, and call its model_rebuild()")
    schemas = [*schemas_in(cls.__pydantic_core_schema__)]
    by_alias = reads_own_aliases(cls.__pydantic_core_schema__)
    has_serializers = any(it.get("type") == "json" or any(map(it.get, _SERIALIZER_KEYS)) for it in schemas)
    classes = frozenset((cls, *filter(is_model, (it.get("cls") for it in schemas))))
    is_transparent = by_alias and not has_serializers and all(_is_transparent(it, classes) for it in classes)
    flat = {key for key, (_, info) in fields_by_key(cls).items() if not has_serializers and is_flat(info.annotation)}
    return ModelPlan(by_alias, is_transparent, frozenset(flat), classes, cls.__pydantic_serializer__)


def _is_transparent(cls: Any, models: frozenset[Any]) -> bool:
    """Return whether a model dumps just its fields, which hold only flat values and `models`."""
    missing = getattr(sys.modules["pydantic_core"], "MISSING", ...)  # a dump omits a field with this value
    return (
        cls.model_dump is sys.modules["pydantic"].BaseModel.model_dump
        and models.isdisjoint(cls.__mro__[1:])  # pydantic writes only the fields of the annotated class
        and not (cls.__pydantic_root_model__ or cls.model_config.get("extra") == "allow")
        and all(is_flat(it.annotation, models) and it.default is not missing for it in cls.model_fields.values())
    )


def reads_own_aliases(core_schema: Any) -> bool:
    """Return whether a model accepts every alias that it writes. Otherwise it is sent with its field names."""
    for part in schemas_in(core_schema):
        written, read = part.get("serialization_alias"), part.get("validation_alias")
        if isinstance(written, str) and written != read and not (isinstance(read, list) and [written] in read):
            return False
    return True


def runs_functions(core_schema: Any) -> bool:
    """Return whether a core schema calls a validator, or another hook that may change a value."""
    kinds = ((it.get("type"), it.get("post_init")) for it in schemas_in(core_schema))
    return any(isinstance(kind, str) and (kind.startswith("function-") or has_hook) for kind, has_hook in kinds)


def schemas_in(core_schema: Any) -> Iterator[Mapping[str, Any]]:
    """Yield each map within one of pydantic's core schemas, once."""
    waiting, seen = [core_schema], set()
    while waiting:
        part = waiting.pop()
        if not isinstance(part, Mapping | list | tuple) or id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, Mapping):
            yield part
        waiting += part.values() if isinstance(part, Mapping) else part


def reveal_secrets(value: Any, source: Any = None, marks: bool = False) -> Any:
    """Return a dump with the values of its secrets, which `marks` encodes with their mark.

    `source` is the dumped object, whose unset fields get marks.
    """
    if type(value) in SCALARS:
        return value
    if is_model_instance(source):
        if source.__pydantic_root_model__:
            return reveal_secrets(value, source.root, marks)
        if isinstance(value, dict):
            return _marked(value, source)
    if isinstance(value, MAPS):
        inner = source if isinstance(source, Mapping) else getattr(source, "__dict__", {})
        return {reveal_secrets(key): reveal_secrets(item, inner.get(key), marks) for key, item in value.items()}
    if isinstance(value, (*SEQUENCES, set, frozenset)):
        is_parallel = isinstance(source, SEQUENCES) and len(source) == len(value)
        items = map(reveal_secrets, value, source if is_parallel else itertools.repeat(None), itertools.repeat(marks))
        return tuple(items) if isinstance(value, tuple) else [*items]
    if not hasattr(value, "get_secret_value"):
        return value
    from fdn.values.secret_marks import with_secret_marks  # imported late: few models have a secret

    secret = value.get_secret_value()
    if not marks:
        return reveal_secrets(secret)
    return with_secret_marks(dump_model(secret) if is_model_instance(secret) else reveal_secrets(secret))


def _marked(dump: dict[Any, Any], model: Any) -> dict[Any, Any]:
    given = getattr(model, "__pydantic_fields_set__", None)  # a row from a database may lack it
    # Extra fields and serializers add keys of any number and type, which no cache may keep.
    shape_of = _shape_of if dump.keys() <= fields_by_key(model.__class__).keys() else _shape_of.__wrapped__
    keys, nested = shape_of(model.__class__, tuple(dump), frozenset(model.__dict__ if given is None else given))
    found = dict(zip(keys, dump.values(), strict=True))
    for key, name in nested:
        found[key] = reveal_secrets(found[key], model.__dict__.get(name), True)
    return found


def _own_fields(value: Any, classes: frozenset[Any]) -> Any:
    """Return a part of a transparent model as `dump_model` does, or raise `_Undeclared`."""
    cls: Any = type(value)
    if cls in classes:
        fields = value.__dict__
        keys, nested = _own_shape_of(cls, tuple(fields), frozenset(getattr(value, "__pydantic_fields_set__", fields)))
        found = dict(zip(keys, fields.values()))  # noqa: B905  # the lengths are equal, and the keyword is slow
        for key in nested:
            found[key] = _own_fields(found[key], classes)
        return found
    if cls is list or cls is tuple:
        return [_own_fields(it, classes) for it in value]
    if cls is dict:
        return {key: _own_fields(it, classes) for key, it in value.items()}
    if cls in LEAVES or isinstance(value, enum.Enum):
        return value
    raise _Undeclared


@functools.lru_cache(maxsize=1024)
def _shape_of(cls: Any, keys: tuple[Any, ...], given: frozenset[str]) -> tuple[list[Any], list[tuple[Any, Any]]]:
    """Return the keys of a dump with their marks; and that key and the name of each field that needs a visit."""
    clear_after_autoreload(_shape_of)
    fields = fields_by_key(cls)
    flat_keys = plan_of(cls).flat_keys if is_complete(cls) else frozenset()
    written, nested = [], []
    for key in keys:
        name = fields[key][0] if key in fields else None
        written.append(key if name is None or name in given else UnsetKey(key))
        if key not in flat_keys:
            nested.append((written[-1], name))
    return written, nested


@functools.lru_cache(maxsize=1024)
def _own_shape_of(cls: Any, names: tuple[str, ...], given: frozenset[str]) -> tuple[list[Any], list[Any]]:
    """Do `_shape_of` for the keys of a model's `__dict__`, and omit the names."""
    clear_after_autoreload(_own_shape_of)
    fields = cls.model_fields
    if not fields.keys() >= {*names}:  # such as the value of a `cached_property`
        raise _Undeclared
    keys, nested = _shape_of.__wrapped__(cls, tuple(fields[it].serialization_alias or it for it in names), given)
    return keys, [key for key, _ in nested]


def _names_pydantic(kind: Any) -> bool:
    if is_model(kind) or is_pydantic_class(kind) or is_pydantic_dataclass(typing.get_origin(kind) or kind):
        return True
    # `__value__` is the target of a `type` alias.
    return any(map(_names_pydantic, typing.get_args(getattr(kind, "__value__", kind))))
