"""Serialization and migration of an actor's state: its MessagePack, plus notes on what MessagePack cannot hold.

`fdn.services.actors.type_notes` describes the notes. They are a row of their own, with their state's checksum.

Invariant: a call cannot store a state that the next load would reject, or would give back in another form. So each save
decodes the state once, unless all its values have exactly their declared plain types.

A stored field that the class's type lacks is never dropped silently:

- Beside a declared field that the stored record lacks, it may have been renamed. The load fails with `VersionMismatch`.
- A top-level field goes into `LoadedState.unknown`, and each save writes it back.
- A nested field of an older version leaves the state. `StateNotes.undeclared` keeps its path and value, until a later
  migration runs.
- A nested field of the same version makes the load fail with `VersionMismatch`, because a save would erase it.
"""

import collections
import contextlib
import dataclasses
import decimal
import functools
import typing
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec
import msgspec.inspect

from fdn.errors import BadRequest, Corrupt, VersionMismatch
from fdn.messages import type_descriptions
from fdn.messages.attachments import on_ext, on_ext_writable
from fdn.messages.decodability import undecodable_class
from fdn.messages.encoding import field_to_encodable, to_encodable
from fdn.messages.payloads import DECODE_ERRORS, PLAIN, decoder_for, packed_value
from fdn.messages.post_decode import completing
from fdn.messages.pydantic_models import adapter_of, decodable, dump_model, is_model, load_stored, schemas_in
from fdn.messages.read_back import ChangedValue
from fdn.messages.renamed_fields import renamed_fields
from fdn.messages.unset_fields import is_model_instance
from fdn.migrations.actors import are_notes_outdated
from fdn.services.actors.messages import pack
from fdn.services.actors.state_parts import has_exact_types, is_plain_type, peculiarities, shared_places
from fdn.services.actors.type_notes import (
    SCALARS,
    EqualEnum,
    TypeNote,
    decode_writable,
    describe,
    drop_outdated,
    restore,
)
from fdn.values.annotations import hints_of
from fdn.values.codecs import codec_of
from fdn.values.exception_reports import summary_of
from fdn.values.type_notes import always_note
from fdn.values.unset_marks import with_unset_keys

__all__ = ("LoadedState", "StateCodec", "read_notes")

_CONTAINERS: Final = (collections.deque, collections.Counter, collections.defaultdict, collections.OrderedDict)
_LOOSE: Final = (msgspec.inspect.AnyType, msgspec.inspect.CustomType, msgspec.inspect.DateTimeType)
# the classes whose call without arguments gives a constant
_EMPTY: Final = (*SCALARS, *_CONTAINERS, list, tuple, dict, set, frozenset, bytearray, decimal.Decimal)
_HELD_BYTES_MAX: Final = 4 * 1024 * 1024  # so that the notes fit into a commit
# the keys of a pydantic core schema that exclude or mask a field
_HIDING: Final = frozenset(("serialization", "serialization_exclude", "serialization_exclude_if"))
_SMALL_BYTES: Final = 1024  # up to this size, a change of types or of undeclared attributes alone is detected


class StateNotes(msgspec.Struct, omit_defaults=True):
    """The notes that are stored beside a state.

    Attributes:
        checksum: The CRC-32 of the encoded state to which the notes belong.
        types: What the state's MessagePack loses, or None.
        undeclared: The fields that a new version has neither declared nor migrated, by path, with their last values.
    """

    checksum: int = 0
    types: TypeNote | None = None
    undeclared: dict[str, Any] = {}


class LoadedState(msgspec.Struct):
    """A decoded state, with what its next save needs.

    Attributes:
        unknown: The stored top-level fields that the type lacks. Each save preserves them.
        encoded: The MessagePack of `value` after the last call.
        may_be_computed: Whether a migration or a default may have made a value that another load would not repeat.
    """

    value: Any
    unknown: dict[Any, Any] = {}
    notes: StateNotes = msgspec.field(default_factory=StateNotes)
    encoded: bytes = b""
    may_be_computed: bool = False


