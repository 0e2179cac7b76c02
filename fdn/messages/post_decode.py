"""Post-processing of decoded values: it stores dataclasses' defaults, and checks pydantic's constraints.

A *completion* is a function, compiled from a type's description, that does these two steps. msgspec leaves a default on
the dataclass itself, and then encodes the instance without that field. The checks apply to new input only, so that
stored values keep loading. A type that needs neither step has no completion, and costs nothing.

No validator outside a model changes a value; see `fdn.messages.validators`. A value that breaks a constraint still
passes if a validator would repair it, so that fdn refuses nothing that pydantic accepts.
"""

import copy
import dataclasses
import functools
import logging
import typing
import weakref
from collections.abc import Callable
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import msgspec.inspect as kinds

from fdn.errors import BadRequest
from fdn.messages.meta_bounds import outline_of, violations
from fdn.messages.model_decoder import ModelDecoder
from fdn.messages.pydantic_models import validator_of
from fdn.messages.type_descriptions import Constrained, RecordType, classes_of, describe, pydantic_fields, types_in
from fdn.messages.validators import (
    dataclass_check,
    decode_validated,
    ignored_bounds,
    note_finding,
    parameter_check,
    plain_form,
)
from fdn.values.imported_modules import imported
from fdn.values.unset_marks import has_json_mark, is_long_text
from fdn.warnings.kinds import Warn
from fdn.warnings.values import CONSTRAINT_SKIPPED, VALIDATOR_RESULT_UNUSED

__all__ = ("FILLED", "CompletingDecoder", "completing", "with_validators")

# The fields whose defaults this process has filled in, by dataclass; see `fdn.migrations.dataclass_defaults`.
FILLED: Final["weakref.WeakKeyDictionary[type, set[str]]"] = weakref.WeakKeyDictionary()

_Completion: TypeAlias = Callable[[Any], Any]
_D = typing.TypeVar("_D", bound="msgspec.msgpack.Decoder[Any] | msgspec.json.Decoder[Any]")
_log = logging.getLogger(__name__)


class _Refusal(ValueError):
    """A check has failed. Each container adds its step to `path`."""

    path = ""

    def __str__(self) -> str:
        return f"{self.args[0]} - at `${self.path}`"


class CompletingDecoder:
    """A msgspec decoder whose values are completed. `complete` may change its argument, and raises `ValueError`."""

    def __init__(self, decoder: Any, decode: _Completion, complete: _Completion, models: ModelDecoder | None) -> None:
        self.type = decoder.type
        self.complete = complete
        self.models = models
        self.is_judged = False  # whether the type has checks whose findings `decode_validated` could report
        self.decode: _Completion = decode if complete is _identity else lambda data: complete(decode(data))


def completing(decoder: _D, *, checks: bool = False, reads_json_forms: bool = False) -> _D:
    """Return a decoder that completes its values, or `decoder` itself if they need nothing.

    With `reads_json_forms`, the decoder converts a value that is marked as coming from JSON.
    """
    description = describe(decoder.type)
    complete = _CompletionBuilder(checks).build(description)
    models = ModelDecoder(decoder, description) if imported("pydantic") else None
    models = models if models and models.is_needed else None
    decode = (models or decoder).decode
    if reads_json_forms and models is not None and models.has_models:
        decode = _converting_first(decoder, decode)
    elif reads_json_forms and any(map(_has_json_form, types_in(description))):
        decode = _converting_if_refused(decoder, decode)
    elif complete is None and models is None:
        return decoder
    made = CompletingDecoder(decoder, decode, complete or _identity, models)
    made.is_judged = checks and any(map(_is_checked, types_in(description)))
    return typing.cast(_D, made)


def _has_json_form(kind: kinds.Type) -> bool:
    """Return whether JSON writes a type in a form that msgspec refuses in MessagePack."""
    if isinstance(kind, kinds.DictType):
        return not isinstance(kind.key_type, kinds.StrType | kinds.AnyType)
    return isinstance(kind, kinds.BytesType | kinds.ByteArrayType | kinds.MemoryViewType | kinds.CustomType)


def _converting_first(decoder: Any, decode: _Completion) -> _Completion:
    """Convert a value from JSON before it is decoded, because a model would take base64 text as UTF-8."""
    decode = _converting_if_refused(decoder, decode)
    return lambda data: decode(_converted(data, decoder) if has_json_mark(data) else data)


def _converting_if_refused(decoder: Any, decode: _Completion) -> _Completion:
    """Convert a value from JSON only after msgspec has refused it, so that no other value pays for the test."""

    def decode_or_convert(data: Any) -> Any:
        try:
            return decode(data)
        except msgspec.ValidationError:
            if not (has_json_mark(data) or is_long_text(data)):
                raise
        return decode(_converted(data, decoder))

    return decode_or_convert


def _converted(data: Any, decoder: Any) -> Any:
    from fdn.messages.json_forms.conversion import convert_packed  # most programs get no value from JSON

    return convert_packed(data, decoder)


