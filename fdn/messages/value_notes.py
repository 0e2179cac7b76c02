"""The sender's half of the codec: it writes the note of a value, or refuses a value that cannot arrive equal.

`fdn.values.type_notes` has the form of the notes. Each class has a *describer*, which returns the note of its values. A
record's describer trusts the annotations of plain fields, so a class with only such fields costs nothing.
"""

import datetime
import decimal
import enum
import functools
import itertools
import pathlib
import uuid
from collections.abc import Callable, Collection
from typing import Any, Final, TypeAlias

from fdn.messages.encoding import encode_inline
from fdn.messages.expectations import (
    ANYTHING,
    Expectation,
    Unfit,
    class_of,
    expectation_of,
    fields_of,
    has_post_init,
    is_record,
)
from fdn.messages.pydantic_models import is_complete, is_model, is_pydantic_dataclass, model_dump, plan_of
from fdn.values.arrays import plain_scalar
from fdn.values.codecs import Codec, codec_of, known_forms
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.type_notes import Note, NoteKind, TextKind
from fdn.values.unset_marks import MAPS, SCALARS

__all__ = ("describer_of", "note_of")

_Describer: TypeAlias = Callable[[Any, Expectation], Note]

_TEXTS: Final[dict[type, int]] = {
    decimal.Decimal: TextKind.DECIMAL,
    uuid.UUID: TextKind.UUID,
    datetime.date: TextKind.DATE,
    datetime.timedelta: TextKind.TIMEDELTA,
    pathlib.Path: TextKind.PATH,
    pathlib.PurePosixPath: TextKind.POSIX_PATH,
    pathlib.PureWindowsPath: TextKind.WINDOWS_PATH,
}
_TEXT: Final = frozenset((str,))
_PLACES: Final = (NoteKind.PLACES, None)


def note_of(value: Any, kind: Any = Any, is_result: bool = False) -> Note:
    """Return the note of a value, or None if it needs none.

    Args:
        kind: The receiver's annotation, if it is known.
        is_result: Whether to return a refusal as a note, which makes each Python reader raise it.

    Raises:
        Unfit: The value cannot arrive equal.
        TypeError, ValueError, RecursionError: The value cannot be encoded.
    """
    try:
        return _note_of(value, ANYTHING if kind is Any else expectation_of(kind))
    except Unfit as unfit:
        if not is_result:
            raise
        return unfit.note


def _note_of(value: Any, expected: Expectation) -> Note:
    cls: Any = type(value)
    describe = describer_of(cls, expected is ANYTHING or cls in expected.classes)
    return describe and describe(value, expected)


@functools.lru_cache(maxsize=2048)
def describer_of(cls: Any, is_open: bool) -> _Describer | None:
    """Return the describer of a class, or None if its values need none. `is_open` means that no base is expected."""
    clear_after_autoreload(describer_of)
    if cls in SCALARS:
        return None
    if issubclass(cls, enum.Enum):
        return lambda value, expected: _note_of(value.value, ANYTHING)
    if cls in _LEAVES:
        return _LEAVES[cls]
    if issubclass(cls, MAPS):
        return _refuse_sparse if hasattr(cls, "todense") else _describe_map
    if issubclass(cls, list | tuple):
        return _describe_array
    if issubclass(cls, set | frozenset):
        return _describe_set
    if is_record(cls):
        return _record_describer(cls, is_open)
    if (codec := codec_of(cls)) is not None:
        return functools.partial(_describe_coded, codec)
    if hasattr(cls, "dtype") or hasattr(cls, "to_numpy"):
        return lambda value, expected: _note_of(plain_scalar(value), ANYTHING)
    if issubclass(cls, datetime.datetime):
        return _describe_datetime
    if hasattr(cls, "get_secret_value"):
        return lambda value, expected: TextKind.SECRET
    text = next((note for base, note in _TEXTS.items() if issubclass(cls, base)), None)
    return (lambda value, expected: text) if text else None


