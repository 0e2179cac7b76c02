"""Canonical forms of stored values, with which a leader compares a task's arguments without its function. Pure.

MessagePack can encode one value in many ways: a set has any order, and JavaScript sends 1.0 as 1. A node that declares
a task describes its parameters as a `ValueShape`. The leader uses that shape to reduce each value to one canonical
form, for the keys of `unique=` and `per=` and to recognise duplicates.
"""

import contextlib
import datetime
import decimal
import functools
import hashlib
import uuid
from typing import Any, Final

import msgspec

__all__ = ("COMPARED_BYTES_MAX", "ValueShape", "canonical", "plain_value", "read_shape")

COMPARED_BYTES_MAX: Final = 1024 * 1024  # a larger value is compared by its bytes, so that the leader stays responsive
_EXACT: Final = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX)


class ValueShape(msgspec.Struct, omit_defaults=True):
    """The rules of equality that a type annotation implies.

    Attributes:
        scalar: `float`, `decimal`, `uuid` or `datetime`, if the function gets that type for a number or a string.
        is_set: Whether the order and the duplicates of an array's items are irrelevant.
        items: The shape of an array's items, or of a map's values.
        fields: The shapes that replace `items`, by the key in a map or the position in an array.
        defaults: The MessagePack of each field's default.
    """

    scalar: str = ""
    is_set: bool = False
    items: "ValueShape | None" = None
    fields: "dict[str, ValueShape]" = {}
    defaults: dict[str, bytes] = {}


_ANY: Final = ValueShape()


@functools.lru_cache(maxsize=1024)
def read_shape(packed: bytes) -> ValueShape:
    """Decode a shape. An unreadable shape becomes the empty shape, which has no rules."""
    try:
        return msgspec.msgpack.decode(packed, type=ValueShape)
    except ValueError, RecursionError:
        return _ANY


def plain_value(packed: msgspec.Raw | bytes) -> Any:
    """Decode a value for comparison. Its bytes would not do, because encoders differ in the width of a number.

    A value that is too large is represented by its hash, and an unreadable value by its bytes.
    """
    if len(packed) > COMPARED_BYTES_MAX:
        return "sha256", hashlib.sha256(packed).digest()
    try:
        return msgspec.msgpack.decode(packed, ext_hook=lambda code, data: (code, bytes(data)))
    except ValueError, TypeError, RecursionError:
        return bytes(packed)


def canonical(value: Any, shape: ValueShape | None, *, keeps_types: bool) -> Any:
    """Return the canonical form of a decoded value. Equal values then have an equal `repr`.

    Args:
        keeps_types: Whether 1 and 1.0 stay different where the function gets them unconverted, or as a `Decimal`.
    """
    shape = shape or _ANY

    def inner(place: object, item: Any) -> Any:
        return canonical(item, shape.fields.get(str(place), shape.items), keeps_types=keeps_types)

    if isinstance(value, dict):
        whole = {key: plain_value(it) for key, it in shape.defaults.items()} | value
        return {key: inner(key, whole[key]) for key in sorted(whole, key=repr)}
    if isinstance(value, list):
        items = [inner(at, it) for at, it in enumerate(value)]
        return sorted({repr(it): it for it in items}.values(), key=repr) if shape.is_set else items
    if shape.scalar:
        with contextlib.suppress(ValueError, ArithmeticError):  # the value belongs to another member of a union
            value = _typed(value, shape.scalar, keeps_digits=keeps_types)
    if isinstance(value, float) and value.is_integer():
        return value + 0.0 if keeps_types else int(value)  # adding 0.0 turns a negative zero into zero
    return value


def _typed(value: Any, scalar: str, *, keeps_digits: bool) -> Any:
    if scalar == "float":
        return msgspec.convert(value, float)
    if scalar == "decimal":
        number = msgspec.convert(value, decimal.Decimal)
        return str(number if keeps_digits else number.normalize(_EXACT))
    if scalar == "uuid":
        return str(msgspec.convert(value, uuid.UUID))
    moment = msgspec.convert(value, datetime.datetime)
    return moment.astimezone(datetime.UTC) if moment.tzinfo else moment.isoformat()
