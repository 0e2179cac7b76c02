"""The decoder of an annotation. A plain body takes msgspec's one pass, and a noted one is restored first."""

import functools
import re
import typing
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import msgspec.inspect

from fdn.messages.attachments import on_ext
from fdn.messages.encoding import encode_inline
from fdn.messages.expectations import Expectation, expectation_of
from fdn.messages.post_decode import completing
from fdn.messages.pydantic_models import BUILTINS, decodable, load_marked, load_model, refuse_twins
from fdn.messages.type_descriptions import refusing_recursion, types_in
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.type_notes import (
    EXT_NOTED,
    Note,
    NoteKind,
    always_note,
    is_noted,
    may_have_notes,
    read_note,
    split_packed_note,
    with_note,
    without_notes,
)
from fdn.values.unset_marks import has_json_mark

if TYPE_CHECKING:
    from fdn.messages.restorers import NoteReader, Restorer

__all__ = ("PLAIN", "TypedDecoder", "cached_decoder", "decoder_of")

PLAIN: Final = msgspec.msgpack.Decoder(ext_hook=on_ext)  # decodes untyped payloads
_may_have_non_finite: Final = re.compile(rb"NaN|Infinity").search
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_extensions: Final = msgspec.msgpack.Decoder(list[msgspec.msgpack.Ext]).decode
_split_data: Final = msgspec.msgpack.Decoder(tuple[bytes, msgspec.Raw]).decode


def decoder_of(
    kind: Any, *, checks: bool = False, selects: bool = False, may_note: Callable[[], bool] = always_note
) -> "msgspec.msgpack.Decoder[Any]":
    """Return a decoder for payloads of this type.

    Args:
        checks: Whether the payloads are new input, to which pydantic's metadata and dataclasses apply.
        selects: Whether the type may drop the fields of a subclass, as a subscriber's annotation does.
        may_note: Returns whether senders write notes. If not, a map with each field of a pydantic dataclass counts as
            an instance that its sender has validated.

    Raises:
        TypeError: The type cannot be decoded.
    """
    if kind is Any:
        return PLAIN
    refuse_twins(kind)
    with refusing_recursion():
        decoder = msgspec.msgpack.Decoder(decodable(kind), ext_hook=on_ext, dec_hook=load_model)
    if kind is msgspec.Raw:
        return decoder
    inner = completing(decoder, checks=checks, may_note=may_note, reads_json_forms=True)
    part_decoder = functools.partial(cached_decoder, checks=checks, selects=selects)
    return TypedDecoder(kind, inner, part_decoder, selects, may_note is not always_note)  # type: ignore[return-value]


def cached_decoder(kind: Any, **options: Any) -> "msgspec.msgpack.Decoder[Any]":
    """Do `decoder_of` once for each type."""
    try:
        return _remembered_decoder(kind, **options)
    except TypeError:  # its metadata is not hashable
        return decoder_of(kind, **options)


@functools.lru_cache(maxsize=1024)
def _remembered_decoder(kind: Any, **options: Any) -> "msgspec.msgpack.Decoder[Any]":
    clear_after_autoreload(_remembered_decoder)
    return decoder_of(kind, **options)


