"""Snapshots of the items and results that wait in a chunk, whose producer may refill the same object meanwhile."""

import array
import copy
import dataclasses
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from fdn.messages.payloads import coded_copy
from fdn.messages.unset_fields import is_model_instance
from fdn.transports.buffer_ownership import can_change
from fdn.transports.parcel import ATTACHED_BYTES_MIN
from fdn.values.arrays import is_array
from fdn.values.codecs import codec_of
from fdn.values.unset_marks import MAPS

__all__ = ("snapshot",)

_IMMUTABLE: Final = frozenset((type(None), bool, int, float, str, bytes))


def snapshot(value: Any) -> Any:
    """Return a value that encodes as `value` does now, whatever happens to `value` later.

    Large read-only and shared memory is not copied. Nor is a value whose copying fails: it may still be sendable.
    """
    if type(value) in _IMMUTABLE:
        return value
    try:
        return _copy(value)
    except Exception:  # a cycle, or a class's own code
        return value


def _copy(value: Any) -> Any:
    kind = type(value)
    if kind in _IMMUTABLE:
        return value
    if isinstance(value, dict) and not hasattr(kind, "todense"):  # the encoder refuses a sparse matrix
        # The encoder ignores a subclass's methods, such as those of Django's `QueryDict`.
        return dict(zip(dict.keys(value), _copies(dict.values(value)), strict=True))
    if kind in MAPS:  # a `frozendict`
        return kind(zip(value, _copies(value.values()), strict=True))
    if isinstance(value, list):
        return list(_copies(value))
    if isinstance(value, tuple):
        return getattr(kind, "_make", tuple)(_copies(value))  # a named tuple keeps its class
    if is_array(value) or kind is memoryview:
        return _copy_memory(value)
    if isinstance(value, set | bytearray | array.array):
        return copy.copy(value)
    if isinstance(value, msgspec.Struct):
        return _copy_fields(value, value.__struct_fields__, msgspec.structs.force_setattr)
    if dataclasses.is_dataclass(kind):
        return _copy_fields(value, [it.name for it in dataclasses.fields(value)], object.__setattr__)
    if hasattr(kind, "__attrs_attrs__"):
        return _copy_fields(value, [it.name for it in kind.__attrs_attrs__], object.__setattr__)
    if is_model_instance(value):
        return _copy_fields(value, vars(value), object.__setattr__)
    return coded_copy(value) if codec_of(kind) else value


def _copies(values: Iterable[Any]) -> Iterable[Any]:
    # the check runs in C, so a long list of numbers costs no Python call for each
    return values if _IMMUTABLE.issuperset(map(type, values)) else map(_copy, values)


def _copy_memory(value: Any) -> Any:
    """Return a read-only copy of an array or view, which a send need not copy again."""
    if value.nbytes >= ATTACHED_BYTES_MIN and not can_change(value):
        return value
    if type(value) is memoryview:
        return memoryview(value.tobytes())
    copied = value.copy("K")
    copied.setflags(write=False)
    return copied


def _copy_fields(value: Any, names: Iterable[str], put: Callable[[Any, str, Any], None]) -> Any:
    copied = copy.copy(value)
    for name in names:
        field = getattr(value, name, None)
        if (own := _copy(field)) is not field:
            put(copied, name, own)
    return copied
