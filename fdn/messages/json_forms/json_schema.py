"""Converts Python annotations to JSON Schema, and follows and renames references to `$defs`.

`fdn.messages.json_forms.scalar_schemas` defines the schemas of scalars, and fdn's extra keywords.
"""

import dataclasses
import functools
import inspect
import json
import math
import re
import typing
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final

import msgspec.inspect as kinds

from fdn.messages.json_forms import scalar_schemas
from fdn.messages.json_forms.scalar_schemas import REF, Schema
from fdn.messages.pydantic_models import is_model, is_path, is_pydantic_class, is_pydantic_dataclass
from fdn.messages.type_descriptions import Constrained, RecordType, alias_paths, describe, is_union, types_in, unwrapped
from fdn.values import annotations
from fdn.values.arrays import is_array_type
from fdn.values.codecs import PROTOBUF, TENSOR, codec_of

__all__ = ("REF", "Schema", "TypeDescriber", "referenced_definitions", "references", "rename_references", "summary_of")

_PLAIN: Final[dict[type, Schema]] = {
    kinds.NoneType: {"type": "null"},
    kinds.BoolType: {"type": "boolean"},
    kinds.IntType: scalar_schemas.INTEGER,
    kinds.FloatType: {"type": "number"},
    kinds.StrType: {"type": "string"},
    kinds.DateType: {"type": "string", "format": "date"},
    kinds.TimeType: {"type": "string", "format": "time"},
    kinds.TimeDeltaType: scalar_schemas.DURATION,
    kinds.UUIDType: {"type": "string", "format": "uuid"},
    kinds.DecimalType: {
        "type": ["string", "number"],
        "format": "decimal",
        "pattern": f"^({scalar_schemas.DECIMAL_PATTERN}|-?NaN|-?Infinity)$",
        "x-decimal": True,
    },
}
_BOUNDS: Final = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
    "multiple_of": "multipleOf",
    "pattern": "pattern",
}


def summary_of(target: Any) -> Schema:
    """Return the first paragraph of an object's own docstring, as a schema's `description`."""
    while isinstance(target, functools.partial) and "__doc__" not in vars(target):
        target = target.func
    text = inspect.cleandoc(target.__doc__ or "") if isinstance(getattr(target, "__doc__", None), str) else ""
    is_generated = text.startswith(f"{getattr(target, '__name__', '')}(")  # by `dataclass` or `NamedTuple`
    return {} if is_generated or not text else {"description": " ".join(text.partition("\n\n")[0].split())}


def references(value: Any) -> set[str]:
    """Return the names of the definitions that a part of a document refers to."""
    if isinstance(value, dict) and (name := _reference(value)):
        return {name}
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return {name for each in inner for name in references(each)}


def rename_references(value: Any, names: dict[str, str], prefix: str = REF) -> Any:
    """Return a copy whose references begin with `prefix`, and use the new `names`."""
    if isinstance(value, list):
        return [rename_references(it, names, prefix) for it in value]
    if not isinstance(value, dict):
        return value
    copy = {key: rename_references(it, names, prefix) for key, it in value.items()}
    if name := _reference(value):
        copy["$ref"] = prefix + names.get(name, name)
    return copy


def referenced_definitions(part: Any, definitions: Mapping[str, Schema]) -> dict[str, Schema]:
    """Return the definitions that a part of a document refers to, also through other definitions."""
    found: dict[str, Schema] = {}
    wanted = references(part)
    while wanted:
        found |= {name: definitions[name] for name in sorted(wanted)}
        wanted = references([found[name] for name in wanted]) - found.keys()
    return found


def _reference(value: Schema) -> str:
    """Return the name of the definition that `value` refers to, or "". A field or default may be named `$ref` too."""
    reference = value.get("$ref")
    return reference.removeprefix(REF) if isinstance(reference, str) and reference.startswith(REF) else ""