class StateCodec:
    """Reads and writes the states of one version of one class. It keeps no decoder, so that it can be pickled.

    Attributes:
        has_computed_default: Whether a call of the type without arguments runs the program's code.

    Raises:
        BadRequest: MessagePack cannot hold the type.
    """

    def __init__(self, kind: Any, version: int, migrations: Mapping[int, Callable[[Any], Any]]) -> None:
        self._kind, self._version, self._migrations = kind, version, migrations
        # Called only to raise `BadRequest` now if the type cannot be decoded.
        _decoder(kind)
        types = [*type_descriptions.types_in(type_descriptions.describe(kind))]
        # loose: the type admits values that decode as something else, such as a tuple under `Any`, or a time zone
        self._is_loose = any(isinstance(it, _LOOSE) for it in types)
        # `==` ignores a container's class and options, so it would not reveal that a note is needed.
        self._needs_notes = any(_origin(getattr(it, "cls", None)) in _CONTAINERS for it in types)
        # An excluded or masked field can change while the MessagePack stays the same.
        classes = [kind, *(getattr(it, "cls", None) for it in types)]
        if self._needs_notes:  # the description of such a container lacks its item type
            with contextlib.suppress(NameError, TypeError):
                records = (_origin(it.cls) for it in types if isinstance(it, type_descriptions.RecordType))
                classes += [hint for it in records for hint in hints_of(it).values()]
        self._hides_fields = any(map(_hides_fields, classes))
        self._needs_notes |= self._hides_fields
        self._has_any = any(isinstance(it, msgspec.inspect.AnyType) for it in types)
        named = [_origin(it.cls) for it in types if hasattr(it, "cls")]
        named = [getattr(it, "original", it) for it in named]
        self._is_loose |= any(getattr(it, "__dictoffset__", 0) for it in named if _is_record_class(it))
        self._usual = {list, tuple, dict, *filter(_is_record_class, named)}  # `==` tells these classes apart
        self._has_hooks = any(map(_has_hooks, named))
        self._is_plain = not self._has_hooks and all(map(is_plain_type, types))
        self._has_computed_fields = any(map(_is_computed, filter(_is_record_class, named)))
        self.has_computed_default = _is_computed(_origin(kind))

    def load(self, actor: str, stored: bytes, version: int, packed_notes: bytes = b"") -> LoadedState:
        """Return stored state as this version's type.

        Raises:
            Corrupt: A migration has raised, or the state does not fit the type.
            VersionMismatch: This version would lose a stored value.
        """
        hint = f"`fdn actor show {actor}` prints it; deploy a class that reads it, with a higher version="
        notes, is_older = read_notes(packed_notes, stored), version < self._version
        is_migrated = has_moved = False
        try:
            for old in range(version, self._version):
                if old in self._migrations:
                    former, stored = stored, _pack(self._migrations[old](decode_writable(stored)), actor)
                    is_migrated = True
                    notes.undeclared = {}
                    if notes.types is not None:
                        before, after = PLAIN.decode(former), PLAIN.decode(stored)
                        has_moved |= drop_outdated(notes.types, before, after) and not _only_removes(before, after)
            state = LoadedState(_decoder(self._kind).decode(stored), notes=notes)
        except Exception as error:
            message = f"the state of actor {actor} has version {version}, and version {self._version} cannot read it"
            raise Corrupt(f"{message}: {summary_of(error)}", hint=hint, actor=actor) from error
        state.unknown, erased = _dropped_fields(stored, state.value, actor)
        if has_moved:
            message = f"a migration of actor {actor} would lose the excluded, masked or generated values of records"
            hint = "move those records in a method; to drop them, use a migration that only removes"
            raise VersionMismatch(message, hint=hint, actor=actor)
        remedy = f"pass version={self._version + 1}, migrations={{{self._version}: FUNCTION}}, and let it"
        if notes.types is not None:
            self._needs_notes = True
            declared = msgspec.inspect.type_info(decodable(self._kind)) if is_older else None
            lost: list[str] = []
            state.value = restore(state.value, notes.types, declared, "state", lost)
            if lost and not is_migrated:
                message = f"the class of actor {actor} would lose the excluded, masked or generated value of {lost[0]}"
                raise VersionMismatch(message, hint=f"keep that field, or {remedy} return its argument", actor=actor)
            if erased:  # a held value gives back the items that `__post_init__` has removed
                still = _dropped_fields(stored, state.value, actor)[1]
                erased = {path: it for path, it in erased.items() if path in still}
        state.encoded = _with_unknown(_pack(state.value, actor), state.unknown)
        if state.unknown or erased or state.encoded != stored:  # a model may keep a former field as an extra one
            plain = PLAIN.decode(stored)
            if state.unknown:  # a field that was undeclared at the last save is not the source of a new one
                plain = {key: it for key, it in plain.items() if not (key in state.unknown and key in notes.undeclared)}
            for sentence in renamed_fields(plain, state.value, self._kind):
                hint = f'{remedy} rename or remove the field: `lambda old: {{"new": old.pop("former", 0), **old}}`'
                raise VersionMismatch(f"the state of actor {actor} does not fit: {sentence}", hint=hint, actor=actor)
        if erased and not is_older:
            message = f"the state of actor {actor} has the field {min(erased)}, which this node's class would erase"
            raise VersionMismatch(message, hint=hint, actor=actor)
        if is_older or notes.undeclared:
            # Keep the earlier nested fields with their values. Top-level fields stay in `unknown`, so only their names
            # are noted.
            nested = {path: value for path, value in notes.undeclared.items() if "." in path or "[" in path}
            notes.undeclared = nested | erased | dict.fromkeys(map(str, state.unknown))
        state.may_be_computed = is_migrated or (self._has_computed_fields and _has_added(stored, state.encoded))
        return state

    def save(self, actor: str, state: LoadedState) -> tuple[bytes, bytes] | None:
        """Return the MessagePack and the notes of a state, or None if it has not changed.

        Raises:
            BadRequest: The next load would fail, or would give another state.
        """
        value, notes = state.value, state.notes
        known_fields = _pack(value, actor)
        encoded = _with_unknown(known_fields, state.unknown) if state.unknown else known_fields
        is_changed = encoded != state.encoded
        # Equal MessagePack proves no equal state if a hidden field has changed, or only a type, such as a list to a
        # tuple under `Any`. Those cases go on, and compare the notes below.
        if not (is_changed or self._hides_fields or (self._is_loose and len(known_fields) <= _SMALL_BYTES)):
            return None
        is_exact = self._is_plain and has_exact_types(value, _description(self._kind))
        types = None if is_exact else self._compare(actor, value, encoded, known_fields)
        if not is_changed and types == notes.types:
            return None
        state.encoded, notes.types = encoded, types
        if types is None and not notes.undeclared:
            return encoded, b""
        notes.checksum = zlib.crc32(encoded)
        # Level 1 is zlib's fastest compression.
        return encoded, zlib.compress(pack(notes), 1)

    def _compare(self, actor: str, value: Any, encoded: bytes, known_fields: bytes) -> TypeNote | None:
        """Decode a state, and return the note that the copy needs."""
        try:
            copy = _decoder(self._kind).decode(encoded)
        except DECODE_ERRORS as error:
            raise _unloadable(actor, str(error)) from None
        found = peculiarities(value, self._usual)
        is_alike = found is not None and (not found or found == peculiarities(copy, self._usual))
        if (
            is_alike
            and type(value) is type(copy)
            and not self._needs_notes
            and self._is_equal(value, copy, known_fields)
        ):
            return None
        return self._describe(actor, value, copy, encoded, found is None)

    def _is_equal(self, value: Any, copy: Any, encoded: bytes) -> bool:
        """Return whether a state surely equals its decoded copy. This takes far less time than `_describe`."""
        try:
            # A hook may set a field that `==` does not compare.
            return bool(value == copy) and not (self._has_hooks and _encode(copy) != encoded)
        except Exception:  # an array has no truth value, and a user's `__eq__` may raise anything
            return False

    def _describe(self, actor: str, value: Any, copy: Any, encoded: bytes, may_share: bool) -> TypeNote | None:
        """Return the note that turns `copy` into `value`, or raise `BadRequest` if no note can."""
        losses: list[ChangedValue] = []
        try:
            types = describe(value, copy, "state", losses)
        except ChangedValue as error:
            raise _unloadable(actor, str(error), error.remedy) from None
        if losses and (erased := _dropped_fields(encoded, copy, actor)[1]):
            raise _unloadable(actor, f"the type lacks the field {min(erased)}")
        for loss in losses:
            # Without `Any`, an annotation such as `str` has asked for the plain value.
            if self._has_any or not isinstance(loss, EqualEnum):
                raise _unloadable(actor, str(loss), loss.remedy)
        # A hook may share a part again at each load.
        if may_share and (shared := {*shared_places(value)}) and (shared := shared - {*shared_places(copy)}):
            cause = "`{}` and `{}` are one object, and come back as two".format(*min(shared))
            raise _unloadable(actor, cause, "store a copy, or keep a key in one of the places")
        if self._hides_fields and types and len(pack(types)) > _HELD_BYTES_MAX:
            raise _unloadable(actor, "its excluded or masked values exceed 4 MiB", "spread the data over more keys")
        self._needs_notes |= types is not None
        return types


