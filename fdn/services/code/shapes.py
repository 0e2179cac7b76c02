"""Wire-level type descriptions (*shapes*), and the check whether one shape always decodes as another. Pure.

A node describes its handlers' types as shapes. `fdn code breaks` can therefore compare them with a new build without
importing the old code.
"""

import enum
import types
import typing
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import inspect as kinds

from fdn.messages.expectations import is_record
from fdn.messages.pydantic_models import is_model
from fdn.values.codecs import codec_of

__all__ = (
    "ANY",
    "NONE",
    "ChangedMeaning",
    "RenamedField",
    "ShapeField",
    "WireShape",
    "shape_mismatches",
    "shape_of_type",
    "shape_of_value",
)

_DEPTH_MAX: Final = 8
_UNSET: Final = "UNSET"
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
        kind: A scalar such as `int`, or `any`, `choice`, `union`, `list`, `dict`, `record`, `tuple` or `codec`.
        name: The name of the class, for messages; or that of the codec.
        items: The alternatives of a union, the item of a list, or the key and the value of a dict.
        fields: The fields of a record, or the positions of a tuple.
        values: The values of a choice: an Enum, a Literal, or a constant.
        limits: The constraints of `msgspec.Meta`.
        is_closed: Whether a record or tuple refuses further fields.
        members: The value of each name of an Enum. Empty from a member of 0.6.0.
        omits_defaults: Whether a sender leaves out the fields that have their default.
    """

    kind: str = "any"
    name: str = ""
    items: tuple["WireShape", ...] = ()
    fields: tuple["ShapeField", ...] = ()
    values: tuple[Any, ...] = ()
    limits: dict[str, float] = {}
    is_closed: bool = False
    members: dict[str, Any] = {}
    omits_defaults: bool = False

    def __str__(self) -> str:
        if self.kind == "union":
            return " | ".join(map(str, self.items))
        return self.name or " | ".join(map(repr, self.values)) or self.kind


class ShapeField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of a record, or a parameter of a handler.

    Attributes:
        default: The JSON of a record's default, or `UNSET`. Empty if it is unknown, as from a member of 0.6.0.
    """

    name: str
    shape: WireShape
    is_required: bool = True
    default: str = ""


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
            members = {name: it.value for name, it in cls.__members__.items()}
            return WireShape("choice", cls.__name__, values=tuple(each.value for each in cls), members=members)
        case kinds.LiteralType():
            listed: tuple[Any, ...] = info.values
            members = {it.name: it.value for it in listed if isinstance(it, enum.Enum)}
            return WireShape("choice", values=tuple(getattr(it, "value", it) for it in listed), members=members)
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
            fields = [
                ShapeField(it.encode_name, _shape(it.type, (*within, cls)), it.required, _default_of(it))
                for it in info.fields
            ]
            if isinstance(info, kinds.StructType) and info.tag is not None:
                # the tag is required only in an array-like struct, where it takes the first position
                fields.insert(0, ShapeField(str(info.tag_field), shape_of_value(info.tag), info.array_like))
            is_tuple = isinstance(info, kinds.NamedTupleType)
            is_closed = getattr(info, "forbid_unknown_fields", is_tuple)
            kind = "tuple" if getattr(info, "array_like", is_tuple) else "record"
            unbound: Any = typing.get_origin(cls) or cls  # `Page` for `Page[int]`
            omits = isinstance(info, kinds.StructType) and unbound.__struct_config__.omit_defaults
            return WireShape(kind, cls.__name__, fields=tuple(fields), is_closed=is_closed, omits_defaults=omits)
        case kinds.CustomType() if codec := codec_of(typing.get_origin(cls) or cls):
            return WireShape("codec", codec.name)
        case kinds.CustomType() if is_model(cls):
            return _model_shape(cls, (*within, cls))
    return ANY


def _model_shape(model: Any, within: tuple[type, ...]) -> WireShape:
    if hasattr(model, "original"):  # a wrapper for a union of models
        return shape_of_type(model.original, within)
    if model.__pydantic_root_model__:
        return shape_of_type(model.model_fields["root"].annotation, within)
    fields = (
        ShapeField(it.alias or name, shape_of_type(it.annotation, within), it.is_required(), _default_of(it))
        for name, it in model.model_fields.items()
    )
    return WireShape(
        "record", model.__name__, fields=tuple(fields), is_closed=model.model_config.get("extra") == "forbid"
    )


