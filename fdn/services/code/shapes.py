"""Wire-level type descriptions (*shapes*), and the check whether one shape always decodes as another. Pure.

A node describes its handlers' types as shapes. `fdn code breaks` can therefore compare them with a new build without
importing the old code.
"""

import types
import typing
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import inspect as kinds

from fdn.messages.pydantic_models import is_model

__all__ = (
    "ANY",
    "NONE",
    "RenamedField",
    "ShapeField",
    "WireShape",
    "shape_mismatches",
    "shape_of_type",
    "shape_of_value",
)

_DEPTH_MAX: Final = 8
_SCALARS: Final = {
    kinds.NoneType: "None",
    kinds.BoolType: "bool",
    kinds.IntType: "int",
    kinds.FloatType: "float",
    kinds.StrType: "str",
    kinds.BytesType: "bytes",
    kinds.ByteArrayType: "bytes",
    kinds.MemoryViewType: "bytes",
    kinds.DateTimeType: "datetime",
    kinds.DateType: "date",
    kinds.TimeType: "time",
    kinds.TimeDeltaType: "timedelta",
    kinds.UUIDType: "UUID",
    kinds.DecimalType: "Decimal",
}
# the kinds that can be decoded from a string
_AS_TEXT: Final = ("datetime", "date", "time", "timedelta", "UUID", "Decimal")
# pairs of a sent kind and another kind as which it always decodes
_WIDENINGS: Final = {
    *((kind, "str") for kind in _AS_TEXT if kind != "datetime"),
    *(("int", "float"), ("int", "Decimal"), ("float", "Decimal")),
}
_LOWER: Final = ("gt", "ge", "min_length")
_UPPER: Final = ("lt", "le", "max_length")


class WireShape(msgspec.Struct, frozen=True, omit_defaults=True):
    """A type as MessagePack carries it.

    Attributes:
        kind: A scalar such as `int`, or `any`, `choice`, `union`, `list`, `dict`, `record` or `tuple`.
        name: The name of the class, for messages.
        items: The alternatives of a union, the item of a list, or the key and the value of a dict.
        fields: The fields of a record, or the positions of a tuple.
        values: The values of a choice: an Enum, a Literal, or a constant.
        limits: The constraints of `msgspec.Meta`.
        is_closed: Whether a record or tuple refuses further fields.
    """

    kind: str = "any"
    name: str = ""
    items: tuple["WireShape", ...] = ()
    fields: tuple["ShapeField", ...] = ()
    values: tuple[Any, ...] = ()
    limits: dict[str, float] = {}
    is_closed: bool = False

    def __str__(self) -> str:
        if self.kind == "union":
            return " | ".join(map(str, self.items))
        return self.name or " | ".join(map(repr, self.values)) or self.kind