def read_notes(packed: bytes, state: bytes) -> StateNotes:
    """Decode the notes of a state. Return empty notes if there are none, or if they describe another state."""
    notes = _decode_notes(zlib.decompress(packed)) if packed else StateNotes()
    return StateNotes() if packed and are_notes_outdated(notes.checksum, state) else notes


def _hides_fields(kind: Any) -> bool:
    """Return whether a model, or a container of models, excludes a field or has a serializer."""
    if not is_model(kind):
        return any(map(_hides_fields, typing.get_args(kind)))
    schemas = schemas_in(adapter_of(getattr(kind, "original", kind)).core_schema)
    return any(it.get(key) for it in schemas for key in _HIDING)


def _is_record_class(kind: Any) -> bool:
    return hasattr(kind, "__struct_fields__") or hasattr(kind, "__pydantic_fields__") or dataclasses.is_dataclass(kind)


def _has_hooks(kind: Any) -> bool:
    """Return whether a record's class runs the program's code for each new record."""
    if hasattr(kind, "__pydantic_decorators__"):
        decorators = kind.__pydantic_decorators__
        validates_defaults = getattr(kind, "model_config", {}).get("validate_default") or any(
            it.validate_default for it in kind.__pydantic_fields__.values()
        )
        hooks = ("__pydantic_post_init__", "__pydantic_custom_init__")
        if decorators.model_validators or validates_defaults or any(getattr(kind, it, None) for it in hooks):
            return True
    return hasattr(kind, "__post_init__")