def _describe_coded(codec: Codec, value: Any, expected: Expectation) -> Note:
    try:
        form = codec.form_of(value)
    except TypeError as error:
        raise Unfit(str(error), "convert the value before you send it") from error
    return NoteKind.CODED, _note_of(form, ANYTHING), codec.name


def _describe_datetime(value: datetime.datetime, expected: Expectation) -> Note:
    if (zone := value.tzinfo) is datetime.UTC:
        return None
    if zone is None or (offset := zone.utcoffset(value)) is None:
        return TextKind.DATETIME
    if not 1 < value.year < 9999:
        try:
            value.astimezone(datetime.UTC)
        except OverflowError:
            raise Unfit("a datetime lies outside the years 1 to 9999 in UTC", "give it the zone UTC") from None
    return NoteKind.ZONE, None, offset.total_seconds(), getattr(zone, "key", None) or ""  # a `ZoneInfo` has a key


def _describe_time(value: datetime.time, expected: Expectation) -> Note:
    if value.tzinfo is not None and ((offset := value.utcoffset()) is None or offset % datetime.timedelta(minutes=1)):
        raise Unfit(f"a time keeps only an offset of whole minutes, not the zone {value.tzinfo}", "send a datetime")
    return TextKind.TIME


def _refuse_sparse(value: Any, expected: Expectation) -> Note:
    raise Unfit(f"a {type(value).__name__} would lose its shape", "send value.toarray(), or its coordinates and shape")


def _describe_array(items: Collection[Any], expected: Expectation) -> Note:
    if not (classes := {*map(type, items)} - SCALARS):
        return None
    notes: list[Note] = []
    each = None if expected.has_positions else expected.at(None)
    if each and not any(describer_of(it, each is ANYTHING or it in each.classes) for it in classes):
        return None
    try:
        for item in items:
            notes.append(_note_of(item, each or expected.at(len(notes))))  # its length is the index
    except Unfit as unfit:
        unfit.add_step(len(notes))
        raise
    return _array_note(notes)


def _array_note(notes: list[Note]) -> Note:
    if not any(notes):
        return None
    if notes.count(notes[0]) == len(notes):
        return NoteKind.EACH, notes[0]
    return (*_PLACES, *itertools.chain.from_iterable(it for it in enumerate(notes) if it[1]))


def _describe_set(items: Collection[Any], expected: Expectation) -> Note:
    return NoteKind.SET if isinstance(items, set) else NoteKind.FROZENSET, _describe_array(items, expected)


def _describe_map(value: Any, expected: Expectation) -> Note:
    value = value if isinstance(value, dict) else dict(value)
    key_classes = {*map(type, value)}
    has_text_keys = key_classes <= _TEXT or all(issubclass(it, str) for it in key_classes)
    notes: list[Any] = []
    try:
        for key, item in dict.items(value):  # the entries that msgspec sees in a subclass
            note = None if type(item) in SCALARS else _note_of(item, expected.at(key))
            if not has_text_keys:
                notes.append(note)
            elif note:
                notes += str.__str__(key), note
    except Unfit as unfit:
        unfit.add_step(key)
        raise
    if has_text_keys:
        return (*_PLACES, *notes) if notes else None
    if not key_classes <= SCALARS and len(key_classes) > 1 and len({*map(encode_inline, value)}) < len(value):
        raise Unfit("two keys of a dict have one encoding", "give its keys one type")
    keys, values = _describe_array([*dict.keys(value)], expected.keys), _array_note(notes)
    return (NoteKind.ENTRIES, None, keys, values) if keys or values else None