class ShapeField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of a record, or a parameter of a handler."""

    name: str
    shape: WireShape
    is_required: bool = True


ANY: Final = WireShape()
NONE: Final = WireShape("None")


def shape_of_type(kind: Any, within: tuple[type, ...] = ()) -> WireShape:
    """Return the shape of an annotation, or `ANY` if it has no known form.

    `within` holds the enclosing classes, which ends the recursion for a type that refers to itself.
    """
    if typing.get_origin(kind) in (typing.Union, types.UnionType):
        return WireShape("union", items=tuple(shape_of_type(each, within) for each in typing.get_args(kind)))
    try:
        return _shape(kinds.type_info(kind), within)
    except TypeError, NameError:
        return ANY


def _shape(info: Any, within: tuple[type, ...]) -> WireShape:
    limits = {name: limit for name in _LOWER + _UPPER if (limit := getattr(info, name, None)) is not None}
    cls: Any = getattr(info, "cls", None)
    if type(info) in _SCALARS:
        return WireShape(_SCALARS[type(info)], limits=limits)
    if cls in within or len(within) > _DEPTH_MAX:
        return ANY
    match info:
        case kinds.Metadata():
            return _shape(info.type, within)
        case kinds.EnumType():
            return WireShape("choice", cls.__name__, values=tuple(each.value for each in cls))
        case kinds.LiteralType():
            return WireShape("choice", values=tuple(getattr(it, "value", it) for it in info.values))
        case kinds.UnionType():
            return WireShape("union", items=tuple(_shape(each, within) for each in info.types))
        case kinds.CollectionType():
            return WireShape("list", items=(_shape(info.item_type, within),), limits=limits)
        case kinds.DictType() | kinds.FrozenDictType():
            return WireShape(
                "dict", items=(_shape(info.key_type, within), _shape(info.value_type, within)), limits=limits
            )
        case kinds.TupleType():
            positions = tuple(ShapeField(str(at), _shape(each, within)) for at, each in enumerate(info.item_types))
            return WireShape("tuple", fields=positions, is_closed=True)
        case kinds.StructType() | kinds.DataclassType() | kinds.TypedDictType() | kinds.NamedTupleType():
            fields = [ShapeField(it.encode_name, _shape(it.type, (*within, cls)), it.required) for it in info.fields]
            if isinstance(info, kinds.StructType) and info.tag is not None:
                # the tag is required only in an array-like struct, where it takes the first position
                fields.insert(0, ShapeField(str(info.tag_field), shape_of_value(info.tag), info.array_like))
            is_tuple = isinstance(info, kinds.NamedTupleType)
            is_closed = getattr(info, "forbid_unknown_fields", is_tuple)
            kind = "tuple" if getattr(info, "array_like", is_tuple) else "record"
            return WireShape(kind, cls.__name__, fields=tuple(fields), is_closed=is_closed)
        case kinds.CustomType() if is_model(cls):
            return _model_shape(cls, (*within, cls))
    return ANY


def _model_shape(model: Any, within: tuple[type, ...]) -> WireShape:
    if hasattr(model, "original"):  # a wrapper for a union of models
        return shape_of_type(model.original, within)
    if model.__pydantic_root_model__:
        return shape_of_type(model.model_fields["root"].annotation, within)
    fields = (
        ShapeField(field.alias or name, shape_of_type(field.annotation, within), field.is_required())
        for name, field in model.model_fields.items()
    )
    return WireShape(
        "record", model.__name__, fields=tuple(fields), is_closed=model.model_config.get("extra") == "forbid"
    )


def shape_of_value(value: Any, depth: int = 0) -> WireShape:
    """Return the shape of one plain value. A scalar becomes a choice with that single value."""
    if depth > _DEPTH_MAX:
        return ANY
    if value is None:
        return NONE
    if type(value) in (bool, int, float, str):
        return WireShape("choice", values=(value,))
    if type(value) is list:
        positions = (ShapeField(str(at), shape_of_value(each, depth + 1)) for at, each in enumerate(value))
        return WireShape("tuple", "list", fields=tuple(positions))
    if type(value) is dict and all(type(key) is str for key in value):
        fields = (ShapeField(key, shape_of_value(each, depth + 1)) for key, each in value.items())
        return WireShape("record", "dict", fields=tuple(fields))
    return WireShape("bytes") if type(value) is bytes else ANY


class RenamedField(str):
    """A reason from `shape_mismatches` about a field that seems renamed.

    The value would still decode, but lose that field.
    """


def shape_mismatches(sent: WireShape, accepted: WireShape, path: str) -> Iterator[str]:
    """Yield each reason why a value of the shape `sent` could fail to decode, or lose a renamed field.

    A sender of unknown shape passes.
    """
    if "any" in (sent.kind, accepted.kind):
        return
    if sent.kind == "union":
        for each in sent.items:
            yield from shape_mismatches(each, accepted, path)
    elif sent.kind == "choice":
        if refused := [repr(value) for value in sent.values if not _accepts_value(accepted, value)]:
            yield f"{path} can be {', '.join(refused)}, which {accepted} does not accept"
    elif accepted.kind == "union":
        reasons = [(each, list(shape_mismatches(sent, each, path))) for each in accepted.items]
        if all(found for _, found in reasons):
            # no alternative fits, so report the closest one of the same kind
            alike = [found for each, found in reasons if each.kind == sent.kind]
            yield from min(alike, key=len, default=[f"{path} is sent as {sent}, and read as {accepted}"])
    elif sent.kind == accepted.kind:
        yield from _field_mismatches(sent, accepted, path)
        for one, other in zip(sent.items, accepted.items, strict=True):
            yield from shape_mismatches(one, other, f"{path}[]")
        for name, limit in accepted.limits.items():
            known = sent.limits.get(name)
            if known is None or (known < limit if name in _LOWER else known > limit):
                yield f"{path} is read with the limit {name}={limit:g}, which its sender does not keep"
    elif (sent.kind, accepted.kind) in (("record", "dict"), ("tuple", "list")):
        for field in sent.fields:
            # `items[-1]` is the item of a list, or the value of a dict
            yield from shape_mismatches(field.shape, accepted.items[-1], f"{path}.{field.name}")
    elif (sent.kind, accepted.kind) in (("dict", "record"), ("list", "tuple")):
        for field in accepted.fields:
            yield from (
                shape_mismatches(sent.items[-1], field.shape, f"{path}.{field.name}") if field.is_required else ()
            )
    elif (sent.kind, accepted.kind) not in _WIDENINGS:
        yield f"{path} is sent as {sent}, and read as {accepted}"


def _field_mismatches(sent: WireShape, accepted: WireShape, path: str) -> Iterator[str]:
    """Yield the mismatches between the fields of two records, or the positions of two tuples."""
    given, wanted = (
        {at if shape.kind == "tuple" else field.name: field for at, field in enumerate(shape.fields)}
        for shape in (sent, accepted)
    )
    for key, field in wanted.items():
        place = f"{path}.{field.name}".lstrip(".")
        if field.is_required and not (key in given and given[key].is_required):
            yield f"{place} is required, and {'may be left out' if key in given else 'is not sent'}"
        if key in given:
            yield from shape_mismatches(given[key].shape, field.shape, place)
    defaulted = [it for key, it in wanted.items() if key not in given and not it.is_required]
    for field in (it for key, it in given.items() if key not in wanted):
        if accepted.is_closed:
            yield f"{path}.{field.name} is sent, and {accepted} refuses it".lstrip(".")
        # A dropped field seems renamed if a new optional field has its shape. An empty `path` means a handler's own
        # parameters, which are exempt.
        elif path and (renamed := next((it for it in defaulted if it.shape == field.shape), None)):
            yield RenamedField(f"{path}.{field.name} is dropped, and {path}.{renamed.name} takes its default")


def _accepts_value(shape: WireShape, value: Any) -> bool:
    """Return whether a shape accepts one scalar value."""
    if shape.kind == "union":
        return any(_accepts_value(each, value) for each in shape.items)
    if shape.kind == "choice":
        return value in shape.values
    kind = "None" if value is None else type(value).__name__
    return shape.kind in ("any", kind) or (kind, shape.kind) in _WIDENINGS or (kind == "str" and shape.kind in _AS_TEXT)
