"""Divides an annotation between msgspec and pydantic, so that pydantic decodes what it annotates.

msgspec decodes the outer levels. A *stand-in* class takes the place of each part that is pydantic's, so that msgspec
passes that part's plain value to a function. Within such a part, a Struct or an array goes back to msgspec.

A record's class cannot change its annotations. So a record with such a field is decoded as its *mirror*, a generated
class with the rewritten annotations, whose values then fill the real class.
"""

import collections.abc
import contextlib
import dataclasses
import functools
import importlib
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import msgspec.inspect as kinds

from fdn.messages.decodability import undecodable_class
from fdn.messages.encoding import are_equal, encode_inline
from fdn.messages.expectations import fields_of
from fdn.messages.pydantic_models import (
    adapter_of,
    decodable,
    is_model,
    is_pydantic_class,
    is_pydantic_dataclass,
    is_pydantic_metadata,
    load_marked,
    load_model,
    loaded_by,
    runs_functions,
    schemas_in,
    stand_in_for,
)
from fdn.messages.type_descriptions import describe, is_union, unwrapped
from fdn.values import annotations
from fdn.values.unset_marks import SCALARS

__all__ = ("Rewriter", "assembled", "with_meta_as_fields")

_Load: TypeAlias = Callable[[Any], Any]

_BOUNDS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")
_CONTAINER_MODULES: Final = ("builtins", "collections", "collections.abc")
_ABSENT: Final = object()


