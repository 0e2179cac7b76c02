"""Serialization and migration of an actor's state: its MessagePack, plus notes on what MessagePack cannot hold.

`fdn.services.actors.type_notes` describes the notes. They are a row of their own, with their state's checksum.

Invariant: each saved state has first been decoded once, so a call cannot store a state that the next load would reject,
or would give another content.

A stored field that the class's type lacks is never dropped silently:

- A top-level field goes into `LoadedState.unknown`, and each save writes it back. It is reported as undeclared if
  its version is older, or if the state also lacks a declared field, as after a renaming.
- A nested field of an older version leaves the state. `StateNotes.undeclared` keeps its path and value, until a later
  migration runs.
- A nested field of the same version makes the load fail with `VersionMismatch`, because a save would erase it.
"""

import collections
import contextlib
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
from fdn.messages.encoding import to_encodable
from fdn.messages.payloads import DECODE_ERRORS, PLAIN, decoder_for
from fdn.messages.post_decode import completing
from fdn.messages.pydantic_models import adapter_of, decodable, is_model, load_stored, schemas_in
from fdn.messages.read_back import ChangedValue
from fdn.messages.renamed_fields import defaulted_fields
from fdn.migrations.actors import are_notes_outdated
from fdn.services.actors.messages import pack
from fdn.services.actors.state_references import shared_part
from fdn.services.actors.type_notes import SCALARS, TypeNote, decode_writable, describe, drop_outdated, restore
from fdn.values.annotations import hints_of
from fdn.values.exception_reports import summary_of
from fdn.values.unset_marks import with_unset_keys

__all__ = ("LoadedState", "StateCodec", "read_notes")

