"""Checks of `msgspec.Meta` bounds within an annotation that pydantic decodes, such as a union of models.

msgspec refuses such an annotation, so `fdn.messages.pydantic_models` replaces it with a *stand-in* class, whose
`original` is the annotation. Pydantic ignores `msgspec.Meta`, so `fdn.messages.post_decode` checks these bounds after
pydantic's validation.

The *outline* of such an annotation is a `msgspec.inspect` tree that describes only the path to each `Meta`. Every other
part is a leaf: a `CustomType` with a stand-in, which pydantic validates and describes. For two models `Cat` and `Dog`,
the outline of `tuple[Cat | Dog, Annotated[int, Meta(gt=0)]]` is a `TupleType` of a leaf and `IntType(gt=0)`.

`_outline` builds the tree one level at a time, because msgspec cannot describe the whole annotation. `violations` then
walks the tree and the value together.
"""

import dataclasses
import functools
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, Final

import msgspec
import msgspec.inspect as kinds

from fdn.messages.pydantic_models import is_model, stand_in_for
from fdn.messages.type_descriptions import Constrained, RecordType, classes_of, is_union, unwrapped
from fdn.values import annotations

__all__ = ("BOUNDS", "outline_of", "violations")

BOUNDS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")


def outline_of(kind: kinds.Type) -> kinds.Type | None:
    """Return the outline of a stand-in's annotation. Return None for another type, or one without `msgspec.Meta`."""
    cls: Any = kind.cls if isinstance(kind, kinds.CustomType) else None
    return _outline(cls.original, {}) if is_model(cls) and getattr(cls, "may_have_bounds", False) else None