class Rewriter:
    """Rewrites annotations for one decoder.

    Args:
        converter_of: Returns the function by which msgspec converts a plain value to a rewritten type.
        is_new: Whether the values are new input. Otherwise pydantic gets only the classes that msgspec lacks.
        may_note: Returns whether senders note their pydantic dataclasses as validated.
    """

    def __init__(self, converter_of: Callable[[Any], _Load], is_new: bool, may_note: Callable[[], bool]) -> None:
        self._converter_of = converter_of
        self._is_new = is_new
        self._may_note = may_note
        # By annotation. A mirror is entered before its fields, which may refer to it.
        self._struct_mirrors: dict[Any, Any] = {}
        self._map_mirrors: dict[Any, Any] = {}

    def for_msgspec(self, annotation: Any) -> Any:
        """Return the type that msgspec decodes, which is `annotation` itself if pydantic has no part in it.

        Raises:
            TypeError: pydantic refuses its part, or would ignore a `msgspec.Meta` in a model.
        """
        if self._is_new and (field := next(_model_fields_with_meta(annotation), None)):
            raise TypeError(f"pydantic ignores the msgspec.Meta of {field}; state the bound with pydantic.Field")
        return self._rewritten(annotation)

    def _rewritten(self, annotation: Any) -> Any:
        if not any(map(self._is_pydantics, _parts_of(annotation))):
            return annotation
        bare, metadata = _split(annotation)
        members = [it for it in _members_of(bare) if it is not type(None)]
        if self._is_pydantics(annotation):
            return self._validated(annotation if self._is_new or not is_pydantic_class(bare) else bare)
        # The only union that msgspec allows for a stand-in is that with None.
        if len(members) > 1 and any(map(self._is_pydantics, members)):
            return self._first_fitting(_members_of(bare))
        if any(map(_is_record, members)):
            return self._records(_members_of(bare))
        return _annotated(_rebuilt(bare, self._rewritten), metadata)

    def _is_pydantics(self, annotation: Any) -> bool:
        """Return whether pydantic decodes the outermost level of an annotation."""
        bare, metadata = _split(annotation)
        if is_pydantic_class(bare):
            return True
        if any(map(is_pydantic_metadata, metadata)):
            return self._is_new or (not typing.get_args(bare) and undecodable_class(bare) is bare)
        if hasattr(bare, "original") and is_model(bare):  # pydantic decodes it anyway, but may need help
            return self._is_new and any(map(_needs_help, _parts_of(bare.original)))
        return self._is_new and _is_pydantic_record(bare)

    def _validated(self, annotation: Any) -> Any:
        bare, metadata = _split(annotation)
        own = [*filter(is_pydantic_metadata, metadata)]
        # pydantic takes "50" for an int. So msgspec reads the type, unless the metadata reads other forms of it.
        if own and not (
            any(map(_reads_input, own)) or is_model(bare) or is_pydantic_class(bare) or undecodable_class(bare)
        ):
            convert = self._converter_of(self._rewritten(_annotated(bare, [it for it in metadata if it not in own])))
            validate = _loader_of(Annotated[(_union([*map(_shallow, _members_of(bare))]), *own)], load_model)
            return loaded_by(lambda plain: validate(convert(plain)))
        has_models = any(is_model(_split(it)[0]) for it in _parts_of(annotation))
        return loaded_by(_loader_of(self.for_pydantic(annotation), load_marked if has_models else load_model))

    def _first_fitting(self, members: list[Any]) -> Any:
        """Return the stand-in for a union that msgspec accepts, and whose members therefore differ in their forms."""
        others = [it for it in members if not self._is_pydantics(it)]
        parts = [it for it in members if it not in others] + ([_union(others)] if others else [])
        choices = [(self._converter_of(self._rewritten(it)), _classes_in(it)) for it in parts]

        def load(plain: Any) -> Any:
            errors = []
            for convert, _ in sorted(choices, key=lambda it: type(plain) not in it[1]):  # a float takes an int too
                try:
                    return convert(plain)
                except ValueError as error:
                    errors.append(str(error))
            raise ValueError("; or ".join(errors))

        return loaded_by(load)

    def _records(self, members: list[Any]) -> Any:
        """Return the stand-in for a record, or for a union with records, whose tags msgspec reads."""
        classes: dict[type, type] = {}  # by mirror

        def rewritten(member: Any) -> Any:
            record = _split(member)[0]
            is_mirrored = _is_record(member) and any(map(self._is_pydantics, _parts_of(record)))
            if not is_mirrored or self._is_pydantics(member):
                return self._rewritten(member)
            classes[mirror := self._struct_mirror(record)] = _class_of(record)
            return mirror

        shallow = _union([*map(rewritten, members)])
        if not classes:
            return shallow
        convert = self._converter_of(shallow)
        # The reader of a note may have built the record already.
        built = tuple(it for it in classes.values() if not issubclass(it, dict))

        def load(plain: Any) -> Any:
            if isinstance(plain, built):
                return plain
            if (cls := classes.get(type(value := convert(plain)))) is None:
                return value
            return assembled(cls, {name: it for name, it in msgspec.structs.asdict(value).items() if it is not _ABSENT})

        return loaded_by(load)

    def _struct_mirror(self, record: Any) -> Any:
        if record in self._struct_mirrors:
            return self._struct_mirrors[record]
        kind: Any = describe(record)
        is_tuple = isinstance(kind, kinds.NamedTupleType)
        mirror = self._struct_mirrors[record] = msgspec.defstruct(
            _class_of(record).__name__,
            [(it.name, Any) if it.required else (it.name, Any, _ABSENT) for it in kind.fields],
            rename={it.name: it.encode_name for it in kind.fields},
            kw_only=True,
            tag=getattr(kind, "tag", None),
            tag_field=getattr(kind, "tag_field", None),
            array_like=getattr(kind, "array_like", is_tuple),
            forbid_unknown_fields=getattr(kind, "forbid_unknown_fields", is_tuple),
        )
        defaults = {it.name: it.default for it in kind.fields}
        hints = {it.name: _annotated(*_split(it.annotation)) for it in fields_of(record)}  # without `NotRequired`
        mirror.__annotations__ = {name: self._field_type(it, defaults[name]) for name, it in hints.items()}
        return mirror

    def _field_type(self, annotation: Any, default: Any) -> Any:
        """Rewrite a field's annotation. A sender writes the field's own default too, which no constraint refuses."""
        if annotation is msgspec.Raw:
            return loaded_by(lambda plain: msgspec.Raw(encode_inline(plain)))
        if (rewritten := self._rewritten(annotation)) is annotation or default is msgspec.NODEFAULT:
            return rewritten
        convert = self._converter_of(rewritten)

        def load(plain: Any) -> Any:
            try:
                return convert(plain)
            except ValueError:
                if not _is_default(plain, default):
                    raise
            return default

        return loaded_by(load)

    def for_pydantic(self, annotation: Any) -> Any:
        """Return the annotation that pydantic validates: without `msgspec.Meta`, and without unknown classes."""
        bare, metadata = _split(annotation)
        bare = bare.original if hasattr(bare, "original") and is_model(bare) else bare
        if not any(map(_needs_help, _parts_of(annotation))):
            return _annotated(bare, metadata)
        if any(map(_skips_validation, metadata)):  # the value still needs its type
            return Annotated[Any, importlib.import_module("pydantic").BeforeValidator(self._as_stored(bare))]
        own = [constraint for it in metadata if isinstance(it, msgspec.Meta) for constraint in _constraints_of(it)]
        others = [it for it in metadata if not isinstance(it, msgspec.Meta)]
        return _annotated(self._helped(bare), [*own, *others])

    def _helped(self, bare: Any) -> Any:
        pydantic, cls = importlib.import_module("pydantic"), _class_of(bare)
        if _split(bare)[1]:
            return self.for_pydantic(bare)
        if is_union(bare):
            structs = [it for it in _members_of(bare) if hasattr(_class_of(it), "__struct_fields__")]
            others = [self.for_pydantic(it) for it in _members_of(bare) if it not in structs]
            return _union([*others, self._converted(_union(structs))] if structs else others)
        if _is_container(cls):
            return _rebuilt(bare, self.for_pydantic)
        if _is_pydantic_record(bare):
            return Annotated[bare, pydantic.WrapValidator(self._record_validator(bare))]
        if not any(map(_needs_help, _parts_of(bare))):
            return bare
        if dataclasses.is_dataclass(cls) or hasattr(cls, "__required_keys__"):
            return Annotated[self._map_mirror(bare), pydantic.WrapValidator(functools.partial(_from_map, cls))]
        return self._converted(bare)

    def _converted(self, annotation: Any) -> Any:
        """Return an annotation under which pydantic passes the value back to msgspec."""
        convert = self._converter_of(self._rewritten(annotation))
        return Annotated[Any, importlib.import_module("pydantic").BeforeValidator(convert)]

    def _as_stored(self, annotation: Any) -> _Load:
        """Return a function that converts plain values without the validators of new input."""
        return self._converter_of(
            Rewriter(self._converter_of, False, self._may_note).for_msgspec(decodable(annotation))
        )

    def _map_mirror(self, record: Any) -> Any:
        """Return a `TypedDict` with a record's fields. pydantic counts them when it chooses the member of a union."""
        if record not in self._map_mirrors:
            extensions, cls = importlib.import_module("typing_extensions"), _class_of(record)
            optional = {*getattr(cls, "__optional_keys__", ()), *_dataclass_defaults(cls)}
            mirror = self._map_mirrors[record] = extensions.TypedDict(cls.__name__, {})
            hints = {}
            for name, _, annotation in fields_of(record):
                is_optional = name in optional or typing.get_origin(annotation) is typing.NotRequired
                hints[name] = self.for_pydantic(annotation)
                hints[name] = typing.NotRequired[hints[name]] if is_optional else typing.Required[hints[name]]
            mirror.__annotations__ = hints
        return self._map_mirrors[record]

    def _record_validator(self, record: Any) -> Callable[[Any, _Load], Any]:
        """Return the function that wraps the validation of a pydantic dataclass, or of a record with its config."""
        cls = _class_of(record)
        infos = getattr(cls, "__pydantic_fields__", {})
        # Both are built late, because a field may refer to the record.
        prepare = functools.cache(lambda: self._field_steps(record))
        as_stored = functools.cache(lambda: self._as_stored(record))

        def validate(plain: Any, run: _Load) -> Any:
            if type(plain) is not dict:
                return plain if type(plain) is cls else run(plain)  # its sender has validated an instance
            given = plain | {key: step(plain[key]) for key, step in prepare() if key in plain}
            if [*plain] != [*infos]:
                return run(given)
            # A sender without notes writes an instance like this: with each default, and with converted values.
            if not self._may_note() and runs_functions(cls.__pydantic_core_schema__):
                _check_unconverted_fields(cls, given, run)
                return as_stored()(plain)
            with contextlib.suppress(ValueError):
                return run(given)
            return run({name: it for name, it in given.items() if not _is_default(it, infos[name].default)})

        return validate

    def _field_steps(self, record: Any) -> list[tuple[str, _Load]]:
        """Return a step for each key of pydantic's own record whose field has a Struct or a `msgspec.Meta`."""
        steps: list[tuple[str, _Load]] = []
        for name, _, annotation in fields_of(record):
            bare, metadata = _split(annotation)
            annotation = _annotated(bare, [it for it in metadata if isinstance(it, msgspec.Meta)])
            parts = [*map(_split, _parts_of(annotation))]
            has_struct = any(hasattr(_class_of(it), "__struct_fields__") for it, _ in parts)
            if has_struct or any(isinstance(it, msgspec.Meta) for _, items in parts for it in items):
                convert = self._converter_of(self._rewritten(decodable(annotation)))
                step = convert if has_struct else functools.partial(_after_check, convert)
                alias = getattr(getattr(_class_of(record), "__pydantic_fields__", {}).get(name), "validation_alias", "")
                steps += [(it, step) for it in (name, *getattr(alias, "choices", [alias])) if isinstance(it, str)]
        return steps


