"""Type notes: a record of what MessagePack loses of an actor's state, so that a reload can restore it. Pure.

Examples are a tuple, a `Decimal` under `Any`, and a time zone. `describe` compares a value with its *copy*, the result
of encoding and decoding it, and returns the differences as a tree of notes. `restore` applies the notes to such a copy.

The notes also hold the values of fields that decoding does not give back, called *held* values: a model's excluded and
masked fields, and each field that a validator or `__post_init__` sets again. These may be secrets, so notes are stored,
but never shown or logged.
"""

import collections
import contextlib
import datetime
import decimal
import enum
import functools
import pathlib
import uuid
import zoneinfo
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
import msgspec.inspect

from fdn.coordination.key_value.results import PLAIN_TYPES
from fdn.errors import BadRequest
from fdn.messages.attachments import on_ext_writable
from fdn.messages.encoding import are_equal, encode_fields
from fdn.messages.expectations import fields_of
from fdn.messages.payloads import PLAIN, decoder_for
from fdn.messages.pydantic_models import load_stored, reveal_secrets, stand_in_for
from fdn.messages.read_back import ChangedValue, is_record, record_class
from fdn.messages.type_descriptions import bare_type, type_at
from fdn.messages.unset_fields import is_model_instance
from fdn.services.actors.messages import pack
from fdn.values.arrays import is_array
from fdn.values.codecs import codec_of
from fdn.values.unset_marks import MAPS, SCALARS, copy_marks

__all__ = ("SCALARS", "EqualEnum", "TypeNote", "decode_writable", "describe", "drop_outdated", "restore")

_ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, RuntimeError, BadRequest)
_TEXT_ENCODED_TYPES: Final = (
    decimal.Decimal,
    uuid.UUID,
    datetime.datetime,
    datetime.date,
    datetime.time,
    datetime.timedelta,
)
_PATHS: Final = (pathlib.PosixPath, pathlib.WindowsPath, pathlib.PurePosixPath, pathlib.PureWindowsPath)
_SEQUENCES: Final = (list, tuple, set, frozenset, collections.deque)
_MAPPINGS: Final[tuple[type, ...]] = (*MAPS, collections.Counter, collections.OrderedDict, collections.defaultdict)
# The classes that a note can restore, by the name in `TypeNote.kind`. `_NAMES` is the reverse map.
_KINDS: Final[dict[str, Any]] = {
    it.__name__: it for it in (*_TEXT_ENCODED_TYPES, *_PATHS, *_SEQUENCES, *_MAPPINGS, bytearray, int, float, str)
}
_NAMES: Final = {kind: name for name, kind in _KINDS.items()}
_ZONE: Final = "zone"
_ABSENT: Final = object()

_fields_of: Final = functools.lru_cache(maxsize=1024)(fields_of)
decode_writable: Final = msgspec.msgpack.Decoder(ext_hook=on_ext_writable).decode


class _MissingField(ChangedValue):
    """A record under `Any` lacks a stored field, as a subclass does in a model's field that names its base."""


class EqualEnum(ChangedValue):
    """A member of an enum comes back as its value, which it equals, as that of a `StrEnum` does."""


type _Losses = list[ChangedValue]


class HeldField(msgspec.Struct, array_like=True):
    """The value of a record's field that decoding does not give back.

    Attributes:
        packed: The encoded value.
        is_typed: Whether the field's annotation converts `packed`. Otherwise it is read as a plain value.
        is_set: Whether the field is in `model_fields_set`.
        note: The type note of the value itself.
    """

    packed: bytes
    is_typed: bool
    is_set: bool
    note: "TypeNote | None" = None