def with_validators(decoder: _D, warn: Warn, place: str) -> _D:
    """Return a decoder that also runs the validators. A refusal by `warn` becomes the cause of a `ValueError`."""
    if not getattr(decoder, "is_judged", False):
        return decoder

    def run(step: _Completion, given: Any) -> Any:
        try:
            return decode_validated(warn, place, lambda: step(given))
        except BadRequest as error:
            raise ValueError(error.message) from error

    made: Any = copy.copy(decoder)
    made.decode = functools.partial(run, made.decode)
    made.complete = functools.partial(run, made.complete)
    return typing.cast(_D, made)


class _CompletionBuilder:
    """Compiles a type's description into its completion. With `is_new`, the completion also checks constraints.

    For new input, a `Constrained` type takes these steps in order:

    1. Its parts are completed.
    2. Its constraints are checked, and a violation raises `_Refusal`.
    3. If it is `lenient`, pydantic validates a refused value with the whole annotation, and may waive the refusal. An
       example is a `BeforeValidator` that shortens a text to its `max_length`.
    4. Its validators run, unless it lies within a pydantic dataclass. They run only under `with_validators`.

    A record gets its defaults first, and then each field's completion. For new input, a pydantic dataclass also takes
    step 3, and is then revalidated for warnings only.
    """

    def __init__(self, is_new: bool) -> None:
        self._is_new = is_new
        # the depth of enclosing pydantic dataclasses, whose senders run the current type's validators
        self._dataclasses = 0
        # The completion of each record type by the `id` of its description, so that recursive types end.
        self._records: dict[int, _Completion] = {}

    def build(self, kind: Any) -> _Completion | None:
        """Return the completion of a type, or None if its values need none."""
        if not any(map(self._has_work, types_in(kind))):
            return None
        match kind:
            case Constrained() if self._is_new:
                checked = _chained(self.build(kind.type), _check_of(kind, _constraints_of) if kind.metadata else None)
                checked = checked if kind.lenient is None else _unless_accepted(checked, kind, kind.lenient)
                is_judged = kind.validators and not self._dataclasses
                return _chained(checked, _check_of(kind, parameter_check) if is_judged else None)
            case kinds.Metadata():
                return self.build(kind.type)
            case kinds.CustomType():
                ignored = ", ".join(ignored_bounds(kind.cls, set()))
                warn = functools.partial(
                    note_finding, CONSTRAINT_SKIPPED, f"pydantic ignores the msgspec.Meta of {ignored}"
                )
                return _chained(functools.partial(_within_bounds, outline_of(kind)), warn if ignored else None)
            case kinds.UnionType():
                members = {cls: self.build(it) for it in kind.types for cls in classes_of(it)}
                return lambda value: (members.get(type(value)) or _identity)(value)
            case kinds.CollectionType():
                item = self.build(kind.item_type) or _identity
                return lambda value: type(value)([_at(at, item, it) for at, it in enumerate(value)])
            case kinds.TupleType():
                places = [self.build(it) or _identity for it in kind.item_types]
                return lambda value: tuple(_at(at, places[at], it) for at, it in enumerate(value))
            case kinds.DictType():
                key, entry = (self.build(it) or _identity for it in (kind.key_type, kind.value_type))
                return lambda value: {_at(name, key, name): _at(name, entry, it) for name, it in value.items()}
        return self._record(kind)

    def _has_work(self, kind: kinds.Type) -> bool:
        return (self._is_new and _is_checked(kind)) or bool(_defaults_of(kind))

    def _record(self, kind: RecordType) -> _Completion:
        """Return the completion of a Struct, dataclass, TypedDict or NamedTuple."""
        is_class = isinstance(kind, kinds.StructType | kinds.DataclassType)
        if (known := self._records.get(id(kind))) is not None:
            return known
        fields: list[tuple[str, _Completion]] = []
        defaults = _defaults_of(kind)
        cls = typing.get_origin(kind.cls) or kind.cls
        # `unnoted` holds the defaults that are not in `FILLED` yet.
        unnoted = {name for name, _, _ in defaults if cls.__dictoffset__}  # msgspec itself fills slots

        def complete_map(value: Any) -> Any:
            return value | {name: _at(name, step, value[name]) for name, step in fields if name in value}

        def complete_tuple(value: Any) -> Any:
            return value._replace(**{name: _at(name, step, getattr(value, name)) for name, step in fields})

        def complete_object(value: Any) -> Any:
            for name, missing, make in defaults:
                if getattr(value, name, missing) is missing:
                    if name in unnoted and name not in value.__dict__:
                        unnoted.discard(name)
                        FILLED.setdefault(cls, set()).add(name)
                    object.__setattr__(value, name, make())
            for name, step in fields:
                held = getattr(value, name, None)
                if (type(held) in classes[name] or name in stand_ins) and held is not declared.get(name):
                    put(value, name, _at(name, step, held))
            return value

        # No check applies to the program's own values: a default, or another class from `__post_init__`.
        declared = {it.name: it.default for it in kind.fields}
        classes = {it.name: classes_of(it.type) for it in kind.fields}
        stand_ins = {it.name for it in kind.fields if isinstance(it.type, kinds.CustomType)}
        put = msgspec.structs.force_setattr if isinstance(kind, kinds.StructType) else object.__setattr__
        complete: _Completion = complete_map if isinstance(kind, kinds.TypedDictType) else complete_tuple
        if is_class:
            complete = _chained(complete_object, _presence_check_of(kind) if self._is_new else None)
        if self._is_new and (pydantic_fields(kind) is not None or hasattr(cls, "__pydantic_config__")):
            complete = _unless_accepted(complete, kind, kind.cls)
        is_pydantic = pydantic_fields(kind) is not None
        if self._is_new and is_pydantic:
            complete = _chained(complete, dataclass_check(kind.cls))
        self._records[id(kind)] = complete  # before the fields, which may refer to this record
        # `fields` is filled last; the closures above read it only when they run.
        self._dataclasses += is_pydantic
        fields += [(it.name, step) for it in kind.fields if (step := self.build(it.type))]
        self._dataclasses -= is_pydantic
        return complete


