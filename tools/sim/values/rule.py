"""The rule of `sim values`: what must arrive, and what a sender may refuse. It uses nothing of fdn.

With an annotation, a value arrives equal, with the same classes throughout. Without one, the standard value types do so
too, while a tuple arrives as a list, a record as a map, and an enum as its value.
"""

import dataclasses
import datetime
import enum
import functools
import math
import types
import typing
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec
import pydantic
from typing_extensions import is_typeddict

__all__ = ("Excuse", "Expectation", "Form", "Reading", "difference", "exact", "is_record")

_Path = tuple[tuple[str, ...], ...]  # for each field on the way to a value, the spellings that name that field
_JSON_LEAVES: Final = (type(None), bool, int, float, str)


class Form(NamedTuple):
    """A snapshot of a value. Two values are equal, with equal classes, offsets and zones, if their forms are equal."""

    kind: str
    text: str = ""
    parts: tuple["Form", ...] = ()

    def __str__(self) -> str:
        return f"{self.kind}({self.text[:80] or ', '.join(map(str, self.parts))})"


class Excuse(NamedTuple):
    """A place in a value for which its sender may get an error."""

    reason: str
    path: _Path

    def is_named_in(self, message: str) -> bool:
        """Whether a message has each field of the path."""
        return all(any(it in message for it in spellings) for spellings in self.path)


class Reading(NamedTuple):
    """How a carrier departs from the general rule.

    Attributes:
        is_exact: A value keeps its class without an annotation, or is refused, as in an actor's state.
        selects: The receiver's class selects the fields of a subclass, as an event's subscriber does.
        is_by_name: The sender does not know the receiver's annotation. No message names a class, so a subclass
            that adds no field is read as the receiver's class, unless it stands in a record's field.
        is_json: The carrier stores JSON, as a key does. JSON holds the offset of a zone, and not its name.
    """

    is_exact: bool = False
    selects: bool = False
    is_by_name: bool = False
    is_json: bool = False


def exact(value: Any) -> Form:
    """Return the snapshot of a value as it is."""
    name = type(value).__name__
    if is_record(value):
        return Form(name, parts=tuple(Form(it, parts=(exact(getattr(value, it)),)) for it in _fields(type(value))))
    if name.startswith("Coded"):
        return Form(name, parts=(exact(value.content),))
    if name == "Tensor":
        return Form(name, f"{value.dtype} {value.shape} {value.tolist()}")
    if isinstance(value, dict):
        return _mapping(name, ((exact(key), exact(it)) for key, it in value.items()))
    if isinstance(value, list | tuple):
        return Form(name, parts=tuple(map(exact, value)))
    if isinstance(value, set | frozenset):
        return Form(name, parts=tuple(sorted(map(exact, value))))
    if isinstance(value, datetime.datetime | datetime.time):
        return Form(name, f"{value.isoformat()} {getattr(value.tzinfo, 'key', '')}".strip())
    return Form(name, repr(value) if isinstance(value, str) else str(value))


def difference(wanted: Form, got: Form) -> str:
    """Return the innermost place at which two forms differ."""
    if wanted.kind == got.kind and len(wanted.parts) == len(got.parts):
        for one, other in zip(wanted.parts, got.parts, strict=True):
            if one != other:
                return difference(one, other)
    return f"{wanted!s:.200} arrives as {got!s:.200}"


def is_record(value: Any) -> bool:
    """Whether a value is a Struct, a model or a dataclass."""
    return isinstance(value, msgspec.Struct | pydantic.BaseModel) or dataclasses.is_dataclass(value)


