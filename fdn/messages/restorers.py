"""The receiver's half of the codec: it turns a note into a *restorer*, which gives a plain value its types back.

An annotation outranks a note, so `x: str` gets text. A restorer therefore acts only where the annotation is open, and
on zones. It changes its argument in place, and msgspec then converts the result to the annotation.
"""

import datetime
import decimal
import functools
import pathlib
import uuid
import zoneinfo
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import force_setattr

from fdn.messages.encoding import encode_inline
from fdn.messages.expectations import ANYTHING, Expectation, Unfit, class_of, fields_of, has_post_init
from fdn.messages.pydantic_models import is_pydantic_dataclass
from fdn.values.codecs import PROTOBUF, TENSOR, codec_named, codec_of
from fdn.values.type_notes import SHARED_NOTE_BYTES_MAX, Note, NoteKind, TextKind, read_note, with_note

__all__ = ("NoteReader", "Reading", "Restorer", "read_noted")

Restorer: TypeAlias = Callable[[Any], Any]

_TEXT_CLASSES: Final[dict[int, Any]] = {
    TextKind.DECIMAL: decimal.Decimal,
    TextKind.UUID: uuid.UUID,
    TextKind.DATE: datetime.date,
    TextKind.TIME: datetime.time,
    TextKind.DATETIME: datetime.datetime,
    TextKind.TIMEDELTA: datetime.timedelta,
    TextKind.PATH: pathlib.Path,
    TextKind.POSIX_PATH: pathlib.PurePosixPath,
    TextKind.WINDOWS_PATH: pathlib.PureWindowsPath,
}
_SETS: Final = {NoteKind.SET: set, NoteKind.FROZENSET: frozenset}
_RESTORERS_MAX: Final = 256  # for one annotation
_MALFORMED: Final = (TypeError, LookupError, AttributeError, ArithmeticError)  # a note does not fit its body


class _Context(NamedTuple):
    convert: Callable[..., Any]
    selects: bool


class Reading(NamedTuple):
    """The effect of one note under one annotation.

    Attributes:
        restore: The restorer of the plain value; None if the annotation restores everything.
        set_zones: A quicker alternative, which takes a list of typed values; or None.
    """

    restore: Restorer | None
    set_zones: Restorer | None


class NoteReader:
    """Applies notes for one annotation.

    Args:
        convert: Takes a plain value and an annotation, and returns the typed value.
        selects: Whether the annotation may drop the fields of a subclass.
    """

    def __init__(self, expected: Expectation, convert: Callable[[Any, Any], Any], selects: bool) -> None:
        self._expected = expected
        self._context = _Context(convert, selects)
        self._known: dict[bytes, Reading] = {}

    def reading(self, packed_note: bytes) -> Reading:
        """Return how to apply an encoded note.

        This method and the restorer raise `ValueError` for an invalid note, and for a value that must be refused.
        """
        if (reading := self._known.get(packed_note)) is None:
            reading = _guarded(self._compile)(read_note(packed_note))
            if len(packed_note) <= SHARED_NOTE_BYTES_MAX:
                if len(self._known) >= _RESTORERS_MAX:
                    self._known.clear()
                self._known[packed_note] = reading
        return reading

    def _compile(self, note: Note) -> Reading:
        if (restore := _restorer(note, self._expected, self._context)) is None:
            return Reading(None, None)
        return Reading(_guarded(restore), _zone_setter(note, self._expected))


def read_noted(data: Any, ext_hook: Callable[[int, Any], Any]) -> Any:
    """Decode the data of a noted value without an annotation.

    Raises:
        ValueError: The data is invalid, or its sender has marked it as unfit.
    """
    match msgspec.msgpack.decode(data, ext_hook=ext_hook):
        case [bytes(note), value]:
            restore = _UNTYPED.reading(note).restore
            return restore(value) if restore else value
    raise ValueError("a noted value is not a note and a body")


def _guarded(function: Restorer) -> Restorer:
    def run(value: Any) -> Any:
        try:
            return function(value)
        except _MALFORMED as error:
            raise ValueError(f"a note does not fit its value: {error!r:.200}") from error

    return run