def _is_checked(kind: kinds.Type) -> bool:
    if isinstance(kind, kinds.CustomType):
        return outline_of(kind) is not None or any(ignored_bounds(kind.cls, set()))
    return isinstance(kind, Constrained) or pydantic_fields(kind) is not None


def _identity(value: Any) -> Any:
    return value


def _chained(first: _Completion | None, second: _Completion | None) -> _Completion:
    return (lambda value: second(first(value))) if first and second else first or second or _identity


def _at(place: Any, complete: _Completion, value: Any) -> Any:
    """Complete one part of a container, and add its key or index to the path of a refusal."""
    try:
        return complete(value)
    except _Refusal as refusal:
        refusal.path = (f".{place:.100}" if isinstance(place, str) else f"[{place!r:.100}]") + refusal.path
        raise


def _unless_accepted(checked: _Completion, kind: kinds.Type, annotation: Any) -> _Completion:
    """Waive a refusal if pydantic accepts the value as `annotation`, with all validators and options."""
    unchecked = _CompletionBuilder(is_new=False).build(kind) or _identity
    validator = functools.cache(lambda: validator_of(annotation))

    def complete(value: Any) -> Any:
        try:
            return checked(value)
        except _Refusal as refusal:
            value = unchecked(value)
            try:
                validator()(plain_form(value))
            except (TypeError, ValueError, RuntimeError, OverflowError):
                raise refusal from None
            return value

    return complete


def _within_bounds(outline: kinds.Type | None, value: Any) -> Any:
    for reason, path in violations(outline, value):
        refusal = _Refusal(reason)
        refusal.path = path
        raise refusal
    return value


def _markers_of(kind: Any) -> dict[str, Any]:
    """Return the `FieldInfo` that msgspec takes for the default of a pydantic dataclass's field."""
    fields = dataclasses.fields(*classes_of(kind)) if pydantic_fields(kind) else ()
    return {it.name: it.default for it in fields if hasattr(it.default, "is_required")}


def _defaults_of(kind: Any) -> list[tuple[str, Any, Callable[[], Any]]]:
    """Return the name, the value that shows its absence, and the maker of each default that msgspec does not store."""
    if not isinstance(kind, kinds.DataclassType):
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


def _check_of(kind: Constrained, make: Callable[[Constrained, Any], Callable[[Any], None]]) -> _Completion | None:
    """Let pydantic check the outermost level only, because it knows no Struct. The value itself is handed on."""
    classes = classes_of(kind)
    is_scalar = not any(isinstance(it, RecordType | Constrained | kinds.CustomType) for it in types_in(kind.type))
    # The type that pydantic gets: the whole annotation if it has no nested record or constraint, else the bare
    # container, else `Any`.
    base = kind.annotation if is_scalar else classes[0] if classes in ([list], [set], [tuple], [dict]) else Any
    try:
        validate = make(kind, base)
    except (TypeError, RuntimeError) as error:
        _log.warning("pydantic cannot apply %r to %r, so fdn does not: %s", kind.metadata, kind.annotation, error)
        return None

    def check(value: Any) -> Any:
        try:
            validate(value)
        except ValueError as error:
            raise _Refusal(str(error)) from error
        return value

    return check


def _constraints_of(kind: Constrained, base: Any) -> Callable[[Any], None]:
    validate = validator_of(Annotated[(base, *kind.metadata)])

    def check(value: Any) -> None:
        if value is not None and type(result := validate(value)) is str and result != value:
            note_finding(VALIDATOR_RESULT_UNUSED, "to_lower, to_upper or strip_whitespace would change a text")

    return check


def _presence_check_of(kind: Any) -> _Completion | None:
    """Return a check that refuses an absent required field of a pydantic dataclass, or None if there is none.

    msgspec mistakes a `Field()` without a default for the field's default, and so accepts the absence.
    """
    required = {name: it for name, it in _markers_of(kind).items() if it.is_required()}

    def check(value: Any) -> Any:
        for name, marker in required.items():
            if getattr(value, name, None) is marker:
                raise _Refusal(f"{type(value).__name__}.{name}: Field required")
        return value

    return check if required else None