class TypeNote(msgspec.Struct, array_like=True, omit_defaults=True):
    """The differences of one value from its decoded copy.

    Attributes:
        kind: The name of the value's class, or `zone`; empty if only its parts differ.
        detail: A zone's name or offset in seconds, a deque's `maxlen`, a default factory's name, or an order of keys.
        parts: The notes of its parts: by index, attribute or text key, or by the MessagePack of another key.
        keys: The notes of a mapping's keys or a set's elements, by their MessagePack.
        held: A record's fields that replace those of the copy, by name.
        aliases: The stored keys of a record's noted fields, by name. The root of a `RootModel` has None.
        gap_s: For a time of day that its zone skips, its seconds after the zone's reading of that instant.
    """

    kind: str = ""
    detail: Any = None
    parts: dict[Any, "TypeNote"] = {}
    keys: dict[bytes, "TypeNote"] = {}
    held: dict[str, HeldField] = {}
    aliases: dict[str, str | None] = {}
    gap_s: int = 0


def describe(value: Any, copy: Any, path: str, losses: _Losses) -> TypeNote | None:
    """Return the note that turns `copy` into `value`, or None if none is needed.

    A difference that no note can express is appended to `losses`, with its `path`, if it leaves the content intact.

    Raises:
        ChangedValue: The copy has another content, or another class of record.
    """
    # `PLAIN_TYPES` maps the key-value store's result classes to the plain types that they stand for.
    kind = PLAIN_TYPES.get(type(value), type(value))
    if kind in SCALARS and (kind is type(copy) or (kind is int and type(copy) is float)):
        _require(value == copy or are_equal(value, copy), path)
        return None
    if kind is datetime.datetime and type(copy) is kind:
        return _describe_zone(value, copy, path, losses)
    if kind in _TEXT_ENCODED_TYPES + _PATHS and type(copy) is str:
        _require(pack(value) == pack(copy), path)
        return TypeNote(_NAMES[kind])
    if kind is bytearray and type(copy) is bytes:
        return TypeNote(_NAMES[kind])
    if (codec := codec_of(kind)) is not None and isinstance(copy, codec.cls):
        _require(are_equal(value, copy), path)
        return None
    if isinstance(value, MAPS) and isinstance(copy, MAPS):
        note = _describe_mapping(value, copy, path, losses)
    elif isinstance(value, _SEQUENCES) and isinstance(copy, _SEQUENCES):
        note = _describe_sequence(value, copy, path, losses)
    elif is_model_instance(value) and record_class(value) is record_class(copy):
        note = _describe_model(value, copy, path, losses)
    elif kind is type(copy):
        note = _describe_attributes(value, copy, path, losses)
    else:
        note = _describe_plain_form(value, copy, path)
    if kind is not type(copy):
        if kind in _SEQUENCES + _MAPPINGS and isinstance(copy, _SEQUENCES + _MAPPINGS):
            note.kind = _NAMES[kind]
        elif not (is_equal := type(copy) in SCALARS and value == copy) or isinstance(value, enum.Enum):
            change = f"is of type {kind.__name__}, and comes back as {type(copy).__name__}"
            remedy = f"annotate that place as {kind.__name__}, or assign a value of the type {type(copy).__name__}"
            losses.append((EqualEnum if is_equal else ChangedValue)(path, change, remedy))
    return note if note.kind or note.parts or note.keys or note.held else None


def _require(is_equal: bool, path: str) -> None:
    if not is_equal:
        raise ChangedValue(path, "comes back with another value", "let __post_init__ and validators keep it")


def _describe_plain_form(value: Any, copy: Any, path: str) -> TypeNote:
    """Describe a value that comes back as another class. A record may become a map, and an enum its value."""
    if is_record(value) and is_record(copy):
        name = type(value).__name__
        remedy = f"annotate that place as {name}, or as a union of tagged Structs or of models"
        raise ChangedValue(path, f"is of type {name}, and comes back as {type(copy).__name__}", remedy)
    _require((value is None) == (copy is None) or isinstance(value, enum.Enum), path)
    note = TypeNote()
    if isinstance(value, enum.Enum):
        return describe(value.value, copy, path, []) or note
    if getattr(type(value), "__pydantic_root_model__", False):
        return describe(value.root, copy, path, []) or note
    if is_record(value) and type(copy) in (dict, list):
        places = copy if type(copy) is dict else range(len(copy))
        stored = {it.name for it in _fields_of(value.__class__) if it.place in places}
        infos = getattr(type(value), "__pydantic_fields__", {})
        # Only a Struct omits fields on purpose.
        for name, _, _ in () if isinstance(value, msgspec.Struct) else _fields_of(value.__class__):
            # A dataclass's default that lives only on its class is not encoded.
            is_own = name in getattr(value, "__dict__", (name,))
            if is_own and name not in stored and not (name in infos and infos[name].exclude):
                raise _MissingField(f"{path}.{name}", "is not stored", f"annotate {path} as {type(value).__name__}")
        for name, place, _ in _fields_of(value.__class__):
            try:
                if place in places and (found := describe(getattr(value, name), copy[place], f"{path}.{name}", [])):
                    note.parts[place] = found
            except _MissingField:
                raise
            except ChangedValue:
                pass  # a model's serializer may give a field another form
    return note


