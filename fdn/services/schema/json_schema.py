"""Python types as JSON Schema. Unlike msgspec's own schemas, these mark every type that MessagePack sends natively.

`contentEncoding` marks bytes, and the format `date-time` a timestamp. `x-keys` marks a map whose keys are integers, and
`x-array` a numpy array.
"""

import inspect
import math
import re
import sys
from typing import Any, Final, TypeAlias

import msgspec
import msgspec.inspect as kinds

from fdn.messages.models import decodable, is_model

__all__ = ("REF", "Schema", "TypeDescriber", "references", "renamed", "summary_of")

Schema: TypeAlias = dict[str, Any]
REF: Final = "#/$defs/"
_BYTES: Final = {"type": "string", "contentEncoding": "base64"}
_PLAIN: Final[dict[type, Schema]] = {
    kinds.NoneType: {"type": "null"},
    kinds.BoolType: {"type": "boolean"},
    kinds.IntType: {"type": "integer"},
    kinds.FloatType: {"type": "number"},
    kinds.StrType: {"type": "string"},
    kinds.BytesType: _BYTES,
    kinds.ByteArrayType: _BYTES,
    kinds.MemoryViewType: _BYTES,
    kinds.DateType: {"type": "string", "format": "date"},
    kinds.TimeType: {"type": "string", "format": "time"},
    kinds.TimeDeltaType: {"type": "string", "format": "duration"},
    kinds.UUIDType: {"type": "string", "format": "uuid"},
    kinds.DecimalType: {"type": "string", "format": "decimal"},
}
_BOUNDS: Final = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
    "pattern": "pattern",
}
_JSON_TYPES: Final = {str: "string", int: "integer", bool: "boolean", type(None): "null"}
_Record: TypeAlias = kinds.StructType | kinds.DataclassType | kinds.TypedDictType | kinds.NamedTupleType


def summary_of(target: Any) -> Schema:
    """Return the first paragraph of an object's own docstring, as a schema's `description`."""
    text = inspect.cleandoc(target.__doc__ or "") if isinstance(getattr(target, "__doc__", None), str) else ""
    is_generated = text.startswith(f"{getattr(target, '__name__', '')}(")  # by `dataclass` or `NamedTuple`
    return {} if is_generated or not text else {"description": " ".join(text.partition("\n\n")[0].split())}


def references(value: Any) -> set[str]:
    """Return the names of the definitions that a part of a document refers to."""
    if isinstance(value, dict) and isinstance(reference := value.get("$ref"), str):
        return {reference.removeprefix(REF)}
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return {name for each in inner for name in references(each)}


def renamed(value: Any, names: dict[str, str], prefix: str = REF) -> Any:
    """Return a copy whose references begin with `prefix`, and use the new `names`."""
    if isinstance(value, list):
        return [renamed(it, names, prefix) for it in value]
    if not isinstance(value, dict):
        return value
    copy = {key: renamed(it, names, prefix) for key, it in value.items()}
    if isinstance(reference := value.get("$ref"), str):
        copy["$ref"] = prefix + names.get(name := reference.removeprefix(REF), name)
    return copy