def with_meta_as_fields(annotation: Any) -> Any:
    """Return an annotation in which pydantic's JSON Schema sees the bounds of each `msgspec.Meta`."""
    if not any(isinstance(it, msgspec.Meta) for part in _parts_of(annotation) for it in _split(part)[1]):
        return annotation
    return Rewriter(lambda kind: lambda plain: plain, True, bool).for_pydantic(annotation)


def assembled(cls: Any, values: dict[str, Any], *, runs_hook: bool = True) -> Any:
    """Return a record with these fields, and with its other defaults. No validator of a pydantic dataclass runs."""
    if not hasattr(cls, "__dataclass_fields__"):
        names = {it.name: it.alias for it in getattr(cls, "__attrs_attrs__", ())}
        return cls(**{names.get(name, name): it for name, it in values.items()})
    record = object.__new__(cls)
    defaults = {name: make() for name, make in _dataclass_defaults(cls).items() if name not in values}
    for field in dataclasses.fields(cls):
        object.__setattr__(record, field.name, (values if field.name in values else defaults)[field.name])
    if runs_hook and hasattr(record, "__post_init__"):
        record.__post_init__()
    return record


def _dataclass_defaults(cls: Any) -> dict[str, Callable[[], Any]]:
    """Return the function that makes each default of a dataclass. Any other class has none."""
    makers: dict[str, Callable[[], Any]] = {}
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if (info := getattr(cls, "__pydantic_fields__", {}).get(field.name)) is not None:
            if not info.is_required():
                makers[field.name] = functools.partial(info.get_default, call_default_factory=True, validated_data={})
        elif field.default_factory is not dataclasses.MISSING:
            makers[field.name] = field.default_factory
        elif field.default is not dataclasses.MISSING:
            makers[field.name] = functools.partial(getattr, field, "default")
    return makers