def _describe_zone(value: datetime.datetime, copy: datetime.datetime, path: str, losses: _Losses) -> TypeNote | None:
    if value != copy:  # in a repeated hour, `==` is false across zones
        _require(bool(value.tzinfo and copy.tzinfo) and not value - copy, path)
    if value.tzinfo == copy.tzinfo or (offset := value.utcoffset()) is None:
        return None
    if isinstance(value.tzinfo, zoneinfo.ZoneInfo) and value.tzinfo.key:
        gap = value - copy.astimezone(value.tzinfo)  # within one zone, this compares the times of day
        return TypeNote(_ZONE, value.tzinfo.key, gap_s=int(gap.total_seconds()))
    # A zone has no offset without a date only if its offset varies, as with daylight saving time.
    if value.tzinfo is not None and value.tzinfo.utcoffset(None) is None:
        losses.append(ChangedValue(path, f"loses the rules of its {type(value.tzinfo).__name__}", "use a ZoneInfo"))
    return TypeNote(_ZONE, offset.total_seconds()) if offset != copy.utcoffset() else None


def _describe_mapping(value: dict[Any, Any], copy: dict[Any, Any], path: str, losses: _Losses) -> TypeNote:
    note = TypeNote()
    _require(len(value) == len(copy), path)
    if not _are_scalars(value, value.values(), copy.values()) or value != copy:
        decoded_keys = {pack(key): key for key in copy}
        for key, item in value.items():
            decoded = decoded_keys.get(pack(key), key if key in copy else _ABSENT)
            _require(decoded is not _ABSENT, f"{path}[{key!r:.40}]")
            if found := describe(key, decoded, f"a key of {path}", losses):
                note.keys[pack(decoded)] = found
            if found := describe(item, copy[decoded], f"{path}[{key!r:.40}]", losses):
                note.parts[_part_key(decoded)] = found
    if type(value) is collections.OrderedDict and (order := [*map(pack, value)]) != [*map(pack, copy)]:
        note.kind, note.detail = _NAMES[collections.OrderedDict], order
    elif type(value) is collections.defaultdict and (factory := value.default_factory) is not None:
        annotated = getattr(copy, "default_factory", None)
        if factory is not annotated and factory in _NAMES:
            note.kind, note.detail = _NAMES[collections.defaultdict], _NAMES[factory]
        elif factory is not annotated and not isinstance(annotated, functools.partial):
            losses.append(
                ChangedValue(path, "loses its default_factory", "pass the class of its values as the factory")
            )
    return note


def _describe_sequence(value: Any, copy: Any, path: str, losses: _Losses) -> TypeNote:
    note = TypeNote()
    if isinstance(copy, set | frozenset):
        if not _are_scalars(value, copy) or value != copy:
            note.keys = _describe_mapping(dict.fromkeys(value), dict.fromkeys(copy), path, losses).keys
    elif not _are_scalars(value, copy) or [*value] != [*copy]:
        _require(len(value) == len(copy), path)
        items = value
        if isinstance(value, set | frozenset):  # a model writes a copy of its set, whose order may differ
            places = {pack(it): index for index, it in enumerate(copy)}
            items = sorted(value, key=lambda it: places.get(pack(it), 0))
        for index, (item, decoded) in enumerate(zip(items, copy, strict=True)):
            if found := describe(item, decoded, f"{path}[{index}]", losses):
                note.parts[index] = found
    if isinstance(value, collections.deque) and value.maxlen is not None:
        note.kind, note.detail = _NAMES[collections.deque], value.maxlen
    return note