def _fingerprint(name: str, definitions: Mapping[str, Schema], classes: Mapping[str, str]) -> str:
    """Return the JSON of a definition and of all definitions that it refers to, whatever numbers their names have."""
    reached = {name: definitions[name]} | referenced_definitions(definitions[name], definitions)
    places = {it: str(at) for at, it in enumerate(reached)}
    bodies = [rename_references(body, places) | {"title": classes.get(it, it)} for it, body in reached.items()]
    return json.dumps(bodies, default=repr)


class TypeDescriber:
    """Describes types, and collects the classes that they name. Equal definitions share a name.

    Attributes:
        definitions: The `$defs` of the schemas so far.
        classes: The class name of each definition, without the number that makes the definition's name unique.
    """

    def __init__(self) -> None:
        self.definitions: dict[str, Schema] = {}
        self.classes: dict[str, str] = {}
        self._names: dict[str, str] = {}  # by the `_fingerprint` of a definition
        self._dataclasses: dict[Any, str] = {}  # the definition's name for each annotation of `_dataclass`

    def describe(self, annotation: Any, *, is_result: bool = False) -> Schema:
        """Return the schema of an annotation. A type that no message can hold gets the empty schema."""
        writer = _SchemaWriter(is_result)
        try:
            if is_result and not _is_decodable(annotation) and (by_parts := self._by_parts(annotation)):
                return by_parts
            # This `describe` is the imported function, which returns msgspec's description of a type.
            return self.adopt(
                writer.schema(describe(annotation)), writer.describer.definitions, writer.describer.classes
            )
        except TypeError, NameError:
            return {}

    def _by_parts(self, annotation: Any) -> Schema:
        """Return the schema of a result's union, container or dataclass from those of its parts, or the empty one."""
        annotation, _ = unwrapped(annotation)
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if isinstance(cls := origin or annotation, type) and dataclasses.is_dataclass(cls):
            return self._dataclass(annotation, cls)
        if not (arguments and (is_union(annotation) or _is_container(origin))):
            return {}
        parts = [self.describe(it, is_result=True) for it in arguments if it is not ...]
        if is_union(annotation):
            return {"anyOf": parts}
        if issubclass(origin, Mapping):
            return {"type": "object", "additionalProperties": parts[1] if len(parts) > 1 else {}}
        if origin is tuple and ... not in arguments:
            return _tuple(parts, len(parts))
        return {"type": "array", "items": parts[0]}

    def _dataclass(self, annotation: Any, cls: Any) -> Schema:
        if annotation not in self._dataclasses:
            name = self._dataclasses[annotation] = self.reserve(cls.__name__)  # the class may refer to itself
            try:
                hints = annotations.hints_of(cls)
            except NameError:  # the names of the fields are declared even so
                hints = {}
            bound = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(annotation), strict=False))
            types = {it.name: annotations.resolved(hints.get(it.name, Any), bound) for it in dataclasses.fields(cls)}
            fields = {key: self.describe(it, is_result=True) for key, it in types.items()}
            required = [it.name for it in dataclasses.fields(cls) if it.default is it.default_factory]  # both missing
            self.definitions[name] = {"title": name, "type": "object", "properties": fields, "required": required}
        return {"$ref": REF + self._dataclasses[annotation]}

    def adopt(self, schema: Schema, definitions: Mapping[str, Schema], classes: Mapping[str, str]) -> Schema:
        """Add a schema's definitions to `definitions`, and return the schema with their new names."""
        names = {}
        for name in definitions:
            if (whole := _fingerprint(name, definitions, classes)) not in self._names:
                self._names[whole] = self.reserve(classes.get(name, name))
            names[name] = self._names[whole]
        for name, body in definitions.items():
            self.definitions[names[name]] = rename_references(body, names) | {"title": names[name]}
        return dict(rename_references(schema, names))

    def reserve(self, wanted: str) -> str:
        """Add an empty definition under a free name, and return that name."""
        name = wanted = re.sub(r"\W", "_", wanted, flags=re.ASCII)
        number = 1
        while name in self.definitions:
            name = f"{wanted}{(number := number + 1)}"
        self.definitions[name] = {}
        self.classes[name] = wanted
        return name