def _is_computed(factory: Any) -> bool:
    """Return whether a call of a factory runs the program's code, and may thus give another value each time."""
    if not _is_record_class(factory):
        return factory not in _EMPTY
    if hasattr(factory, "__struct_fields__"):
        factories = [getattr(it, "factory", None) for it in factory.__struct_defaults__]
    elif hasattr(factory, "__pydantic_fields__"):
        factories = [it.default_factory for it in factory.__pydantic_fields__.values()]
    elif factory.__dataclass_params__.init:
        factories = [it.default_factory for it in dataclasses.fields(factory)]
    else:
        return True
    return _has_hooks(factory) or any(_is_computed(_origin(it)) for it in factories if callable(it))


def _has_added(stored: bytes, encoded: bytes) -> bool:
    """Return whether the state `encoded` has a field that the state `stored` lacks."""
    return encoded != stored and any(_erased(PLAIN.decode(encoded), PLAIN.decode(stored), ""))


def _only_removes(before: Any, after: Any) -> bool:
    """Return whether a migration has put no value into a new place."""
    if isinstance(before, dict) and isinstance(after, dict):
        return all(key in before and _only_removes(before[key], it) for key, it in after.items())
    if isinstance(before, list) and isinstance(after, list):
        if len(after) != len(before):
            return pack(after) == pack(before[: len(after)])
        return all(map(_only_removes, before, after))
    return after is None or pack(before) == pack(after)


def _unloadable(
    actor: str, cause: str, remedy: str = "assign only values that fit the annotation of `state`"
) -> BadRequest:
    hint = f"{remedy}; the call has changed nothing"
    return BadRequest(f"the new state of actor {actor} does not fit its type: {cause}", hint=hint)


