"""Warnings about the parts of a value that serialization changes. Only the sender can detect them.

Examples are a datetime that loses its offset, and an object that reaches an untyped receiver as a plain value. An
annotation that converts a value on purpose causes no finding, nor does a tuple or a set that arrives as a list. A
finding names classes and fields. It never contains a value, or a key of a dict.
"""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import itertools
import pathlib
import re
import uuid
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec.inspect as kinds

from fdn.messages.encoding import are_equal, encode_inline
from fdn.messages.payloads import decoder_for
from fdn.messages.post_init import only_converts
from fdn.messages.pydantic_models import dump_model
from fdn.messages.type_descriptions import bare_type, classes_of, type_at
from fdn.messages.unset_fields import borrows_name, is_model_instance
from fdn.values.arrays import plain_scalar
from fdn.values.imported_modules import imported
from fdn.values.unset_marks import SCALARS
from fdn.warnings.kinds import Warn, WarningKind
from fdn.warnings.values import MODEL_CHANGES, OFFSET_LOST, TYPE_LOST, UNSET_FIELDS_LOST

__all__ = ("has_timestamp", "may_differ", "report_changes", "stored_changes")

# The types that reach an untyped receiver as text.
_TEXTS: Final = (decimal.Decimal, uuid.UUID, datetime.date, datetime.time, datetime.timedelta, pathlib.PurePath)
_ITEMS_MAX: Final = 100  # of one container, whose items are mostly alike
# finds the three forms of a MessagePack timestamp
has_timestamp: Final = re.compile(rb"\xff(?<=[\xd6\xd7\x0c]\xff)").search


def may_differ(sent: Any, arrived: Any, packed: bytes) -> bool:
    """Return whether a value is worth the walk of `report_changes`. Equality ignores a `datetime`'s offset."""
    try:
        # 0xFF is the extension type of a timestamp; this cheap test comes before the search.
        return bool(sent != arrived or (0xFF in packed and has_timestamp(packed)))
    except Exception:  # an array has no truth value
        return True


def report_changes(warn: Warn, place: str, value: Any, kind: kinds.Type | None, *, is_reply: bool = False) -> None:
    """Warn of the first finding of each kind in `value`.

    Args:
        kind: The description of the receiver's annotation, or None if the sender does not know it.
        is_reply: Whether the value is a reply. A model is then meant to arrive in its public form, and is not compared.
    """
    found: dict[str, tuple[WarningKind, str]] = {}
    with contextlib.suppress(Exception):  # the encoder reports a value that cannot be sent
        for warning, detail in _changes(value, kind, is_reply):
            found.setdefault(warning.id, (warning, detail))
    for warning, detail in found.values():
        warn(warning, place, detail)


def stored_changes(value: Any, holder: str, *, is_equal: bool = False) -> list[tuple[WarningKind, str, str]]:
    """Return the arguments of `warn` for the models and records in a key or in a child's arguments.

    Both are compared byte for byte with what earlier releases have stored, so they cannot mark unset fields.

    Args:
        is_equal: Whether the caller has decoded the value, and has found it equal.
    """
    found = []
    with contextlib.suppress(Exception):  # the encoder reports a value that cannot be stored
        for model in itertools.islice(_models_in(value), _ITEMS_MAX) if imported("pydantic") or not is_equal else ():
            place = f"{type(model).__name__} in {holder}"
            if not is_model_instance(model):
                if not is_equal and (detail := _post_init_change(model)):
                    found.append((MODEL_CHANGES.never_refused, place, detail))
                continue
            if detail := _model_change(model):
                found.append((MODEL_CHANGES, place, detail))
            if _is_partial_update(model):
                found.append((UNSET_FIELDS_LOST, place, "its unset fields come back as set"))
    return found


def _models_in(value: Any) -> Iterator[Any]:
    """Yield the models in a value, and the records with a `__post_init__`."""
    if is_model_instance(value):
        yield value
        value = vars(value)
    elif hasattr(type(value), "__post_init__"):
        yield value
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, list | tuple | set | frozenset):
        value = [getattr(value, it, None) for it in _fields_of(value)]
    for item in itertools.islice(value, _ITEMS_MAX):
        if type(item) not in SCALARS:
            yield from _models_in(item)


def _is_partial_update(model: Any) -> bool:
    """Most models merely use their defaults. A partial update requires no field, and an unset None would erase one."""
    fields = model.__class__.model_fields
    is_optional = not any(it.is_required() for it in fields.values())
    return is_optional and any(fields[it].default is None for it in fields.keys() - model.model_fields_set)


def _fields_of(value: Any) -> Any:
    return getattr(value, "__struct_fields__", None) or getattr(value, "__dataclass_fields__", ())