class _SchemaWriter:
    """Writes the schema of one type description. A pydantic model may have different forms as result and as input."""

    def __init__(self, is_result: bool) -> None:
        self.describer = TypeDescriber()
        self._is_result = is_result
        # the name of each class's definition
        self._names: dict[Any, str] = {}

    def schema(self, kind: kinds.Type) -> Schema:
        if (plain := _PLAIN.get(type(kind))) is not None:
            bounds = {key: bound for name, key in _BOUNDS.items() if (bound := getattr(kind, name, None)) is not None}
            return plain | bounds | _lengths(kind, "Length")
        match kind:
            case Constrained() if not self._is_result and any(map(_is_encoding, kind.metadata)):
                return self._by_pydantic(Annotated[(kind.annotation, *kind.metadata)])
            case Constrained():
                from fdn.messages.json_forms.pydantic_schemas import constraints_of

                return constraints_of(kind, self.schema(kind.type))
            case kinds.Metadata():
                return self.schema(kind.type) | (kind.extra_json_schema or {})
            case kinds.BytesType() | kinds.ByteArrayType() | kinds.MemoryViewType():
                return scalar_schemas.bytes_of(kind.min_length, kind.max_length)
            case kinds.DateTimeType():
                return {"type": "string", "format": "date-time-local" if kind.tz is False else "date-time"}
            case kinds.UnionType():
                return {"anyOf": [self.schema(it) for it in kind.types]}
            case kinds.LiteralType():
                return scalar_schemas.choice(kind.values)
            case kinds.CollectionType():
                return {"type": "array", "items": self.schema(kind.item_type), **_lengths(kind, "Items")}
            case kinds.TupleType():
                return _tuple([self.schema(it) for it in kind.item_types], len(kind.item_types))
            case kinds.DictType() | kinds.FrozenDictType():
                keys = scalar_schemas.keys_of(
                    self.schema(kind.key_type), lambda it: self.describer.definitions[_reference(it)]
                )
                values = self.schema(kind.value_type)
                return {"type": "object", "additionalProperties": values, **keys, **_lengths(kind, "Properties")}
            case kinds.CustomType() if codec := codec_of(getattr(kind.cls, "__origin__", kind.cls)):
                return _form_schema(codec.name) | {"x-codec": codec.name}
            case kinds.CustomType() if is_model(kind.cls) or is_pydantic_class(kind.cls):
                return self._by_pydantic(getattr(kind.cls, "original", kind.cls))
            case kinds.CustomType() if is_path(kind.cls):
                return {"type": "string"}
            case kinds.CustomType() if is_array_type(getattr(kind.cls, "__origin__", kind.cls)):
                return _array()
        return self._named(kind) if isinstance(kind, kinds.EnumType | RecordType) else {}

    def _by_pydantic(self, annotation: Any) -> Schema:
        from fdn.messages.json_forms.pydantic_schemas import schema_of

        return self.describer.adopt(*schema_of(annotation, is_result=self._is_result), {})

    def _named(self, kind: kinds.EnumType | RecordType) -> Schema:
        """Return a `$ref` to the definition of an Enum or a record class, which is added at its first use."""
        cls = kind.cls
        if cls not in self._names:
            name = self._names[cls] = self.describer.reserve(cls.__name__)  # the class may refer to itself
            body = scalar_schemas.enum_of(kind.cls) if isinstance(kind, kinds.EnumType) else self._record(kind)
            self.describer.definitions[name] = {"title": name, **summary_of(getattr(cls, "__origin__", cls)), **body}
        return {"$ref": REF + self._names[cls]}

    def _record(self, kind: RecordType) -> Schema:
        fields = {it.encode_name: self.schema(it.type) | _default(it.default) for it in kind.fields}
        required = [it.encode_name for it in kind.fields if it.required]
        is_closed = getattr(kind, "forbid_unknown_fields", isinstance(kind, kinds.NamedTupleType))
        if isinstance(kind, kinds.StructType) and kind.tag_field is not None:
            fields = {kind.tag_field: {"type": scalar_schemas.choice([kind.tag])["type"], "const": kind.tag}, **fields}
            required.insert(0, kind.tag_field)
        if isinstance(kind, kinds.NamedTupleType) or getattr(kind, "array_like", False):
            # The array must reach its last required field.
            length_min = max((at for at, name in enumerate(fields, 1) if name in required), default=0)
            return _tuple(list(fields.values()), length_min, is_closed=is_closed)
        closed = {"additionalProperties": False} if is_closed else {}
        schema: Schema = {"type": "object", "properties": fields, "required": required, **closed}
        # The other names under which a field is accepted. An alias that is a nested path is left out.
        aliases = {path[0]: name for name, path in alias_paths(kind) if len(path) == 1}
        return schema | {"x-aliases": aliases} if aliases else schema