class TypedDecoder:
    """Wraps the decoder of plain bodies, whose other attributes it passes on.

    Args:
        decoder_of: Returns the decoder, with equal options, of an annotation within `annotation`.
        selects: Whether the annotation may drop the fields of a subclass.
        may_be_old: Whether `inner` allows for senders that write no notes.
    """

    def __init__(
        self, annotation: Any, inner: Any, decoder_of: Callable[..., Any], selects: bool, may_be_old: bool
    ) -> None:
        vars(self).update({key: it for key, it in getattr(inner, "__dict__", {}).items() if key != "decode"})
        self.type = inner.type
        self._annotation = annotation
        self._inner = inner
        self._decode = inner.decode
        self._decoder_of = decoder_of
        self._selects = selects
        # msgspec hands a noted value to a model as it would to `Any`, so no refusal reveals the note.
        self._has_models = getattr(inner, "models", None) is not None
        self._trusts_full_maps = may_be_old and self._has_models

    def decode(self, data: Any) -> Any:
        """Return the typed value.

        Raises:
            ValueError, RecursionError: The data does not match the type.
        """
        if self._trusts_full_maps and has_json_mark(data):  # no value from JSON is an instance that was validated
            return self._decoder_of(self._annotation).decode(data)
        if is_noted(data):
            return self._decode_noted(data)
        if self._has_models and may_have_notes(data):
            return self._decode_nested(data)
        try:
            return self._decode(data)
        except msgspec.ValidationError:
            if may_have_notes(data):
                return self._decode_nested(data)
            if not _may_have_non_finite(data):
                raise
        return self.convert(self._with_floats(PLAIN.decode(data)), data)

    def decode_with(self, decode_plain: Callable[[Any], Any], data: Any) -> Any:
        """Do `decode` for a body whose extensions `decode_plain` resolves."""
        restore = None
        if may_have_notes(data) and is_noted(data := _with_outermost_note(data)):
            note, data = split_packed_note(data)
            restore = self._reader.reading(note).restore
        plain = decode_plain(data)
        try:
            return self.convert(plain, data, restore)
        except msgspec.ValidationError:
            if restore is not None or not _may_have_non_finite(data):
                raise
        return self.convert(self._with_floats(plain), data)

    def convert(self, plain: Any, packed: Any = b"", restore: "Restorer | None" = None) -> Any:
        """Convert a plain value to the type. `packed` is its encoding, which has the marks of unset fields."""
        if (models := getattr(self, "models", None)) is not None:
            models.prepare(packed, plain)
        if restore is not None:
            plain = restore(plain)
            if self._has_raw_parts:
                plain = _with_raw_parts(plain, expectation_of(self._annotation))
        if models is not None:
            value = models.convert(plain)
        else:
            value = msgspec.convert(plain, self.type, builtin_types=BUILTINS, dec_hook=load_marked)
        complete = getattr(self, "complete", None)
        return value if complete is None else complete(value)

    def _with_floats(self, plain: Any) -> Any:
        """Convert the texts of NaN and of the infinities, which the bridge and the command line pass on from JSON."""
        from fdn.messages.json_forms.conversion import with_floats  # imported late: few values have such a text

        return with_floats(plain, self._inner)

    def _decode_noted(self, data: Any) -> Any:
        note, body = split_packed_note(data)
        return self._decode_alike(note, (body,))[0]

    def _decode_alike(self, note: bytes, bodies: Sequence[Any]) -> list[Any]:
        """Decode bodies that have the same note."""
        restore, set_zones = self._reader.reading(note)
        if restore is None:
            return [*map(self._decode, bodies)]
        if set_zones is not None and type(self._inner) is msgspec.msgpack.Decoder:  # no validator must see the zones
            return set_zones([*map(self._decode, bodies)])  # type: ignore[no-any-return]
        return [self._decode_restored(it, restore) for it in bodies]

    def _decode_restored(self, body: Any, restore: "Restorer") -> Any:
        is_trimmed = self._has_models and not self._has_raw_parts
        if is_trimmed and (value := self._inner.models.decode_trimmed(body, restore)) is not msgspec.NODEFAULT:
            return self._inner.complete(value)
        return self.convert(PLAIN.decode(body), body, restore)

    def _decode_nested(self, data: Any) -> Any:
        if typing.get_origin(self._annotation) is list:  # such as a run of messages
            decoder = self._decoder_of(*typing.get_args(self._annotation))
            if isinstance(decoder, TypedDecoder) and (alike := _split_alike(data)):
                return decoder._decode_alike(*alike)
            return [*map(decoder.decode, _split_array(data))]
        data = _with_outermost_note(data)
        return self._decode_noted(data) if is_noted(data) else self._decode(data)

    @functools.cached_property
    def _has_raw_parts(self) -> bool:
        return any(type(it) is msgspec.inspect.RawType for it in types_in(msgspec.inspect.type_info(self.type)))

    @functools.cached_property
    def _reader(self) -> "NoteReader":
        from fdn.messages.restorers import NoteReader  # imported late: many programs send only plain values

        return NoteReader(expectation_of(self._annotation), self._convert_part, self._selects)

    def _convert_part(self, plain: Any, annotation: Any, **options: bool) -> Any:
        return plain if annotation is Any else self._decoder_of(annotation, **options).convert(plain)


def _with_raw_parts(plain: Any, expected: Expectation) -> Any:
    """Encode the parts that are annotated `msgspec.Raw`, because `msgspec.convert` does not."""
    if msgspec.Raw in expected.classes:
        return plain if type(plain) is msgspec.Raw else msgspec.Raw(encode_inline(plain))
    if expected.is_open or type(plain) not in (dict, list):
        return plain
    if type(plain) is dict:
        return {key: _with_raw_parts(it, expected.at(key)) for key, it in plain.items()}
    return [_with_raw_parts(it, expected.at(index)) for index, it in enumerate(plain)]


class _Noted(NamedTuple):
    note: Note


def _split_alike(data: Any) -> tuple[bytes, Sequence[msgspec.Raw]] | None:
    """Return the note and the bodies of an array whose items all have that note. Otherwise return None."""
    try:
        items = _split_extensions(data)
        notes, bodies = zip(*[_split_data(it.data) for it in items if it.code == EXT_NOTED], strict=True)
    except ValueError:
        return None
    return (notes[0], bodies) if notes.count(notes[0]) == len(items) else None


def _with_outermost_note(data: Any) -> Any:
    """Return a value whose noted parts have become one outermost note."""
    note = None if is_noted(data) else _gathered_note(_decode_keeping_notes(data))
    return with_note(without_notes(data), note) if note else data


def _keep_note(code: int, data: memoryview) -> Any:
    if code != EXT_NOTED:
        return None
    return _Noted(read_note(_split_data(data)[0]))


def _gathered_note(value: Any) -> Note:
    if type(value) is _Noted:
        return value.note
    if type(value) is dict and not all(type(it) is str for it in value):
        values = _gathered_note([*value.values()])
        return values and (NoteKind.ENTRIES, None, None, values)
    parts = value.items() if type(value) is dict else enumerate(value) if type(value) is list else ()
    notes = [it for place, part in parts if (note := _gathered_note(part)) for it in (place, note)]
    return (NoteKind.PLACES, None, *notes) if notes else None


_decode_keeping_notes: Final = msgspec.msgpack.Decoder(ext_hook=_keep_note).decode