def _changes(value: Any, kind: Any, is_reply: bool) -> Iterator[tuple[WarningKind, str]]:
    """Yield the warning and the detail of each change that `value` undergoes for a receiver of type `kind`."""
    kind = bare_type(kind)
    if hasattr(type(value), "dtype") and (scalar := plain_scalar(value)) is not None:
        value = scalar
    name = type(value).__name__
    fields = _fields_of(value)
    is_untyped = isinstance(kind, kinds.AnyType) or getattr(kind, "cls", None) is object
    # The values to descend into, each with its type at the receiver, or None if that is unknown.
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, datetime.datetime) and value.tzinfo is not None:
        if value.utcoffset():
            # this variant stays a warning under `strict`
            yield OFFSET_LOST.never_refused, "a datetime loses its offset, and arrives in UTC"
    elif is_untyped and (fields or is_model_instance(value) or isinstance(value, (*_TEXTS, enum.Enum))):
        if not isinstance(value, str | int):  # such an enum equals its value
            form = "text" if isinstance(value, _TEXTS) else "a plain value"
            yield TYPE_LOST, f"a {name} arrives as {form}, and the annotation {name} would keep it"
    elif is_model_instance(value):
        # Whether the receiver decodes the model as its own class. An unknown annotation counts as that.
        is_own = kind is None or isinstance(value, getattr(kind, "cls", ()) if type(kind) is kinds.CustomType else ())
        if is_own and not is_reply and (detail := _model_change(value)):
            yield MODEL_CHANGES, detail
        parts = [(dump_model(value), None)]
        if is_own and not is_reply and (detail := _shifted_fields(value)):
            yield OFFSET_LOST, detail
    elif isinstance(value, dict) and hasattr(type(value), "todense"):  # scipy's `dok_array`
        yield TYPE_LOST.never_refused, f"a {name} arrives as a dict without its shape, and from a node without entries"
    elif isinstance(value, dict):
        key_kind: Any = kind if is_untyped else getattr(kind, "key_type", None)
        yield from _changes([*value], kinds.ListType(key_kind), is_reply)
        parts = ((it, kind if is_untyped else type_at(kind, key)) for key, it in value.items())
    elif isinstance(value, list | tuple | set | frozenset):
        if not SCALARS.issuperset(map(type, value)):
            parts = ((it, kind if is_untyped else type_at(kind, at)) for at, it in enumerate(value))
    else:
        is_own = kind is None or type(value) in classes_of(kind)
        if is_own and hasattr(type(value), "__post_init__") and (detail := _post_init_change(value)):
            yield MODEL_CHANGES.never_refused, detail
        parts = ((getattr(value, it, None), type_at(kind, it)) for it in fields or ())
    for item, inner in itertools.islice((it for it in parts if type(it[0]) not in SCALARS), _ITEMS_MAX):
        yield from _changes(item, inner, is_reply)


def _model_change(model: Any) -> str:
    """Describe the fields that a model's own class does not read back. Return an empty text if there is none."""
    cls: Any = type(model)
    try:
        copy = decoder_for(cls).decode(encode_inline(model))
    except ValueError:
        return f"{cls.__name__} refuses its own serialised form"
    own = vars(model)  # a database row lacks the fields that a commit has expired
    names = [it for it in cls.model_fields if it not in own or not _is_kept(own[it], vars(copy).get(it))]
    is_borrowed = any(borrows_name(cls, it) for it in names)
    cause = ", because an alias is another field's name; rename that field" if is_borrowed else ""
    return f"{', '.join(f'{cls.__name__}.{it}' for it in names)} does not arrive equal{cause}" if names else ""


def _post_init_change(record: Any) -> str:
    """Describe the fields of a dataclass or Struct that change when its receiver runs `__post_init__` again."""
    cls: Any = type(record)
    names = (
        [it.name for it in dataclasses.fields(cls) if it.compare]
        if dataclasses.is_dataclass(cls)
        else _fields_of(record)
    )
    if not only_converts(cls):
        return ""
    try:
        copy = decoder_for(record.__class__).decode(encode_inline(record))
        pairs = {it: (getattr(record, it), getattr(copy, it)) for it in names}
        # A field that only loses its type, as under `Any`, keeps its encoding.
        changed = [
            f"{cls.__name__}.{name}"
            for name, (sent, arrived) in pairs.items()
            if not _is_kept(sent, arrived) and encode_inline(sent) != encode_inline(arrived)
        ]
    except Exception:  # the receiver reports a value that it cannot decode
        return ""
    return f"{', '.join(changed)} changes, because the receiver runs __post_init__ again" if changed else ""


def _is_kept(sent: Any, arrived: Any) -> bool:
    """Return whether a field arrives equal, except for tuples and sets that arrive as lists."""
    if are_equal(sent, arrived):
        return True
    if is_model_instance(sent) and type(arrived) is type(sent):
        return _is_kept(vars(sent), vars(arrived)) and _is_kept(sent.model_extra, arrived.model_extra)
    if isinstance(sent, dict) and isinstance(arrived, dict):
        return sent.keys() == arrived.keys() and all(_is_kept(it, arrived[key]) for key, it in sent.items())
    if isinstance(sent, set | frozenset) and isinstance(arrived, list):
        return len(sent) == len(arrived) and all(type(it) in SCALARS and it in sent for it in arrived)
    if isinstance(sent, list | tuple) and isinstance(arrived, list | tuple):
        return len(sent) == len(arrived) and all(map(_is_kept, sent, arrived))
    return False


def _shifted_fields(model: Any) -> str:
    """Describe the computed fields that get another value when the model's times arrive in UTC."""
    cls: Any = type(model)
    if not cls.model_computed_fields:
        return ""
    times = {key: it for key, it in vars(model).items() if isinstance(it, datetime.datetime) and it.utcoffset()}
    moved = model.model_copy(update={key: it.astimezone(datetime.UTC) for key, it in times.items()})
    for name in cls.model_computed_fields if times else ():
        before, arriving, after = (getattr(it, name) for it in (model, moved, model))
        if are_equal(before, after) and not are_equal(before, arriving):  # a field may also follow the clock
            return f"a datetime loses its offset, so {cls.__name__}.{name} gets another value"
    return ""