class TypeDescriber:
    """Describes types, and collects the classes that they name.

    Attributes:
        definitions: The `$defs` of the schemas so far.
    """

    def __init__(self) -> None:
        self.definitions: dict[str, Schema] = {}
        self._names: dict[Any, str] = {}

    def describe(self, annotation: Any) -> Schema:
        """Return the schema of an annotation. A type that no message can hold gets the empty schema."""
        try:
            return self._schema(kinds.type_info(decodable(annotation)))
        except (TypeError, NameError):
            return {}

    def _schema(self, kind: kinds.Type) -> Schema:
        if (plain := _PLAIN.get(type(kind))) is not None:
            return plain | {
                key: bound for name, key in _BOUNDS.items() if (bound := getattr(kind, name, None)) is not None
            }
        match kind:
            case kinds.Metadata():
                return self._schema(kind.type) | (kind.extra_json_schema or {})
            case kinds.DateTimeType():
                return {"type": "string", "format": "date-time-local" if kind.tz is False else "date-time"}
            case kinds.UnionType():
                return {"anyOf": [self._schema(it) for it in kind.types]}
            case kinds.LiteralType():
                return _choice(list(kind.values))
            case kinds.CollectionType():
                return {"type": "array", "items": self._schema(kind.item_type)}
            case kinds.TupleType():
                return _tuple([self._schema(it) for it in kind.item_types], len(kind.item_types))
            case kinds.DictType():
                keys = {"x-keys": "integer"} if isinstance(kind.key_type, kinds.IntType) else {}
                return {"type": "object", "additionalProperties": self._schema(kind.value_type), **keys}
            case (
                kinds.EnumType()
                | kinds.StructType()
                | kinds.DataclassType()
                | kinds.TypedDictType()
                | kinds.NamedTupleType()
            ):
                return self._named(kind)
            case kinds.CustomType() if is_model(kind.cls):
                return self._model(getattr(kind.cls, "original", kind.cls))
            case kinds.CustomType() if _is_array(kind.cls):
                return {"type": "array", "items": {}, "x-array": True}
        return {}

    def _named(self, kind: kinds.EnumType | _Record) -> Schema:
        cls = kind.cls
        if cls not in self._names:
            name = self._names[cls] = self._free_name(cls.__name__)
            self.definitions[name] = {}  # the class may refer to itself
            body = _choice([it.value for it in kind.cls]) if isinstance(kind, kinds.EnumType) else self._record(kind)
            self.definitions[name] = {"title": name, **summary_of(getattr(cls, "__origin__", cls)), **body}
        return {"$ref": REF + self._names[cls]}

    def _free_name(self, wanted: str) -> str:
        name = wanted = re.sub(r"\W", "_", wanted, flags=re.ASCII)
        number = 1
        while name in self.definitions:
            name = f"{wanted}{(number := number + 1)}"
        return name

    def _record(self, kind: _Record) -> Schema:
        fields = {it.encode_name: self._schema(it.type) | _default(it.default) for it in kind.fields}
        required = [it.encode_name for it in kind.fields if it.required]
        if isinstance(kind, kinds.StructType) and kind.tag_field is not None:
            fields = {kind.tag_field: {"type": _JSON_TYPES[type(kind.tag)], "const": kind.tag}, **fields}
            required.insert(0, kind.tag_field)
        if isinstance(kind, kinds.NamedTupleType) or getattr(kind, "array_like", False):
            return _tuple(list(fields.values()), len(required))
        return {"type": "object", "properties": fields, "required": required}

    def _model(self, annotation: Any) -> Schema:
        """Take pydantic's own schema of a model."""
        pydantic = sys.modules["pydantic"]
        try:
            holder = pydantic.TypeAdapter(list[annotation]).json_schema(ref_template=REF + "{model}")
        except pydantic.PydanticUserError:
            return {}
        own: dict[str, Schema] = _marked(holder.get("$defs", {}))
        names = {}
        for name, body in own.items():
            key = name, msgspec.json.encode(body)
            if is_new := key not in self._names:
                self._names[key] = self._free_name(name)
            names[name] = self._names[key]
            if is_new:
                self.definitions[names[name]] = {}
        for name, body in own.items():
            self.definitions[names[name]] = renamed(body, names) | {"title": names[name]}
        schema: Schema = renamed(_marked(holder["items"]), names)
        return schema


def _is_array(cls: Any) -> bool:
    return getattr(cls, "__origin__", cls) is getattr(sys.modules.get("numpy"), "ndarray", None)


def _choice(values: list[Any]) -> Schema:
    types = {_JSON_TYPES.get(type(it)) for it in values}
    return {"enum": values, **({"type": types.pop()} if len(types) == 1 and None not in types else {})}


def _tuple(items: list[Schema], required: int) -> Schema:
    return {"type": "array", "prefixItems": items, "minItems": required, "maxItems": len(items)}


def _default(value: Any) -> Schema:
    """Return the `default` of a field, if it is a plain scalar."""
    is_plain = type(value) in _JSON_TYPES or (type(value) is float and math.isfinite(value))
    return {"default": value} if is_plain else {}


def _marked(value: Any) -> Any:
    """Return a pydantic schema with this module's marks, and with `anyOf` for each union."""
    if isinstance(value, list):
        return [_marked(it) for it in value]
    if not isinstance(value, dict):
        return value
    if value.get("type") == "string" and value.get("format") == "binary":
        return dict(_BYTES)
    is_union = isinstance(value.get("oneOf"), list)
    return {"anyOf": _marked(value["oneOf"])} if is_union else {key: _marked(it) for key, it in value.items()}