def _is_encoding(metadata: Any) -> bool:
    """Return whether pydantic's metadata takes encoded text, as that of `Base64Bytes` and `Json` does."""
    return type(metadata).__name__ in ("EncodedBytes", "Json")


def _is_container(cls: Any) -> bool:
    """Return whether a class is a container of the standard library, whose type arguments describe its items."""
    is_standard = isinstance(cls, type) and cls.__module__ in ("builtins", "collections", "collections.abc")
    return is_standard and issubclass(cls, Iterable)


def _is_decodable(annotation: Any) -> bool:
    """Return whether msgspec describes a whole type. A result may be more: an `Iterable`, or a union of dataclasses."""
    try:
        classes = [it.cls for it in types_in(describe(annotation)) if isinstance(it, kinds.CustomType)]
    except TypeError, NameError:
        return False
    # pydantic would describe a dataclass by its aliases, but outside a model it is written with its own names.
    return not any(_is_container(it) or _names_pydantic_dataclass(getattr(it, "original", None)) for it in classes)


def _names_pydantic_dataclass(annotation: Any) -> bool:
    cls = typing.get_origin(annotation) or annotation
    return is_pydantic_dataclass(cls) or any(map(_names_pydantic_dataclass, typing.get_args(annotation)))


def _lengths(kind: kinds.Type, noun: str) -> Schema:
    """Return a type's length limits as keywords. `noun` is `Length`, `Items` or `Properties`, as in `minItems`."""
    limits = {f"{end}{noun}": getattr(kind, f"{end}_length", None) for end in ("min", "max")}
    return {key: it for key, it in limits.items() if it is not None}


def _array() -> Schema:
    return {"type": "array", "items": {}, "x-array": True}


def _form_schema(codec: str) -> Schema:
    """Return the schema of a codec's forms. Only those of the built-in codecs are known."""
    if codec.startswith(PROTOBUF):
        return scalar_schemas.bytes_of(None, None)
    return {"anyOf": [_array(), {"type": "object"}]} if codec == TENSOR else {}  # see `fdn.values.tensors`


def _tuple(items: list[Schema], required: int, *, is_closed: bool = True) -> Schema:
    """Return the schema of a tuple whose first `required` items must be present. A closed one allows no extra items."""
    positions = {"prefixItems": items} if items else {}
    return {"type": "array", **positions, "minItems": required, **({"maxItems": len(items)} if is_closed else {})}


def _default(value: Any) -> Schema:
    """Return the `default` of a field, if it is a plain scalar."""
    is_plain = type(value) in (str, int, bool, type(None)) or (type(value) is float and math.isfinite(value))
    return {"default": value} if is_plain else {}