def _with_unknown(encoded: bytes, unknown: Mapping[Any, Any]) -> bytes:
    return pack({**unknown, **PLAIN.decode(encoded)}) if unknown else encoded


def _dropped_fields(stored: bytes, value: Any, actor: str) -> tuple[dict[Any, Any], dict[str, Any]]:
    """Return the stored fields that their decoded `value` lacks: those at the top level, and the others by path."""
    if (reencoded := _pack(value, actor)) == stored:
        return {}, {}
    before, after = PLAIN.decode(stored), PLAIN.decode(reencoded)
    # A state that is no map has no top-level fields. Wrap it, so that its paths begin with "state".
    if not isinstance(before, dict) or not isinstance(after, dict):
        before, after = {"state": before}, {"state": after}
    known = {*after, *getattr(value, "__struct_encode_fields__", ())}
    erased = dict(it for key in before.keys() & after.keys() for it in _erased(before[key], after[key], str(key)))
    return {field: it for field, it in before.items() if field not in known}, erased


def _erased(before: Any, after: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and value of each field that the plain value `before` has, and that `after` lacks."""
    if isinstance(before, dict) and isinstance(after, dict):
        for key, it in before.items():
            yield from _erased(it, after[key], f"{path}.{key}") if key in after else [(f"{path}.{key}", it)]
    elif isinstance(before, list) and isinstance(after, list):
        for index, it in enumerate(before):
            place = f"{path}[{index}]"
            yield from _erased(it, after[index], place) if index < len(after) else [(place, it)]


# -- the containers of `collections`, which msgspec does not decode


@functools.lru_cache(maxsize=1024)
def _decoder(kind: Any) -> "msgspec.msgpack.Decoder[Any]":
    try:
        if _origin(undecodable_class(kind)) not in _CONTAINERS:
            decoder_for(kind)
    except TypeError:
        decoder_for(kind)  # raises with the reason
    return completing(msgspec.msgpack.Decoder(decodable(kind), ext_hook=on_ext_writable, dec_hook=_load_custom))


def _load_custom(kind: Any, value: Any) -> Any:
    if (origin := _origin(kind)) not in _CONTAINERS:
        return load_stored(kind, value)
    # The container's type arguments, padded with `Any`.
    first, second, *_ = *typing.get_args(kind), Any, Any
    plain = list[first] if origin is collections.deque else dict[first, second]  # type: ignore[valid-type]
    items = _decoder(plain).decode(pack(with_unset_keys(value)))
    return origin(_factory_of(second), items) if origin is collections.defaultdict else origin(items)


def _factory_of(kind: Any) -> Any:
    """Return the `default_factory` for a `defaultdict` whose values have this type, or None."""
    if _origin(kind) is collections.defaultdict:
        return functools.partial(_load_custom, kind, {})
    return _origin(kind) if kind is not Any and isinstance(_origin(kind), type) else None


def _origin(kind: Any) -> Any:
    return typing.get_origin(kind) or kind


def _to_encodable(value: Any) -> Any:
    if codec_of(type(value)):
        return msgspec.Raw(packed_value(value, always_note))
    if is_model_instance(value):
        return msgspec.Raw(_encode_fields(dump_model(value)))
    return [*value] if isinstance(value, collections.deque) else to_encodable(value)


def _field_to_encodable(value: Any) -> Any:
    return _to_encodable(value) if codec_of(type(value)) else field_to_encodable(value)


def _pack(value: Any, actor: str) -> bytes:
    try:
        return _encode(value)
    except Exception:
        return pack(value, f"the state of actor {actor}")  # raises with the reason


_description: Final = functools.lru_cache(maxsize=1024)(type_descriptions.describe)
_encode: Final = msgspec.msgpack.Encoder(enc_hook=_to_encodable).encode
_encode_fields: Final = msgspec.msgpack.Encoder(enc_hook=_field_to_encodable).encode
_decode_notes: Final = msgspec.msgpack.Decoder(StateNotes, ext_hook=on_ext).decode