def _describe_attributes(value: Any, copy: Any, path: str, losses: _Losses) -> TypeNote:
    kind: Any = type(value)
    note = TypeNote()
    if not is_record(value) and (kind.__eq__ is not object.__eq__ or isinstance(value, enum.Enum)):
        _require(are_equal(value, copy), path)
    fields: Any = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", ())
    others: Any = () if value is copy else getattr(value, "__dict__", None) or getattr(kind, "__slots__", ())
    for name in dict.fromkeys((*fields, *(it for it in others if it[:2] != "__"))):
        item, decoded = getattr(value, name, _ABSENT), getattr(copy, name, _ABSENT)
        if decoded is _ABSENT and item is not _ABSENT:
            if not isinstance(getattr(kind, name, None), functools.cached_property):
                change = f"is no field of {kind.__name__}, and is not kept"
                losses.append(ChangedValue(f"{path}.{name}", change, "declare the field"))
        elif item is decoded or (name[0] == "_" and name not in fields):
            continue
        else:
            try:
                if found := describe(item, decoded, f"{path}.{name}", losses):
                    note.parts[name] = found
            except ChangedValue:
                if hasattr(kind, "__post_init__") and (held := _encode_held(value, name)) is not None:
                    note.held[name] = held
                elif name in fields:  # `__post_init__` makes any other attribute again, such as a bound method
                    raise
    keys = zip(fields, getattr(kind, "__struct_encode_fields__", ()), strict=False)
    note.aliases = {name: key for name, key in keys if name != key and (name in note.held or name in note.parts)}
    return note


def _part_key(key: Any) -> str | bytes:
    """Return the key in `TypeNote.parts` for a mapping's key."""
    return key if type(key) is str else pack(key)


def _are_scalars(*groups: Iterable[Any]) -> bool:
    return all(SCALARS.issuperset(map(type, group)) for group in groups)


def restore(copy: Any, note: TypeNote, declared: Any, path: str, losses: list[str]) -> Any:
    """Return the original value, rebuilt from its decoded `copy` and its note. This may change `copy` in place.

    Args:
        copy: The decoded value.
        note: The result of `describe`.
        declared: The `msgspec.inspect` type of `copy`, whose annotations outrank the notes; None trusts the notes.
        path: The value's place in the state, for messages.
        losses: Gets the path of each held value that has no field.
    """
    try:
        value = _restore_parts(copy, note, declared, path, losses) if note.parts or note.keys else copy
        _restore_held(value, note, path, losses)
        if note.kind == _ZONE:
            is_named = isinstance(note.detail, str)
            zone = zoneinfo.ZoneInfo(note.detail) if is_named else datetime.timezone(datetime.timedelta(0, note.detail))
            local = value.astimezone(zone)
            return (
                (local + datetime.timedelta(0, note.gap_s)).replace(fold=int(note.gap_s > 0)) if note.gap_s else local
            )
        # The note's class applies only where the annotation leaves the type open. Otherwise the decoded type stays.
        if not note.kind or not isinstance(
            bare_type(declared), msgspec.inspect.AnyType | msgspec.inspect.CustomType | None
        ):
            return value
        return _rebuilt(value, _KINDS[note.kind], note.detail)
    except AttributeError, LookupError, TypeError, ValueError, NotImplementedError:
        losses += [f"{path}.{name}" for name in note.held]
        return copy