class Expectation:
    """Applies the rule to a value whose receiver has the annotation `kind`.

    Attributes:
        form: The form that must arrive.
        excuses: The places that permit a refusal. Without any, the value must arrive.
    """

    def __init__(self, value: Any, kind: Any, reading: Reading) -> None:
        self.excuses: list[Excuse] = []
        self._reading = reading
        self.form = self._walk(value, kind, ())

    def _walk(self, value: Any, kind: Any, path: _Path, is_hashed: bool = False) -> Form:
        kind = _member(kind, value)
        if self._reading.is_json and not _fits_json(value, kind):
            self.excuses.append(Excuse("JSON cannot hold it", path))
        has_own_class = is_record(value) or isinstance(value, enum.Enum) or hasattr(value, "_fields")
        if self._reading.is_exact and kind is Any and has_own_class:
            self.excuses.append(Excuse("no annotation names its class", path))
            return exact(value)
        if is_record(value):
            return self._record(value, kind, path)
        if isinstance(value, dict):
            return self._dict(value, kind, path)
        if isinstance(value, list | tuple):
            return self._sequence(value, kind, path, is_hashed)
        if isinstance(value, set | frozenset):
            [inner] = typing.get_args(kind) or [Any]
            members = tuple(sorted(self._walk(it, inner, path, is_hashed=True) for it in value))
            holds_maps = inner is Any and any(map(is_record, value))  # no set can hold a map
            return Form("list" if holds_maps else type(value).__name__, parts=members)
        if isinstance(value, enum.Enum) and kind is Any:
            return exact(value.value)
        if isinstance(value, datetime.datetime) and self._reading.is_json:
            return exact(datetime.datetime.fromisoformat(value.isoformat()))
        return exact(value)

    def _record(self, value: Any, kind: Any, path: _Path) -> Form:
        own: Any = type(value)
        if hasattr(own, "is_unstable"):
            self.excuses.append(Excuse("its hook changes a field", path))
        if self._reading.is_json and isinstance(value, pydantic.BaseModel) and _defies_pydantic(value):
            self.excuses.append(Excuse("pydantic cannot read its own JSON of it", path))
        if kind not in (Any, own):
            self.excuses.append(Excuse("it has a subclass", path))
        is_unseen = self._reading.is_by_name and not path and kind is not Any and _fields(kind) == _fields(own)
        read_as = kind if is_unseen or (self._reading.selects and kind is not Any) else own
        names = _fields(read_as)
        forms = {}
        for name, wire_name in names.items():
            place = (*path, (name, wire_name))
            declared = Expectation(getattr(value, name), _hints(own)[name], self._reading) if kind is Any else None
            # The class declares its fields, also to a receiver that has no annotation.
            self.excuses += [it._replace(path=place + it.path) for it in declared.excuses] if declared else []
            forms[name] = self._walk(getattr(value, name), Any if kind is Any else _hints(own)[name], place)
        if kind is not Any:
            return Form(read_as.__name__, parts=tuple(Form(name, parts=(it,)) for name, it in forms.items()))
        config = getattr(value, "__struct_config__", None)
        if config is not None and config.array_like:
            return Form("list", parts=tuple(forms.values()))
        tag = [(exact(config.tag_field), exact(config.tag))] if config is not None and config.tag else []
        return _mapping("dict", [*tag, *((exact(names[name]), it) for name, it in forms.items())])

    def _dict(self, value: dict[Any, Any], kind: Any, path: _Path) -> Form:
        if is_typeddict(kind):
            kinds = _hints(kind)
            return _mapping("dict", [(exact(key), self._walk(it, kinds[key], path)) for key, it in value.items()])
        key_kind, item_kind = typing.get_args(kind) or (Any, Any)
        if self._reading.is_json and any(
            isinstance(it, tuple) or (key_kind is Any and type(it) is not str) for it in value
        ):
            self.excuses.append(Excuse("the keys of JSON are text", path))
        if len({msgspec.msgpack.encode(it, enc_hook=str) for it in value}) < len(value):
            self.excuses.append(Excuse("two keys have one plain form", path))
        keys = [self._walk(it, key_kind, path, is_hashed=True) for it in value]
        return _mapping("dict", zip(keys, [self._walk(it, item_kind, path) for it in value.values()], strict=True))

    def _sequence(self, value: Any, kind: Any, path: _Path, is_hashed: bool) -> Form:
        kinds = typing.get_args(kind) or (Any,)
        if hasattr(kind, "_fields"):
            kinds = tuple(_hints(kind).values())
        elif len(kinds) == 1 or kinds[1] is ...:
            kinds = kinds[:1] * len(value)
        if kind is Any and hasattr(value, "_fields"):
            self.excuses += [
                it._replace(path=path + it.path) for it in Expectation(value, type(value), self._reading).excuses
            ]
        name = type(value).__name__
        if kind is Any and isinstance(value, tuple):
            name = "tuple" if is_hashed or self._reading.is_exact else "list"
        return Form(name, parts=tuple(self._walk(*it, path, is_hashed) for it in zip(value, kinds, strict=True)))


def _mapping(name: str, entries: Iterable[tuple[Form, Form]]) -> Form:
    return Form(name, parts=tuple(sorted(Form("entry", parts=it) for it in entries)))


def _member(kind: Any, value: Any) -> Any:
    """Return the member of a union that a value belongs to."""
    if typing.get_origin(kind) not in (typing.Union, types.UnionType):
        return kind
    members = [it for it in typing.get_args(kind) if it is not type(None)]
    if value is None:
        return type(None)
    return members[0] if len(members) == 1 else next(it for it in members if isinstance(value, it))


def _defies_pydantic(value: Any) -> bool:
    """Whether a value holds bytes that are no UTF-8 text, or a key that is a plain `Enum` of a number."""
    keys = value if isinstance(value, dict) else ()
    if any(isinstance(it, enum.Enum) and not isinstance(it, int) and type(it.value) is int for it in keys):
        return True
    if isinstance(value, bytes):
        return value.decode(errors="ignore").encode() != value
    if is_record(value):
        return any(_defies_pydantic(getattr(value, it)) for it in _fields(type(value)))
    parts = value.items() if isinstance(value, dict) else value
    return isinstance(value, dict | list | tuple | set | frozenset) and any(map(_defies_pydantic, parts))


def _fits_json(value: Any, kind: Any) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return kind is not Any or type(value) in (*_JSON_LEAVES, list, dict)


def _fields(kind: Any) -> dict[str, str]:
    """Return the wire name of each field of a record's class."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    if issubclass(kind, pydantic.BaseModel):
        return {name: it.alias or name for name, it in kind.model_fields.items()}
    return {it.name: it.name for it in dataclasses.fields(kind)}


@functools.lru_cache(maxsize=256)
def _hints(kind: Any) -> dict[str, Any]:
    if issubclass(kind, pydantic.BaseModel):
        return {name: it.annotation for name, it in kind.model_fields.items()}
    return typing.get_type_hints(kind)