def _restorer(note: Note, expected: Expectation, context: _Context) -> Restorer | None:
    if not note or not expected.members:
        return None
    if msgspec.Raw in expected.classes:  # the part stays encoded, so it keeps its note
        return lambda value: msgspec.Raw(with_note(encode_inline(value), note))
    if type(note) is int:
        return _text_restorer(_TEXT_CLASSES.get(note), expected)
    kind, inner_note, *details = note
    match kind:
        case NoteKind.ZONE:
            return _zone_restorer(*details)
        case NoteKind.UNFIT:
            raise ValueError(str(details[0]))
        case NoteKind.EACH:
            return _each_restorer(inner_note, expected, context)
        case NoteKind.PLACES:
            return _places_restorer(dict(zip(details[::2], details[1::2], strict=True)), expected, context)
        case NoteKind.ENTRIES:
            return _entries_restorer(*details, expected, context)  # type: ignore[call-arg]
        case NoteKind.CODED:
            return _coded_restorer(inner_note, details[0], expected, context)
        case NoteKind.SUBCLASS if not context.selects:
            _refuse_base(details[0], details[1:], expected)
        case NoteKind.CONSTRUCTED:
            dataclasses = [it for it in expected.members if is_pydantic_dataclass(class_of(it))]
            if named := [it for name in details for it in dataclasses if class_of(it).__name__ == name]:
                return _constructed_restorer(named[0], inner_note, expected, context)
    inner = _restorer(inner_note, expected, context)
    outer: Restorer | None = None
    # Under a bare `set`, msgspec would refuse the lists that restored tuples have become.
    if kind in _SETS and (_is_left_open(_SETS[kind], expected) or _is_open_set(expected)):
        outer = functools.partial(_as_set, _SETS[kind])
    elif kind == NoteKind.FINISHED and any(map(has_post_init, expected.records)):
        outer = functools.partial(_with_sent_fields, expected, context)
    return (lambda value: outer(inner(value))) if inner and outer else inner or outer


def _is_left_open(cls: Any, expected: Expectation) -> bool:
    """Return whether only the note can tell a value's class: under `Any`, or in a union such as `str | Decimal`."""
    return expected.is_open or (cls in expected.classes and len(expected.classes - {type(None)}) > 1)


def _is_open_set(expected: Expectation) -> bool:
    return not expected.classes.isdisjoint(_SETS.values()) and expected.at(None).is_open


def _text_restorer(cls: Any, expected: Expectation) -> Restorer | None:
    if cls is None or not _is_left_open(cls, expected):
        return None
    return cls if cls is decimal.Decimal or issubclass(cls, pathlib.PurePath) else lambda it: msgspec.convert(it, cls)


def _coded_restorer(note: Note, name: str, expected: Expectation, context: _Context) -> Restorer | None:
    """Return the restorer of a codec's form. An annotation without a codec, such as `bytes`, gets the form itself."""
    annotated = [*filter(None, map(codec_of, expected.classes))]
    if not (annotated or expected.is_open):
        return _restorer(note, expected, context)
    inner = _restorer(note, ANYTHING, context)

    def restore(form: Any) -> Any:
        # The lookup waits for a value, because a program may register a codec at any time.
        codec = next((it for it in annotated if it.name == name), None) or codec_named(name)
        if codec is None:
            remedy = "import its class" if name.startswith((TENSOR, PROTOBUF)) else "call fdn.register_codec"
            raise ValueError(f"the receiver has no codec {name!r:.140}; {remedy} in that program")
        if annotated and not (expected.is_open or any(issubclass(codec.cls, it.cls) for it in annotated)):
            raise ValueError(f"expected a value of the codec {annotated[0].name}, got one of {name!r:.140}")
        return codec.value_of(inner(form) if inner else form)

    return restore


def _zone_setter(note: Note, expected: Expectation) -> Restorer | None:
    """Return a function that gives decoded Structs their zones; None if the note has another effect."""
    match expected.members, note:
        case [cls], (NoteKind.PLACES, None, *parts) if isinstance(cls, msgspec.StructMeta) and not has_post_init(cls):
            names = {it.place: it.name for it in expected.fields}
        case _:
            return None
    zones = []
    for place, part in zip(parts[::2], parts[1::2], strict=True):
        inner = expected.at(place)
        if inner.classes - {type(None)} == {datetime.datetime} and type(part) is tuple and part[0] == NoteKind.ZONE:
            zones.append((names[place], _zone_restorer(*part[2:])))
        elif type(part) is not int or _text_restorer(_TEXT_CLASSES.get(part), inner):
            return None

    def set_zones(records: list[Any]) -> list[Any]:
        for name, restore in zones:
            for record in records:
                if (value := getattr(record, name)) and value.tzinfo:
                    force_setattr(record, name, restore(value))
        return records

    return set_zones