def _record_describer(cls: Any, is_open: bool) -> _Describer | None:
    fields = {it.name: (it.place, expectation_of(it.annotation)) for it in fields_of(cls)}
    if is_model(cls):
        fields = {
            name: (it.serialization_alias or name, fields[name][1])
            for name, it in cls.model_fields.items()
            if name in fields
        }
    inspected = [(name, place, inner) for name, (place, inner) in fields.items() if not inner.is_plain]
    own_class, lineage = class_of(cls), _lineage(cls)
    is_finished = has_post_init(cls)
    # The receiver must not run the validators of a pydantic dataclass on their own results.
    validated = [it.__name__ for it in cls.__mro__ if is_pydantic_dataclass(it)] if is_pydantic_dataclass(cls) else []
    describe_model = _model_describer(cls, bool(inspected)) if is_model(cls) else None
    if is_open and not (inspected or lineage or is_finished or validated or describe_model):
        return None

    def describe(record: Any, expected: Expectation) -> Note:
        if not (own_class in expected.classes or expected.is_open or expected.takes_subclasses):
            _refuse_subclass(cls, expected)
        notes: tuple[Any, ...] = ()
        try:
            for name, place, inner in inspected:
                item = getattr(record, name, None)
                if note := _TEXTS.get(type(item)) or _LEAVES.get(type(item), _note_of)(item, inner):
                    notes += place, note
        except Unfit as unfit:
            unfit.add_step(name)
            raise
        note = _PLACES + notes if notes else None
        if describe_model:
            note = describe_model(record, note)
        if lineage:
            note = NoteKind.SUBCLASS, note, *lineage
        note = (NoteKind.FINISHED, note) if is_finished else note
        return (NoteKind.CONSTRUCTED, note, *validated) if validated else note

    return describe


def _refuse_subclass(cls: type, expected: Expectation) -> None:
    if base := next((it for it in expected.records if issubclass(cls, it)), None):
        raise Unfit.of_subclass(cls.__name__, base.__name__)


def _lineage(cls: Any) -> tuple[Any, ...]:
    """Return what tells a record from its bases that have fields, or () if it has no such base.

    The first item has the places of the fields that the class adds to its nearest base with other fields. No field
    tells it from a nearer base, so its own name and the names of those bases follow.
    """
    fields, own_class = fields_of(cls), class_of(cls)
    added: tuple[Any, ...] = ()
    names: list[str] = []
    for base in filter(is_record, cls.__mro__[1:]):
        if class_of(base) is not own_class and (inherited := {it.name for it in fields_of(base)}):
            if added := tuple(it.place for it in fields if it.name not in inherited):
                break
            names.append(class_of(base).__name__)
    return (added, own_class.__name__, *names) if names else (added,) if added else ()


def _model_describer(cls: Any, has_typed_fields: bool) -> Callable[[Any, Note], Note] | None:
    """Return the function that takes a model and the note of its fields, and returns the note of what travels."""
    from fdn.messages.model_round_trip import has_hooks, holds_unknown_class, require_round_trip

    def describe_incomplete(model: Any, given: Note) -> Note:
        """Leave the model to the dump of its outer model, until `model_rebuild` has completed its class."""
        describe_rebuilt = _model_describer(cls, True) if cls.__pydantic_complete__ else None
        return describe_rebuilt(model, given) if describe_rebuilt else given

    if not is_complete(cls):
        return describe_incomplete
    is_checked = has_hooks(cls)
    if not (has_typed_fields or is_checked or cls.__pydantic_root_model__ or cls.model_config.get("extra") == "allow"):
        return None
    # Within a dump, a model has lost its class, so its note names no bases.
    plan = plan_of(cls)
    # A validator may give a field another type than its annotation has.
    needs_dump = is_checked or not plan.is_transparent or any(map(_lineage, plan.classes - {cls}))

    def describe(model: Any, given: Note) -> Note:
        if cls.__pydantic_root_model__:
            note_of(model.root, cls.model_fields["root"].annotation)  # only for its refusals
        note = _note_of(model_dump(model), ANYTHING)
        # pydantic's dump converts the classes that it knows, such as `Fraction`, with or without a codec.
        if is_checked or (known_forms.get({}) and note != given) or holds_unknown_class(model):
            require_round_trip(model, note)
        return note

    return describe if needs_dump else None


_LEAVES: Final[dict[type, _Describer]] = {datetime.datetime: _describe_datetime, datetime.time: _describe_time}