def _default_of(field: Any) -> str:
    """Return `ShapeField.default` for a field of msgspec or pydantic. No factory of the program runs."""
    if isinstance(field, kinds.Field) and not field.required and field.default is field.default_factory:
        return _UNSET  # both are `NODEFAULT`
    default = field.default_factory() if field.default_factory in (list, dict, set, bytearray) else field.default
    try:
        # A record's JSON would change with each added field.
        return "" if is_record(type(default)) else msgspec.json.encode(default, order="sorted").decode()
    except TypeError, ValueError:  # also for the marks of a missing default
        return ""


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


class ChangedMeaning(str):
    """A reason from `shape_mismatches` about a value that would decode, but as another value than was sent."""


def shape_mismatches(sent: WireShape, accepted: WireShape, path: str) -> Iterator[str]:
    """Yield each reason why a value of the shape `sent` could fail to decode, lose a field, or change its meaning.

    A sender of unknown shape passes.
    """
    if "any" in (sent.kind, accepted.kind):
        return
    if sent.kind == "union":
        for each in sent.items:
            yield from shape_mismatches(each, accepted, path)
    elif sent.kind == "choice" and accepted.kind != "codec":
        if refused := [repr(value) for value in sent.values if not _accepts_value(accepted, value)]:
            yield f"{path} can be {', '.join(refused)}, which {accepted} does not accept"
        yield from _swapped_members(sent, accepted, path)
    elif accepted.kind == "union":
        reasons = [(each, list(shape_mismatches(sent, each, path))) for each in accepted.items]
        if all(found for _, found in reasons):
            # no alternative fits, so report the closest one of the same kind
            alike = [found for each, found in reasons if each.kind == sent.kind]
            yield from min(alike, key=len, default=[f"{path} is sent as {sent}, and read as {accepted}"])
    elif "codec" in (sent.kind, accepted.kind):
        # Any plain type but None may be a codec's form.
        if (sent.kind == accepted.kind and sent.name != accepted.name) or NONE in (sent, accepted):
            yield f"{path} is sent as {sent}, and read as {accepted}"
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


def _swapped_members(sent: WireShape, accepted: WireShape, path: str) -> Iterator[str]:
    """Yield each name that both enums have, and whose value the reader takes for another name."""
    for each in accepted.items if accepted.kind == "union" else ():
        yield from _swapped_members(sent, each, path)
    names = {value: name for name, value in reversed(accepted.members.items())}  # an alias follows its name
    for name, value in sent.members.items():
        if accepted.members.get(name, value) != value and value in names:
            yield ChangedMeaning(f"{path} is sent as {name} ({value!r}), and read as {names[value]}")


def _is_other_default(sent: str, accepted: str) -> bool:
    """Return whether a reader replaces an omitted value by another. An unset field has no value to lose."""
    if sent in ("", _UNSET) or accepted in ("", sent):
        return False
    return accepted == _UNSET or msgspec.json.decode(sent) != msgspec.json.decode(accepted)  # 1 equals 1.0


def _form_of(shape: WireShape) -> WireShape:
    """Return a shape without its enums' names and its defaults, which a member of 0.6.0 does not describe."""
    fields = tuple(ShapeField(it.name, _form_of(it.shape), it.is_required) for it in shape.fields)
    items = tuple(map(_form_of, shape.items))
    return msgspec.structs.replace(shape, items=items, fields=fields, members={}, omits_defaults=False)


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
            if sent.omits_defaults and _is_other_default(omitted := given[key].default, field.default):
                yield ChangedMeaning(f"{place} is left out when it is {omitted}, and then read as {field.default}")
    defaulted = [it for key, it in wanted.items() if key not in given and not it.is_required]
    for field in (it for key, it in given.items() if key not in wanted):
        if accepted.is_closed:
            yield f"{path}.{field.name} is sent, and {accepted} refuses it".lstrip(".")
        # A dropped field seems renamed if a new optional field has its shape. An empty `path` means a handler's own
        # parameters, which are exempt.
        elif path and (renamed := next((it for it in defaulted if _form_of(it.shape) == _form_of(field.shape)), None)):
            yield RenamedField(f"{path}.{field.name} is dropped, and {path}.{renamed.name} takes its default")


def _accepts_value(shape: WireShape, value: Any) -> bool:
    """Return whether a shape accepts one scalar value."""
    if shape.kind == "union":
        return any(_accepts_value(each, value) for each in shape.items)
    if shape.kind == "choice":
        return value in shape.values
    kind = "None" if value is None else type(value).__name__
    return shape.kind in ("any", kind) or (kind, shape.kind) in _WIDENINGS or (kind == "str" and shape.kind in _AS_TEXT)
