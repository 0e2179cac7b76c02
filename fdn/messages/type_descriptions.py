"""The one description of an annotation, from which JSON Schema, the gateway and the stubs are derived.

A description is the tree of `msgspec.inspect`. That tree omits pydantic's constraints, so `describe` adds them.
A pydantic model is a leaf, because pydantic validates and describes it.
"""

import contextlib
import datetime
import decimal
import sys
import types
import typing
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Any, Final

import msgspec
import msgspec.inspect as kinds

from fdn.messages.pydantic_models import decodable, is_pydantic_dataclass, is_pydantic_metadata
from fdn.values import annotations
from fdn.values.imported_modules import imported
from fdn.values.unset_marks import MAPS

__all__ = (
    "Constrained",
    "RecordType",
    "alias_paths",
    "bare_type",
    "classes_of",
    "describe",
    "is_union",
    "pydantic_fields",
    "refusing_recursion",
    "type_at",
    "types_in",
    "unwrapped",
)

RecordType: typing.TypeAlias = kinds.StructType | kinds.DataclassType | kinds.TypedDictType | kinds.NamedTupleType
_WRAPPERS: Final = ("Required", "NotRequired", "ReadOnly", "Final")  # of `typing` and `typing_extensions`
# Names of pydantic's classes. A constraint that follows a converter describes its result, and not the input.
_CONSTRAINTS: Final = frozenset({"BaseMetadata", "UuidVersion"})
_CONVERTERS: Final = frozenset({"AfterValidator", "PlainValidator", "WrapValidator"})
# The class of the decoded values, for each description that has no `cls` of its own.
_CLASSES: Final[dict[type, type]] = {
    kinds.BoolType: bool,
    kinds.IntType: int,
    kinds.FloatType: float,
    kinds.StrType: str,
    kinds.BytesType: bytes,
    kinds.DecimalType: decimal.Decimal,
    kinds.UUIDType: uuid.UUID,
    kinds.DateTimeType: datetime.datetime,
    kinds.DateType: datetime.date,
    kinds.TimeType: datetime.time,
    kinds.TimeDeltaType: datetime.timedelta,
    kinds.ListType: list,
    kinds.SetType: set,
    kinds.FrozenSetType: frozenset,
    kinds.VarTupleType: tuple,
    kinds.TupleType: tuple,
    kinds.DictType: dict,
    kinds.FrozenDictType: MAPS[-1],
    kinds.TypedDictType: dict,
}


class Constrained(kinds.Metadata, kw_only=True):
    """A type with metadata for pydantic.

    Attributes:
        annotation: The bare type.
        metadata: All of pydantic's items.
    """

    annotation: Any
    metadata: tuple[Any, ...]

    @property
    def constraints(self) -> tuple[Any, ...]:
        """The constraints and descriptions of the input."""
        return tuple(_constraints_in(self.metadata))


def describe(annotation: Any) -> kinds.Type:
    """Return the description of an annotation.

    Raises:
        TypeError: msgspec and pydantic both refuse the annotation.
    """
    with refusing_recursion():
        annotation = decodable(annotation)
        plain = kinds.type_info(annotation)
    return _constrained(plain, annotation, {}, {}) if imported("pydantic") else plain


@contextlib.contextmanager
def refusing_recursion() -> Iterator[None]:
    """Raise `TypeError` where msgspec overflows on a record whose field has a recursive alias."""
    try:
        yield
    except RecursionError:
        raise TypeError("a field has a recursive `type` alias; annotate it `Any`, or use a pydantic model") from None


def types_in(description: kinds.Type, *, only_required: bool = False) -> Iterator[kinds.Type]:
    """Yield a type and each type within it, once. With `only_required`, skip the fields that have defaults."""
    waiting: list[Any] = [description]
    seen: set[int] = set()
    while waiting:
        if (kind := waiting.pop()) is not None and id(kind) not in seen:
            seen.add(id(kind))
            yield kind
            waiting += (getattr(kind, part, None) for part in ("item_type", "key_type", "value_type", "type"))
            waiting += (*getattr(kind, "types", ()), *getattr(kind, "item_types", ()))
            waiting += (it.type for it in getattr(kind, "fields", ()) if it.required or not only_required)


def classes_of(kind: Any) -> list[Any]:
    """Return the classes of a type's decoded values."""
    if isinstance(kind, kinds.Metadata):
        return classes_of(kind.type)
    if isinstance(kind, kinds.UnionType):
        return [cls for it in kind.types for cls in classes_of(it)]
    if isinstance(kind, kinds.LiteralType):
        return [*map(type, kind.values)]
    if isinstance(kind, kinds.AnyType):
        return [*_CLASSES.values()]
    cls = _CLASSES.get(type(kind)) or getattr(kind, "cls", None)
    return [typing.get_origin(cls) or cls]


def pydantic_fields(kind: kinds.Type) -> Mapping[str, Any] | None:
    """Return the `FieldInfo` of each field of a pydantic dataclass, or None for any other type."""
    cls = classes_of(kind)[0] if isinstance(kind, kinds.DataclassType) else None
    return cls.__pydantic_fields__ if is_pydantic_dataclass(cls) else None  # type: ignore[union-attr]


def alias_paths(kind: kinds.Type) -> list[tuple[str, list[Any]]]:
    """Return each alias of a pydantic dataclass: its field's name, and its keys. No alias hides a field's own name."""
    fields = pydantic_fields(kind) or {}
    found = []
    for name, info in fields.items():
        alias = info.validation_alias or info.alias
        paths = (getattr(it, "path", [it]) for it in getattr(alias, "choices", [alias] if alias else []))
        # A path has several keys if the alias points into a nested value (pydantic's `AliasPath`).
        found += [(name, path) for path in paths if len(path) > 1 or path[0] not in fields]
    return found


