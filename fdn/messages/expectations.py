"""What an annotation expects at each place of a value, for the sender's refusals and the receiver's use of notes.

msgspec's description of a type ends at a pydantic model, so this module reads the annotations themselves.
"""

import collections.abc
import dataclasses
import enum
import functools
import typing
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from fdn.messages.type_descriptions import is_union, unwrapped
from fdn.values import annotations
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.type_notes import Note, NoteKind
from fdn.values.unset_marks import SCALARS

__all__ = (
    "ANYTHING",
    "Expectation",
    "Field",
    "Unfit",
    "class_of",
    "expectation_of",
    "fields_of",
    "has_post_init",
    "is_record",
)

_PLAIN_CONTAINERS: Final = (list, tuple, dict, collections.abc.Sequence, collections.abc.Mapping)


class Unfit(ValueError):
    """A part of a value cannot arrive equal. Each container adds its step to `path`."""

    path = ""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason, remedy)
        self.remedy = remedy

    @classmethod
    def of_subclass(cls, name: str, base: str) -> "Unfit":
        """Return the refusal of a record under the annotation of its base."""
        return cls(f"a {name} would arrive as its base {base}", f"name {name} in the annotation, or send a {base}")

    def __str__(self) -> str:
        return f"{self.finding}; {self.remedy}"

    @property
    def finding(self) -> str:
        """The reason, with the path."""
        return f"{self.args[0]} - at `${self.path}`"

    @property
    def note(self) -> Note:
        """The note that makes each Python reader of a result raise this refusal."""
        return NoteKind.UNFIT, None, str(self)

    def add_step(self, place: Any) -> None:
        """Put a field's name, a key or an index before the path."""
        self.path = (f".{place:.100}" if isinstance(place, str) else f"[{place!r:.100}]") + self.path


class Field(NamedTuple):
    """A field of a record. `place` is its key in the encoded map, or its index in the encoded array."""

    name: str
    place: str | int
    annotation: Any


class Expectation:
    """The alternatives of an annotation.

    Attributes:
        members: The alternatives, without their metadata.
        is_open: Whether any value fits, as under `Any`.
        takes_subclasses: Whether pydantic's `SerializeAsAny` asks for the fields of a subclass.
    """

    def __init__(self, alternatives: Iterable[Any]) -> None:
        self.takes_subclasses = False
        self.members = [member for it in alternatives for member in self._members_of(it)]
        self.classes = {class_of(it) for it in self.members}
        self.is_open = Any in self.classes or object in self.classes
        self._parts: dict[Any, Expectation] = {}

    @functools.cached_property
    def records(self) -> tuple[type, ...]:
        """The classes of the Structs, dataclasses and models among the members."""
        return tuple(filter(is_record, self.classes))

    @functools.cached_property
    def fields(self) -> list[Field]:
        return [field for it in self.members for field in fields_of(it)]

    @functools.cached_property
    def is_plain(self) -> bool:
        """Whether no value of this annotation needs a note or a check."""
        return all(map(_is_plain, self.members))

    @functools.cached_property
    def keys(self) -> "Expectation":
        maps = (it for it in self.members if _is_subclass(class_of(it), collections.abc.Mapping) and not fields_of(it))
        return self if self.is_open else Expectation((*typing.get_args(it), Any)[0] for it in maps)

    @functools.cached_property
    def has_positions(self) -> bool:
        """Whether the items of an array may differ in their expectation."""
        return any(type(it.place) is int for it in self.fields) or any(map(_is_fixed_tuple, self.members))

    def at(self, place: Any) -> "Expectation":
        """Return the expectation for an array's item or a map's value. None stands for a place without a field."""
        if self.is_open:
            return ANYTHING
        if not (self.has_positions if type(place) is int else place in self._places):
            place = None
        if (part := self._parts.get(place)) is None:
            part = Expectation(kind for it in self.members for kind in _annotations_at(it, place))
            if part.members:  # so that a long array adds no entry for each index
                self._parts[place] = part
        return part

    @functools.cached_property
    def _places(self) -> set[Any]:
        return {it.place for it in self.fields}

    def _members_of(self, annotation: Any) -> Iterator[Any]:
        annotation, metadata = unwrapped(annotations.resolved(annotation, {}), _is_serialize_as_any)
        self.takes_subclasses |= bool(metadata)
        if is_union(annotation):
            yield from (member for it in typing.get_args(annotation) for member in self._members_of(it))
        elif isinstance(annotation, typing.TypeVar):
            yield from self._members_of(annotation.__bound__ or Any)
        elif getattr(annotation, "__pydantic_root_model__", False):
            yield annotation
            yield from self._members_of(annotation.model_fields["root"].annotation)
        elif isinstance(annotation, type) and hasattr(annotation, "original") and not is_record(annotation):
            yield from self._members_of(annotation.original)  # a stand-in; see `fdn.messages.pydantic_models`
        else:
            yield type(None) if annotation is None else annotation