def _restore_parts(copy: Any, note: TypeNote, declared: Any, path: str, losses: list[str]) -> Any:
    def part(item: Any, place: Any, notes: dict[Any, TypeNote]) -> Any:
        if (found := notes.get(place)) is None:
            return item
        inner = None if notes is keys else type_at(declared, place)
        return restore(item, found, inner, f"{path}.{place}" if type(place) is str else f"{path}[]", losses)

    parts, keys = note.parts, note.keys
    if isinstance(copy, MAPS):
        items = {part(key, pack(key), keys): part(item, _part_key(key), parts) for key, item in copy.items()}
        if hasattr(copy, "clear"):
            copy.clear()
            copy.update(items)
        else:  # a `frozendict`
            copy = type(copy)(items)
    elif isinstance(copy, set | frozenset):
        copy = type(copy)(part(item, pack(item), keys) for item in copy)
    elif isinstance(copy, _SEQUENCES):
        # `_make` builds a named tuple from an iterable
        copy = getattr(copy, "_make", type(copy))([part(item, index, parts) for index, item in enumerate(copy)])
    else:
        for name in [it for it in parts if type(it) is str and hasattr(copy, it)]:
            _assign(copy, name, part(getattr(copy, name), name, parts))
    return copy


def _assign(record: Any, name: str, value: Any) -> None:
    is_field = name in getattr(record, "__struct_fields__", ())
    (msgspec.structs.force_setattr if is_field else object.__setattr__)(record, name, value)


def _rebuilt(value: Any, kind: Any, detail: Any) -> Any:
    if kind in _TEXT_ENCODED_TYPES:
        return msgspec.convert(value, kind)
    # Text where a container was: `kind(value)` would split it into characters. `restore` reports the loss.
    if isinstance(value, str) and kind not in _PATHS:
        raise TypeError
    if kind is collections.deque:
        return kind(value, detail)
    if kind is collections.defaultdict:
        return kind(_KINDS.get(detail), value)
    if kind is collections.OrderedDict and detail:
        rank = {key: index for index, key in enumerate(detail)}
        return kind(sorted(value.items(), key=lambda item: rank[pack(item[0])]))
    return kind(value)


# -- held values


def _describe_model(model: Any, copy: Any, path: str, losses: _Losses) -> TypeNote:
    note = TypeNote()
    for name, info in type(model).model_fields.items():
        item, decoded = vars(model).get(name), vars(copy).get(name)
        place = f"{path}.{name}"
        try:
            _require(
                not (info.exclude and name in model.model_fields_set) and _is_preserved(item, decoded, info), place
            )
            if item is not decoded and (found := describe(item, decoded, place, [] if info.exclude else losses)):
                note.parts[name] = found
        except ChangedValue:
            if (held := _encode_held(model, name)) is not None:
                note.held[name] = held
            elif info.exclude:
                losses.append(
                    ChangedValue(place, "is no value that MessagePack can hold", "make it a private attribute")
                )
            else:
                raise
        if info.serialization_alias and (name in note.held or name in note.parts):
            note.aliases[name] = info.serialization_alias
    if model.__pydantic_root_model__:
        note.aliases["root"] = None
    return note


def _is_preserved(item: Any, decoded: Any, info: Any = None) -> bool:
    """Return whether the decoded copy of a field preserves its content. A nested model gets a note of its own."""
    if info is not None and info.exclude:  # its default factory may return another value at the next load
        return info.default_factory is None and are_equal(item, decoded)
    if is_model_instance(decoded) or are_equal(item, decoded):
        return True
    if isinstance(item, list | tuple) and isinstance(decoded, list | tuple):
        return len(item) == len(decoded) and all(map(_is_preserved, item, decoded))
    if isinstance(item, dict) and isinstance(decoded, dict) and item.keys() == decoded.keys():
        return all(_is_preserved(it, decoded[key]) for key, it in item.items())
    with contextlib.suppress(*_ENCODING_ERRORS):
        return encode_fields(reveal_secrets(item)) == encode_fields(reveal_secrets(decoded))
    return False


def _encode_held(record: Any, name: str) -> HeldField | None:
    """Return an encoding from which a field decodes to an equal value, or None if there is none.

    The details of a loss are not reported, because they may contain a key of a secret value.
    """
    item = getattr(record, name, None)
    if isinstance(item, Iterator):  # such as an open file, which pydantic's encoder would exhaust
        return None
    is_set = name in getattr(record, "model_fields_set", ())
    # A model's field needs no annotation if its plain value will do, nor does an array, which must stay writable.
    # Any other field follows its annotation if it can, because a later version may change that.
    is_plain_first = is_model_instance(record) or is_array(item)
    for is_typed in (not is_plain_first, is_plain_first):
        with contextlib.suppress(*_ENCODING_ERRORS, LookupError, NameError):
            packed = encode_fields(reveal_secrets(item)) if is_model_instance(record) else pack(item)
            held, losses = HeldField(packed, is_typed, is_set), list[ChangedValue]()
            held.note = describe(item, _decode_held(held, record, name), "", losses)
            if not losses and (not is_model_instance(record) or are_equal(_decode_held(held, record, name), item)):
                return held
    return None