_CONTAINERS: Final = (collections.deque, collections.Counter, collections.defaultdict, collections.OrderedDict)
_LOOSE: Final = (msgspec.inspect.AnyType, msgspec.inspect.CustomType, msgspec.inspect.DateTimeType)
_TIMESTAMPS: Final = (b"\xd6\xff", b"\xd7\xff", b"\xc7\x0c\xff")  # the prefixes of MessagePack's three timestamp forms
_DEEP_CHECK_EVERY: Final = 64  # a class compares its first 64 saves in depth, and then every 64th
_SHARED_PARTS_MAX: Final = 500  # a save searches this many parts for a shared one; the release searches all
_HELD_BYTES_MAX: Final = 4 * 1024 * 1024  # so that the notes fit into a commit
# the keys of a pydantic core schema that exclude or mask a field
_HIDING: Final = frozenset(("serialization", "serialization_exclude", "serialization_exclude_if"))
_SMALL_BYTES: Final = 1024  # up to this size, a change of types alone is detected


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
        losses: Descriptions of the parts of `value` that the last load or save could not preserve.
    """

    value: Any
    unknown: dict[Any, Any] = {}
    notes: StateNotes = msgspec.field(default_factory=StateNotes)
    encoded: bytes = b""
    losses: list[str] = []


class StateCodec:
    """Reads and writes the states of one version of one class. It keeps no decoder, so that it can be pickled.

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
        self._saves = 0

    def load(self, actor: str, stored: bytes, version: int, packed_notes: bytes = b"") -> LoadedState:
        """Return stored state as this version's type.

        Raises:
            Corrupt: A migration has raised, or the state does not fit the type.
            VersionMismatch: Saving the state would erase a nested field that this version has written.
        """
        hint = f"`fdn actor show {actor}` prints it; deploy a class that reads it, with a higher version="
        notes, is_older = read_notes(packed_notes, stored), version < self._version
        unmigrated = stored
        try:
            for old in range(version, self._version):
                if old in self._migrations:
                    stored, notes.undeclared = _pack(self._migrations[old](decode_writable(stored)), actor), {}
            state = LoadedState(_decoder(self._kind).decode(stored), notes=notes)
        except Exception as error:
            message = f"the state of actor {actor} has version {version}, and version {self._version} cannot read it"
            raise Corrupt(f"{message}: {summary_of(error)}", hint=hint, actor=actor) from error
        state.unknown, erased = _dropped_fields(stored, state.value, actor)
        if notes.types is not None:
            self._needs_notes = True
            if stored is not unmigrated and drop_outdated(notes.types, PLAIN.decode(unmigrated), PLAIN.decode(stored)):
                state.losses.append(
                    "a migration has moved records, which lose their excluded, masked or generated values"
                )
            declared = msgspec.inspect.type_info(decodable(self._kind)) if is_older else None
            state.value = restore(state.value, notes.types, declared, "state", state.losses)
            if erased:  # a held value gives back the items that `__post_init__` has removed
                still = _dropped_fields(stored, state.value, actor)[1]
                erased = {path: it for path, it in erased.items() if path in still}
        if erased and not is_older:
            message = f"the state of actor {actor} has the field {min(erased)}, which this node's class would erase"
            raise VersionMismatch(message, hint=hint, actor=actor)
        if is_older or notes.undeclared or (state.unknown and defaulted_fields(PLAIN.decode(stored), state.value)):
            # Keep the earlier nested fields with their values. Top-level fields stay in `unknown`, so only their names
            # are noted.
            nested = {path: value for path, value in notes.undeclared.items() if "." in path or "[" in path}
            notes.undeclared = nested | erased | dict.fromkeys(map(str, state.unknown))
        state.encoded = _with_unknown(_pack(state.value, actor), state.unknown)
        return state

    def save(self, actor: str, state: LoadedState) -> tuple[bytes, bytes] | None:
        """Return the MessagePack and the notes of a state, or None if it has not changed.

        Raises:
            BadRequest: The state could not be loaded again.
        """
        value, notes = state.value, state.notes
        known_fields = _pack(value, actor)
        encoded = _with_unknown(known_fields, state.unknown) if state.unknown else known_fields
        is_changed = encoded != state.encoded
        # Equal MessagePack proves no equal state if a hidden field has changed, or only a type, such as a list to a
        # tuple under `Any`. Those cases go on, and compare the notes below.
        if not (is_changed or self._hides_fields or (self._is_loose and len(known_fields) <= _SMALL_BYTES)):
            return None
        try:
            copy = _decoder(self._kind).decode(encoded)
        except DECODE_ERRORS as error:
            raise _unloadable(actor, str(error)) from None
        types = None
        if type(value) is not type(copy) or (
            type(value) not in SCALARS and self._may_differ(value, copy, known_fields)
        ):
            try:
                types = describe(value, copy, "state", state.losses)
            except ChangedValue as error:
                state.losses.clear()
                raise _unloadable(actor, str(error), error.remedy) from None
            if state.losses and (erased := _dropped_fields(encoded, copy, actor)[1]):
                raise _unloadable(actor, f"the type lacks the field {min(erased)}")
            if self._is_sampled and (shared := shared_part(value, _SHARED_PARTS_MAX)):
                state.losses.append(shared)
            self._needs_notes |= types is not None
            # With None as the value after a migration, `drop_outdated` drops all held values, and returns whether there
            # were any.
            if self._hides_fields and types and len(pack(types)) > _HELD_BYTES_MAX and drop_outdated(types, None, None):
                state.losses.append("the excluded or masked values exceed 4 MiB, and are not kept")
        if not is_changed and types == notes.types:
            return None
        state.encoded, notes.types = encoded, types
        if types is None and not notes.undeclared:
            return encoded, b""
        notes.checksum = zlib.crc32(encoded)
        # Level 1 is zlib's fastest compression.
        return encoded, zlib.compress(pack(notes), 1)

    @property
    def _is_sampled(self) -> bool:
        return self._saves < _DEEP_CHECK_EVERY or not self._saves % _DEEP_CHECK_EVERY

    def _may_differ(self, value: Any, copy: Any, encoded: bytes) -> bool:
        """Return whether to compare a state with its decoded copy in depth, which takes far longer than `==`."""
        # counted here, because only a sample of the saves is compared in depth
        self._saves += 1
        if self._needs_notes or self._is_sampled:
            return True
        try:
            if value != copy:
                return True
            has_times = self._is_loose and any(it in encoded for it in _TIMESTAMPS)
            return has_times and _to_json(value) != _to_json(copy)  # JSON reveals the UTC offsets
        except Exception:  # an array has no truth value, and a user's `__eq__` may raise anything
            return True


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
    return [*value] if isinstance(value, collections.deque) else to_encodable(value)


def _pack(value: Any, actor: str) -> bytes:
    try:
        return _encode(value)
    except Exception:
        return pack(value, f"the state of actor {actor}")  # raises with the reason


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_to_encodable).encode
_to_json: Final = msgspec.json.Encoder(enc_hook=vars).encode
_decode_notes: Final = msgspec.msgpack.Decoder(StateNotes, ext_hook=on_ext).decode