def expectation_of(annotation: Any) -> Expectation:
    """Return the expectation of an annotation."""
    try:
        return ANYTHING if annotation is Any else _cached_expectation(annotation)
    except TypeError:  # its metadata is not hashable
        return Expectation([annotation])


@functools.lru_cache(maxsize=1024)
def _cached_expectation(annotation: Any) -> Expectation:
    clear_after_autoreload(_cached_expectation)
    return Expectation([annotation])


def class_of(annotation: Any) -> Any:
    """Return the class of an annotation, without its type arguments."""
    generic = getattr(annotation, "__pydantic_generic_metadata__", None)
    return typing.get_origin(annotation) or (generic and generic["origin"]) or annotation


def is_record(cls: Any) -> bool:
    """Return whether a class is a Struct, a dataclass, a class of attrs, or a pydantic model."""
    marks = ("__struct_fields__", "__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields_set__")
    return isinstance(cls, type) and any(hasattr(cls, it) for it in marks)


def has_post_init(cls: Any) -> bool:
    """Return whether msgspec runs a hook of a record's class when it decodes the record."""
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")


def fields_of(annotation: Any) -> list[Field]:
    """Return the fields of a record, a `TypedDict` or a `NamedTuple`. A field of pydantic has an entry per alias."""
    cls = typing.get_origin(annotation) or annotation
    if hasattr(cls, "__pydantic_fields_set__"):
        fields = {} if getattr(cls, "__pydantic_root_model__", False) else cls.model_fields
        return [
            Field(name, key, info.rebuild_annotation()) for name, info in fields.items() for key in _keys_of(name, info)
        ]
    is_named_tuple = _is_subclass(cls, tuple) and hasattr(cls, "_fields")
    if not (is_record(cls) or is_named_tuple or hasattr(cls, "__required_keys__")):
        return []
    try:
        hints = annotations.hints_of(cls)
    except NameError, TypeError:  # no receiver can name such a class, and its values are inspected one by one
        hints = {}
    bound = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(annotation), strict=False))
    places = {name: index for index, name in enumerate(cls._fields)} if is_named_tuple else _places_of(cls, hints)
    # A pydantic dataclass within a model is written with its aliases. Its own names come last, so that they prevail.
    infos = getattr(cls, "__pydantic_fields__", {}).items()
    aliases = [(name, key) for name, info in infos for key in _keys_of(name, info) if key not in places]
    keyed = (*aliases, *places.items())
    return [Field(name, place, annotations.resolved(hints.get(name, Any), bound)) for name, place in keyed]


def _keys_of(name: str, info: Any) -> Iterable[str]:
    return dict.fromkeys(it for it in (name, info.serialization_alias, info.validation_alias) if isinstance(it, str))


def _places_of(cls: Any, hints: Iterable[str]) -> dict[str, Any]:
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        if config.array_like:  # a tag precedes the fields
            return {name: index for index, name in enumerate(cls.__struct_fields__, config.tag is not None)}
        return dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    if dataclasses.is_dataclass(cls):
        return {it.name: it.name for it in dataclasses.fields(cls)}
    names = [it.name for it in cls.__attrs_attrs__] if hasattr(cls, "__attrs_attrs__") else hints
    return {it: it for it in names}


def _annotations_at(member: Any, place: Any) -> list[Any]:
    cls, arguments = class_of(member), typing.get_args(member)
    if (fields := fields_of(member)) or is_record(cls):
        allows_extra = getattr(member, "model_config", {}).get("extra") == "allow"
        return [it.annotation for it in fields if it.place == place] or ([Any] if allows_extra else [])
    if _is_fixed_tuple(member):
        return [*arguments[place : place + 1]] if type(place) is int else []
    if _is_subclass(cls, collections.abc.Mapping):
        return [arguments[1] if len(arguments) == 2 else Any]
    is_container = _is_subclass(cls, collections.abc.Iterable) and not _is_subclass(cls, (str, bytes, enum.Enum))
    return [(*arguments, Any)[0]] if is_container else []


def _is_plain(member: Any) -> bool:
    cls, arguments = class_of(member), [it for it in typing.get_args(member) if it is not ...]
    if _is_subclass(cls, enum.Enum):
        return all(type(it.value) in SCALARS for it in cls)
    if cls in _PLAIN_CONTAINERS:
        return bool(arguments) and Expectation(arguments).is_plain
    return cls in SCALARS or cls in (typing.Literal, msgspec.Raw, msgspec.UnsetType)


def _is_fixed_tuple(member: Any) -> bool:
    arguments = typing.get_args(member)
    return class_of(member) is tuple and bool(arguments) and arguments[-1] is not ...


def _is_subclass(cls: Any, base: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, base)


def _is_serialize_as_any(metadata: Any) -> bool:
    return type(metadata).__name__ == "SerializeAsAny"


ANYTHING: Final = Expectation([Any])