def _decode_held(held: HeldField, record: Any, name: str) -> Any:
    """Decode a held value for the field `name` of `record`."""
    if held.is_typed and not is_model_instance(record):
        annotations = {it.name: it.annotation for it in _fields_of(record.__class__)}
        value = decoder_for(annotations[name]).decode(held.packed)
    else:
        value = decode_writable(held.packed)
        if held.is_typed:
            copy_marks(held.packed, value)
            value = load_stored(_field_type(record.__class__, name), value)
    return value if held.note is None else restore(value, held.note, None, "", [])


@functools.lru_cache(maxsize=1024)
def _field_type(model: Any, name: str) -> Any:
    """Return a field's type without the field's own validators."""
    return stand_in_for(model.model_fields[name].annotation)


def _restore_held(record: Any, note: TypeNote, path: str, losses: list[str]) -> None:
    """Put the held values back into a record. A plain map gets none, because it would expose a masked value."""
    for name, held in note.held.items():
        if is_model_instance(record) and name in type(record).model_fields:
            vars(record)[name] = _decode_held(held, record, name)
            if held.is_set:
                record.model_fields_set.add(name)
        elif hasattr(record, "__post_init__") and hasattr(record, name):
            _assign(record, name, _decode_held(held, record, name))
        else:
            losses.append(f"{path}.{name}")


def drop_outdated(note: TypeNote, before: Any, after: Any) -> bool:
    """Drop the held values that a migration has replaced or moved, and return whether it has moved or removed any.

    A held value must never reach another model, such as the next user in a reordered list. For each held field:

    - Its plain value is equal before and after, or absent in both: the held value stays.
    - The migration has written another value: that value wins, which is no loss.
    - The migration has removed the field, changed a type above it, or moved rows in a list above it: the held value is
      lost.

    Args:
        note: The note to change in place.
        before: The plain value before the migration.
        after: The plain value after the migration, or None if its new place is unknown.
    """

    def part(value: Any, place: Any) -> Any:
        # The alias None marks the root of a `RootModel`, which is stored as the value itself.
        if (key := note.aliases.get(place, place)) is None:
            return value
        if isinstance(value, dict):
            # Decode the packed key as the key of a one-entry map with the value nil, so that it is hashable.
            [key] = PLAIN.decode(b"\x81%b\xc0" % key) if type(key) is bytes else [key]
            return value.get(key, value.get(place))
        return value[key] if isinstance(value, list) and type(key) is int and key < len(value) else None

    if type(before) is not type(after) or _has_moved_rows(before, after):
        after = None
    is_lost = after is None and bool(note.held)
    for name in [*note.held]:
        if after is None or not are_equal(part(before, name), part(after, name)):
            is_lost |= part(after, name) is None
            del note.held[name]
    inner = [drop_outdated(it, part(before, place), part(after, place)) for place, it in note.parts.items()]
    return is_lost or any(inner)


def _has_moved_rows(before: Any, after: Any) -> bool:
    """Return whether a map in a list has taken a value of another map of that list."""
    if not isinstance(before, list):
        return False
    old, new = (
        [{*map(pack, it.items())} if isinstance(it, dict) else {pack(it)} for it in rows] for rows in (before, after)
    )
    # Each row is now a set of its encoded entries. If the length has changed, each row must keep all its entries at its
    # index.
    if len(old) != len(new):
        return not all(own <= row for own, row in zip(old, new, strict=False))
    known = {entry for row in old for entry in row}
    return any((row - own) & known for own, row in zip(old, new, strict=True))