def violations(kind: Any, value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the reason and the path of each bound of an outline that a validated value breaks."""
    if isinstance(kind, kinds.Metadata):
        yield from violations(kind.type, value, path)
    elif isinstance(kind, kinds.UnionType):
        found = [[*violations(it, value, path)] for it in kind.types if _may_hold(it, value)]
        # A union is violated only if every member that could hold the value is.
        yield from found[0] if found and all(found) else ()
    elif not isinstance(kind, kinds.CustomType) and _may_hold(kind, value):
        bounds = {name: it for name in BOUNDS if (it := getattr(kind, name, None)) is not None}
        try:
            if bounds:
                msgspec.convert(value, _bounded(typing.cast(Any, type(value)), **bounds))
        except msgspec.ValidationError as error:
            yield str(error), path
        for place, inner, held in _parts(kind, value):
            yield from violations(inner, held, path + (f".{place:.100}" if type(place) is str else f"[{place!r:.100}]"))


@functools.lru_cache(maxsize=1024)
def _bounded(cls: Any, **bounds: Any) -> Any:
    return Annotated[cls, msgspec.Meta(**bounds)]


def _may_hold(kind: Any, value: Any) -> bool:
    if not isinstance(kind, kinds.CustomType):
        return type(value) in classes_of(kind)
    # A `CustomType` is a leaf: a stand-in class, whose `original` is the annotation that it replaces.
    plain, _ = unwrapped(getattr(kind.cls, "original", None))
    return value in typing.get_args(plain) if typing.get_origin(plain) is typing.Literal else type(value) is plain


def _parts(kind: Any, value: Any) -> Iterator[tuple[Any, kinds.Type, Any]]:
    """Yield the place, the type and the value of each part. No bound applies to a field's own default."""
    if isinstance(kind, kinds.CollectionType):
        yield from ((at, kind.item_type, it) for at, it in enumerate(value))
    elif isinstance(kind, kinds.TupleType) and len(value) == len(kind.item_types):
        yield from zip(range(len(value)), kind.item_types, value, strict=True)
    elif isinstance(kind, kinds.DictType):
        for key, held in value.items():
            yield from ((key, kind.key_type, key), (key, kind.value_type, held))
    elif isinstance(kind, RecordType):
        for field in kind.fields:
            held = value.get(field.name) if isinstance(value, dict) else getattr(value, field.name, None)
            # Call the factory only for a value that breaks a bound, to see whether it is the default.
            is_made = callable(field.default_factory) and any(violations(field.type, held))
            if held is not field.default and not (is_made and held == field.default_factory()):
                yield field.name, field.type, held


def _outline(annotation: Any, seen: dict[Any, Any]) -> kinds.Type | None:
    """Return the outline of an annotation, or None if it has no `Meta`. `seen` holds the records that are outlined."""
    if not _has_meta(annotation, set()):
        return None
    plain, metas = unwrapped(annotations.resolved(annotation, {}), _is_meta)
    arguments = typing.get_args(plain)

    def inner(part: Any) -> kinds.Type:
        return _outline(part, seen) or kinds.CustomType(stand_in_for(part, may_have_bounds=False))

    kind: Any
    if is_union(plain):
        kind = kinds.UnionType(tuple(map(inner, arguments)))
    elif hints := _hints_of(plain):
        kind = seen.get(plain) or _record(plain, hints, inner, seen)
    elif (kind := _outermost(plain, metas)) is None:
        return None
    else:
        shell = kind.type if isinstance(kind, kinds.Metadata) else kind
        if isinstance(shell, kinds.CollectionType) and arguments:
            shell.item_type = inner(arguments[0])
        elif isinstance(shell, kinds.TupleType):
            shell.item_types = tuple(map(inner, arguments))
        elif isinstance(shell, kinds.DictType) and len(arguments) == 2:
            shell.key_type, shell.value_type = map(inner, arguments)
    # Without `_is_meta`, `unwrapped` returns pydantic's constraints instead.
    _, metadata = unwrapped(annotations.resolved(annotation, {}))
    return Constrained(kind, annotation=plain, metadata=metadata) if metadata else typing.cast(kinds.Type, kind)


def _outermost(plain: Any, metas: tuple[Any, ...]) -> kinds.Type | None:
    """Describe a type without its arguments. Return None if msgspec does not know it, or refuses its `Meta`."""
    blanks = tuple(it if it is ... else Any for it in typing.get_args(plain))
    try:
        # The final None keeps `Annotated` valid when there is no `Meta`.
        kind = kinds.type_info(Annotated[(typing.get_origin(plain)[blanks] if blanks else plain, *metas, None)])
    except TypeError:
        return None
    return None if isinstance(getattr(kind, "type", kind), kinds.CustomType | kinds.LiteralType | RecordType) else kind


def _record(plain: Any, hints: Mapping[str, Any], inner: Callable[[Any], kinds.Type], seen: dict[Any, Any]) -> Any:
    """Return the outline of a dataclass, NamedTuple or TypedDict. `inner` outlines the type of each field."""
    cls = typing.get_origin(plain) or plain
    makers: dict[str, Any] = {}
    record: RecordType
    if dataclasses.is_dataclass(cls):
        record, fields = kinds.DataclassType(plain, ()), dataclasses.fields(cls)
        defaults = {it.name: it.default for it in fields if it.default is not dataclasses.MISSING}
        makers = {it.name: it.default_factory for it in fields if it.default_factory is not dataclasses.MISSING}
    elif issubclass(cls, tuple):
        record, defaults = kinds.NamedTupleType(plain, ()), getattr(cls, "_field_defaults", {})
    else:
        record, defaults = kinds.TypedDictType(plain, ()), dict.fromkeys(cls.__optional_keys__, msgspec.NODEFAULT)
    seen[plain] = record  # before its fields, which may refer to it
    record.fields = tuple(
        # The first two arguments are the field's name and its encoded name.
        kinds.Field(
            name,
            name,
            inner(hint),
            required=name not in defaults | makers and "NotRequired" not in repr(typing.get_origin(hint)),
            default=defaults.get(name, msgspec.NODEFAULT),
            default_factory=makers.get(name, msgspec.NODEFAULT),
        )
        for name, hint in hints.items()
    )
    return record


def _hints_of(plain: Any) -> dict[str, Any]:
    """Return the fields' annotations of a dataclass, TypedDict or NamedTuple that is not pydantic's own."""
    cls = typing.get_origin(plain) or plain
    is_record = any(hasattr(cls, it) for it in ("__dataclass_fields__", "__optional_keys__", "_field_defaults"))
    if not (isinstance(cls, type) and is_record) or hasattr(cls, "__pydantic_validator__"):
        return {}
    try:
        hints = annotations.hints_of(cls)
    except NameError:
        return {}
    names = [it.name for it in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else hints
    # The type arguments of a generic class, by type variable.
    bound = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(plain), strict=False))
    return {name: annotations.resolved(hints[name], bound) for name in names}


def _has_meta(annotation: Any, seen: set[Any]) -> bool:
    plain, metas = unwrapped(annotations.resolved(annotation, {}), _is_meta)
    if metas:
        return True
    parts = [*typing.get_args(plain)]
    if (hints := _hints_of(plain)) and repr(plain) not in seen:
        seen.add(repr(plain))
        parts += hints.values()
    return any(_has_meta(it, seen) for it in parts)


def _is_meta(metadata: Any) -> bool:
    return isinstance(metadata, msgspec.Meta)