def bare_type(kind: Any) -> Any:
    """Return a type without its metadata and its alternative `None`."""
    if isinstance(kind, kinds.Metadata):
        return bare_type(kind.type)
    members = [it for it in getattr(kind, "types", ()) if not isinstance(it, kinds.NoneType)]
    return bare_type(members[0]) if len(members) == 1 else kind


def type_at(kind: Any, place: Any) -> Any:
    """Return the type of the part with this name, key or index, or None."""
    kind = bare_type(kind)
    fields = {it.name: it.type for it in getattr(kind, "fields", ())}
    fields.update(enumerate(getattr(kind, "item_types", ())))
    return fields.get(place) or getattr(kind, "value_type", None) or getattr(kind, "item_type", None)


def _constrained(kind: Any, annotation: Any, bound: Mapping[Any, Any], seen: dict[Any, RecordType]) -> Any:
    """Return `kind` with the constraints of its annotation. `bound` maps a generic class's parameters to types."""
    annotation, metadata = unwrapped(annotations.resolved(annotation, bound))
    inner = kind.type if isinstance(kind, kinds.Metadata) else kind
    arguments = [it for it in typing.get_args(annotation) if it is not msgspec.UnsetType]
    if isinstance(inner, RecordType) and not is_union(annotation):
        if inner.cls not in seen:
            seen[inner.cls] = inner  # before its fields, which may refer to it
            _constrain_fields(inner, seen)
        inner = seen[inner.cls]
    elif is_union(annotation):
        members = getattr(inner, "types", (inner,))
        if len(members) != len(arguments):  # msgspec has merged or flattened some
            members = [kinds.type_info(it) for it in arguments]
        members = [_constrained(it, arguments[at], {}, seen) for at, it in enumerate(members)]
        inner = kinds.UnionType(tuple(members)) if len(members) > 1 else members[0]
    elif isinstance(inner, kinds.CollectionType) and arguments:
        inner.item_type = _constrained(inner.item_type, arguments[0], {}, seen)
    elif isinstance(inner, kinds.TupleType) and len(arguments) == len(inner.item_types):
        inner.item_types = tuple(_constrained(it, arguments[at], {}, seen) for at, it in enumerate(inner.item_types))
    elif isinstance(inner, kinds.DictType | kinds.FrozenDictType) and len(arguments) == 2:
        inner.key_type = _constrained(inner.key_type, arguments[0], {}, seen)
        inner.value_type = _constrained(inner.value_type, arguments[1], {}, seen)
    kind = msgspec.structs.replace(kind, type=inner) if isinstance(kind, kinds.Metadata) else inner
    return Constrained(kind, annotation=annotation, metadata=metadata) if metadata else kind


def _constrain_fields(record: RecordType, seen: dict[Any, RecordType]) -> None:
    cls = typing.get_origin(record.cls) or record.cls
    bound = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(record.cls), strict=False))
    try:
        hints = annotations.hints_of(cls)
    except NameError:  # such as a `ClassVar` whose type is imported only for type checkers
        return
    for field in record.fields:
        hint = hints.get(field.name, Any)
        if (info := (pydantic_fields(record) or {}).get(field.name)) is not None:
            metadata = () if _is_converted(cls, field.name, info.metadata) else info.metadata
            # `None` pads the metadata, because `Annotated` needs at least one item.
            hint = Annotated[(info.annotation, *metadata, None)]
            field.required = info.is_required()
            field.default = msgspec.NODEFAULT if field.required or info.default_factory else info.default
        field.type = _constrained(field.type, hint, bound, seen)


def _is_converted(cls: Any, name: str, metadata: Iterable[Any]) -> bool:
    """Return whether a pydantic dataclass changes a field after its constraints. A sender then sends the result."""
    validators = (it.info for it in cls.__pydantic_decorators__.field_validators.values())
    # A field validator for "*" applies to every field.
    return any(it.mode != "before" and {name, "*"} & {*it.fields} for it in validators) or any(
        type(it).__name__ in _CONVERTERS for it in metadata
    )


def _constraints_in(metadata: Iterable[Any]) -> Iterator[Any]:
    """Yield the constraints and descriptions. Omit validators and encodings, and `Strict`, which msgspec has met."""
    waiting = [*metadata]
    while waiting:
        part = waiting.pop(0)
        names = {it.__name__ for it in type(part).__mro__}
        if names & _CONVERTERS:
            return
        if "FieldInfo" in names:
            waiting[:0] = part.metadata
            if part.description:
                yield sys.modules["pydantic"].Field(description=part.description)
        elif "GroupedMetadata" in names:
            waiting[:0] = part
        elif names & _CONSTRAINTS and "Strict" not in names:
            yield part


def unwrapped(annotation: Any, is_wanted: Callable[[Any], bool] = is_pydantic_metadata) -> tuple[Any, tuple[Any, ...]]:
    """Return an annotation without `Annotated`, `NewType` and the like, and the wanted part of its metadata."""
    metadata: tuple[Any, ...] = ()
    while True:
        origin = typing.get_origin(annotation)
        if origin is Annotated:
            metadata = (*filter(is_wanted, annotation.__metadata__), *metadata)
            annotation = annotation.__origin__
        elif getattr(origin, "_name", "") in _WRAPPERS:
            [annotation] = typing.get_args(annotation)
        # `__supertype__` marks a `NewType`.
        elif hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        else:
            return annotation, metadata


def is_union(annotation: Any) -> bool:
    """Return whether an annotation is a union, in either spelling."""
    return typing.get_origin(annotation) in (typing.Union, types.UnionType)