def _loader_of(annotation: Any, load: Callable[[Any, Any], Any]) -> _Load:
    adapter_of(annotation)  # raises now if pydantic refuses it
    return functools.partial(load, stand_in_for(annotation))


def _reads_input(metadata: Any) -> bool:
    """Return whether an item of pydantic's metadata may take another form than its type's, or choose among types."""
    if type(metadata).__name__ == "AfterValidator":
        return False
    return hasattr(metadata, "__get_pydantic_core_schema__") or getattr(metadata, "discriminator", None) is not None


def _shallow(member: Any) -> Any:
    """Return the type under which pydantic applies constraints to a decoded value, without a look at its parts."""
    bare, metadata = _split(member)
    cls = _class_of(bare)
    if metadata or fields_of(bare) or is_model(cls) or is_pydantic_class(cls):
        return Any
    return cls if _is_container(cls) else Any if _is_unknown(bare) else bare


def _classes_in(annotation: Any) -> set[Any]:
    return {_class_of(_split(it)[0]) for it in _members_of(_split(annotation)[0])}


def _from_map(cls: Any, plain: Any, run: _Load) -> Any:
    return plain if type(plain) is cls else assembled(cls, run(plain))


def _after_check(check: _Load, plain: Any) -> Any:
    check(plain)
    return plain


def _check_unconverted_fields(cls: Any, given: dict[str, Any], run: _Load) -> None:
    """Raise pydantic's refusal if it concerns a field that no validator can have changed."""
    try:
        run(given)
    except ValueError as error:
        fields = (it for it in schemas_in(cls.__pydantic_core_schema__) if it.get("type") == "dataclass-field")
        converted = {it["name"] for it in fields if runs_functions(it)}
        defaults = {name for name, it in cls.__pydantic_fields__.items() if _is_default(given[name], it.default)}
        refused = {name for it in error.errors() for name in it["loc"][:1]}  # type: ignore[attr-defined]
        if refused & given.keys() - converted - defaults:
            raise


def _is_default(plain: Any, default: Any) -> bool:
    try:
        return encode_inline(plain) == encode_inline(default)
    except TypeError, ValueError, OverflowError:  # no sender can write it
        return are_equal(plain, default)