def _zone_restorer(offset_s: float, name: str) -> Restorer:
    offset = datetime.timedelta(seconds=offset_s)
    fixed = datetime.timezone(offset)
    zone: datetime.tzinfo
    try:
        zone = zoneinfo.ZoneInfo(name)
    except ValueError, OSError, zoneinfo.ZoneInfoNotFoundError:  # it has no name, or this host lacks the zone
        zone = fixed

    def restore(value: datetime.datetime | str) -> datetime.datetime:
        if isinstance(value, str):  # a model writes a subclass, such as a pandas `Timestamp`, as text
            value = datetime.datetime.fromisoformat(value)
        if zone.utcoffset(local := value.astimezone(zone)) == offset:
            return local
        # The zone skips this time of day, or this host has other rules. The instant and the time of day stay.
        local = value.astimezone(fixed)
        readings = (local.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        return next((it for it in readings if it.utcoffset() == offset), local)

    return restore


def _each_restorer(note: Note, expected: Expectation, context: _Context) -> Restorer | None:
    if expected.has_positions:

        def restore_places(items: Any) -> Any:
            restore = _places_restorer(dict.fromkeys(range(len(items)), note), expected, context)
            return restore(items) if restore else items

        return restore_places
    try:
        restore = _restorer(note, expected.at(None), context)
    except Unfit as unfit:
        unfit.add_step(0)
        raise
    return restore and (lambda items: [*map(restore, items)])


def _places_restorer(notes: dict[Any, Note], expected: Expectation, context: _Context) -> Restorer | None:
    shared = functools.cache(lambda note, inner: _restorer(note, inner, context))  # a table's rows are mostly alike
    steps = []
    for place, note in notes.items():
        try:
            if step := shared(note, expected.at(place)):
                steps.append((place, step))
        except Unfit as unfit:
            unfit.add_step(place)
            raise

    def restore(value: Any) -> Any:
        if type(value) is tuple:  # a map's key
            return tuple(restore([*value]))
        for place, step in steps:
            # A Struct omits the fields that are unset, and may omit its defaults.
            if place in value if type(value) is dict else place < len(value):
                value[place] = step(value[place])
        return value

    return restore if steps else None


def _entries_restorer(keys_note: Note, values_note: Note, expected: Expectation, context: _Context) -> Restorer | None:
    keys = _restorer(keys_note, Expectation([list[it] for it in expected.keys.members]), context)  # type: ignore[valid-type]
    values = _restorer(values_note, Expectation([list[it] for it in expected.at(None).members]), context)  # type: ignore[valid-type]

    def restore(value: dict[Any, Any]) -> dict[Any, Any]:
        restored_keys = map(_hashable, keys([*value])) if keys else value
        return dict(zip(restored_keys, (values or list)([*value.values()]), strict=True))

    return restore if keys or values else None


def _as_set(cls: type, items: Any) -> Any:
    try:
        return cls(map(_hashable, items))
    except TypeError:  # its records have arrived as maps
        return items


def _hashable(value: Any) -> Any:
    return tuple(map(_hashable, value)) if type(value) in (list, tuple) else value


def _refuse_base(added: tuple[Any, ...], names: list[str], expected: Expectation) -> None:
    """Refuse a record of a subclass if the receiver's class is its base.

    Args:
        added: The places of the fields that the subclass adds.
        names: The name of the subclass, and of each base with the same fields; empty without such a base.
    """
    own = {it.__name__ for it in expected.records}
    if (bases := [it for it in names if it in own]) and names[0] not in own:
        raise Unfit.of_subclass(names[0], bases[0])
    if added and own and not any(expected.at(it).members for it in added):
        base = expected.records[0].__name__
        raise Unfit(
            f"a subclass would arrive as {base}, without its fields {', '.join(map(str, added)):.200}",
            f"name the subclass in the annotation, or send a {base}",
        )


def _constructed_restorer(member: Any, note: Note, expected: Expectation, context: _Context) -> Restorer:
    """Build a pydantic dataclass from the fields that its sender has validated, without any hook."""
    from fdn.messages.stand_ins import assembled  # imported late: many programs lack pydantic

    context = context._replace(convert=functools.partial(context.convert, checks=False))
    inner = _restorer(note[1] if note and note[0] == NoteKind.FINISHED else note, expected, context)
    cls, fields = class_of(member), fields_of(member)
    required = {name for name, it in cls.__pydantic_fields__.items() if it.is_required()}

    def restore(plain: Any) -> Any:
        plain = inner(plain) if inner else plain
        is_closed = cls.__pydantic_config__.get("extra") == "forbid"
        if required - plain.keys() or (is_closed and plain.keys() - cls.__pydantic_fields__.keys()):
            return plain  # the sender has another version of the class, so pydantic decides
        values = {it.name: context.convert(plain[it.name], it.annotation) for it in fields if it.name in plain}
        return assembled(cls, values, runs_hook=False)

    return restore


def _with_sent_fields(expected: Expectation, context: _Context, plain: Any) -> Any:
    """Build a record, and put back each field that its `__post_init__` has changed a second time."""
    for member in expected.members:
        if has_post_init(cls := class_of(member)) and _has_tag(cls, plain):
            record = context.convert(_copied(plain), member)
            put = force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
            for name, place, annotation in fields_of(member):
                if place in plain if type(plain) is dict else place < len(plain):  # type: ignore[operator]
                    sent, held = plain[place], getattr(record, name, None)
                    if held is not sent and encode_inline(held) != encode_inline(sent):
                        put(record, name, context.convert(sent, annotation))
            return record
    return plain


def _has_tag(cls: Any, plain: Any) -> bool:
    config: Any = getattr(cls, "__struct_config__", None)
    if config is None or config.tag is None:
        return type(plain) is (list if config and config.array_like else dict)
    return bool(config.tag == (plain.get(config.tag_field, config.tag) if type(plain) is dict else plain[0]))


def _copied(plain: Any) -> Any:
    """Copy the containers of a value, because a hook may change them in place."""
    if type(plain) is dict:
        return {key: _copied(it) for key, it in plain.items()}
    return type(plain)(map(_copied, plain)) if type(plain) in (list, set) else plain


_UNTYPED: Final = NoteReader(ANYTHING, msgspec.convert, selects=True)
