"""Derivation of a `ValueShape` from the type annotations of a task's parameters.

The partition's leader lacks the function. The shape gives it the rules by which to compare arguments: which arrays are
sets, which scalars are converted, and which fields have defaults. See `fdn.services.tasks.canonical_values`.
"""

import contextlib
import inspect
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import inspect as types

from fdn.errors import BadRequest
from fdn.services.tasks.canonical_values import ValueShape
from fdn.services.tasks.value_encoding import pack_value
from fdn.values.unset_marks import without_marks

__all__ = ("shape_of",)

_DEPTH_MAX: Final = 6  # stops the descent into a recursive type
_DEFAULT_BYTES_MAX: Final = 1024
_EMPTY: Final = (list, dict, set, frozenset, tuple)  # the factories that always give an equal default
_SCALARS: Final = {
    types.FloatType: "float",
    types.DecimalType: "decimal",
    types.UUIDType: "uuid",
    types.DateTimeType: "datetime",
}


def shape_of(fields: Mapping[str, tuple[Any, Any]]) -> ValueShape:
    """Return the shape of a call, from the annotation and the default of each parameter."""
    return _record({key: (_info(kind), default) for key, (kind, default) in fields.items()}, 0)


def _info(kind: Any) -> types.Type:
    try:
        return types.type_info(kind)
    except TypeError, NameError, RecursionError:  # msgspec cannot follow a recursive alias
        return types.AnyType()


def _record(fields: Mapping[str, tuple[types.Type, Any]], depth: int) -> ValueShape:
    """Return the shape of a value with named fields, from each field's type and default."""
    shape = ValueShape()
    for key, (kind, default) in fields.items():
        if inner := _shape(kind, depth + 1):
            shape.fields[key] = inner
        with contextlib.suppress(BadRequest):  # no submission can pass such a value
            is_absent = default is msgspec.NODEFAULT or default is inspect.Parameter.empty
            if not is_absent and len(packed := pack_value(key, default)) <= _DEFAULT_BYTES_MAX:
                shape.defaults[key] = without_marks(packed)
    return shape


def _shape(kind: types.Type, depth: int) -> ValueShape | None:
    """Return the shape of a type, or None if its values are compared as they are."""
    shape = ValueShape(scalar=_SCALARS.get(type(kind), ""))
    match kind:
        case _ if depth > _DEPTH_MAX:
            return None
        case types.Metadata():
            return _shape(kind.type, depth)
        case types.UnionType():
            members = [it for it in kind.types if not isinstance(it, types.NoneType)]
            return _shape(members[0], depth) if len(members) == 1 else None
        case types.CollectionType():
            shape.is_set = isinstance(kind, types.SetType | types.FrozenSetType)
            shape.items = _shape(kind.item_type, depth + 1)
        case types.DictType() | types.FrozenDictType():
            shape.items = _shape(kind.value_type, depth + 1)
        case types.TupleType():
            shape = _record({str(at): (it, msgspec.NODEFAULT) for at, it in enumerate(kind.item_types)}, depth)
        case types.StructType() | types.DataclassType() | types.TypedDictType():
            shape = _record({it.encode_name: (it.type, _default(it)) for it in kind.fields}, depth)
        case types.CustomType() if fields := getattr(kind.cls, "model_fields", None):  # a pydantic model
            shape = _record({key: (_info(it.annotation), _default(it)) for key, it in fields.items()}, depth)
    return None if shape == ValueShape() else shape


def _default(field: Any) -> Any:
    return field.default_factory() if field.default_factory in _EMPTY else field.default