def _constraints_of(meta: msgspec.Meta) -> Iterator[Any]:
    """Yield pydantic's metadata for a `msgspec.Meta`."""
    pydantic = importlib.import_module("pydantic")
    yield pydantic.Field(**{name: it for name in (*_BOUNDS, "description") if (it := getattr(meta, name)) is not None})
    if meta.tz is not None:
        zone = msgspec.Meta(tz=meta.tz)
        yield pydantic.AfterValidator(lambda it: msgspec.convert(it, Annotated[type(it), zone]))


def _model_fields_with_meta(annotation: Any, seen: set[Any] | None = None) -> Iterator[str]:
    """Yield the name of each model's field with a bound in `msgspec.Meta`, at any depth."""
    seen = set() if seen is None else seen
    for model, _ in map(_split, _parts_of(annotation)):
        if is_model(model) and hasattr(model, "model_fields") and model not in seen:
            seen.add(model)
            for name, info in model.model_fields.items():
                metadata = (it for part in _parts_of(info.rebuild_annotation()) for it in _split(part)[1])
                metas = (it for it in metadata if isinstance(it, msgspec.Meta))
                if any(getattr(it, bound) is not None for it in metas for bound in (*_BOUNDS, "tz")):
                    yield f"{model.__name__}.{name}"
                yield from _model_fields_with_meta(info.annotation, seen)


def _needs_help(annotation: Any) -> bool:
    """Return whether pydantic alone would refuse or misread the outermost level of an annotation."""
    bare, metadata = _split(annotation)
    cls = _class_of(bare)
    if any(isinstance(it, msgspec.Meta) or _skips_validation(it) for it in metadata):
        return True
    if _is_pydantic_record(bare) or typing.is_typeddict(cls):
        return True
    if is_model(cls):
        return bool(getattr(cls, "model_config", {}).get("table"))  # a table of SQLModel
    if is_union(bare) or _is_container(cls) or dataclasses.is_dataclass(cls) or hasattr(cls, "_fields"):
        return False
    # The metadata may tell pydantic how to read an unknown class.
    return cls not in SCALARS and _is_unknown(bare) and _is_unknown(_annotated(bare, metadata))


def _is_unknown(annotation: Any) -> bool:
    try:
        adapter_of(annotation)
    except TypeError:
        return True
    return False


def _skips_validation(metadata: Any) -> bool:
    return (metadata if isinstance(metadata, type) else type(metadata)).__name__ == "SkipValidation"


def _is_record(annotation: Any) -> bool:
    bare = _split(annotation)[0]
    return bool(fields_of(bare)) and not is_model(bare)


def _is_pydantic_record(bare: Any) -> bool:
    """Return whether a class is a pydantic dataclass, or a record with pydantic's `with_config`."""
    return is_pydantic_dataclass(_class_of(bare)) or hasattr(_class_of(bare), "__pydantic_config__")


def _is_container(cls: Any) -> bool:
    is_standard = isinstance(cls, type) and cls.__module__ in _CONTAINER_MODULES
    return is_standard and issubclass(cls, collections.abc.Collection) and cls not in (bytearray, memoryview)


def _parts_of(annotation: Any) -> Iterator[Any]:
    """Yield an annotation, and each one in its containers, unions and records. A model has no parts."""
    waiting = [annotation]
    records: list[Any] = []
    while waiting:
        yield (part := waiting.pop())
        bare = _split(part)[0]
        if is_union(bare) or _is_container(_class_of(bare)):
            waiting += (it for it in typing.get_args(bare) if it not in (..., msgspec.UnsetType))
        elif is_model(bare):
            waiting += [bare.original] if hasattr(bare, "original") else []
        elif bare not in records:
            records.append(bare)
            waiting += (it.annotation for it in fields_of(bare))


def _split(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    return unwrapped(annotations.resolved(annotation, {}), lambda it: True)


def _class_of(bare: Any) -> Any:
    return typing.get_origin(bare) or bare


def _members_of(bare: Any) -> list[Any]:
    return [it for it in typing.get_args(bare) if it is not msgspec.UnsetType] if is_union(bare) else [bare]


def _union(members: list[Any]) -> Any:
    return typing.Union[tuple(members)]  # noqa: UP007  # a stand-in or an alias may lack `|`


def _rebuilt(bare: Any, rewrite: Callable[[Any], Any]) -> Any:
    if is_union(bare):
        return _union([*map(rewrite, _members_of(bare))])
    arguments = tuple(it if it is ... else rewrite(it) for it in typing.get_args(bare))
    return _class_of(bare)[arguments] if arguments else bare


def _annotated(bare: Any, metadata: Sequence[Any]) -> Any:
    return Annotated[(bare, *metadata)] if metadata else bare
