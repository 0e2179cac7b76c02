"""Pydantic's own schemas, corrected to what fdn sends. Only a program with pydantic imports this module."""

import enum
import logging
from typing import Annotated, Any, Literal

import pydantic
from pydantic.json_schema import GenerateJsonSchema

from fdn.messages.json_forms import scalar_schemas
from fdn.messages.json_forms.scalar_schemas import REF, Schema
from fdn.messages.pydantic_models import adapter_of, reads_own_aliases
from fdn.messages.stand_ins import with_meta_as_fields
from fdn.messages.type_descriptions import Constrained

__all__ = ("constraints_of", "schema_of")

_log = logging.getLogger(__name__)
_CONSTRAINTS = (
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "pattern", "description"),
    *("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"),
)
_PYTHON_TYPES = {"integer": int, "number": float, "string": str, "array": list, "object": dict}
# Only this function tells a `Secret[T]` from a `T` in a core schema.
_SECRET_SERIALIZER = pydantic.TypeAdapter(pydantic.Secret[int]).core_schema["serialization"]["function"]


def schema_of(annotation: Any, *, is_result: bool) -> tuple[Schema, dict[str, Schema]]:
    """Return the schema of a type that pydantic validates, and its definitions. Both are empty if pydantic has none."""
    mode: Literal["validation", "serialization"] = "serialization" if is_result else "validation"
    try:
        annotation = with_meta_as_fields(annotation)
        adapter = adapter_of(list[annotation])  # so that a model gets a definition
        list_schema = adapter.json_schema(
            by_alias=not is_result or reads_own_aliases(adapter.core_schema),
            ref_template=REF + "{model}",
            schema_generator=_Generator,
            mode=mode,
        )
    except TypeError, pydantic.PydanticUserError:
        return {}, {}
    except Exception as error:  # a model's own hook may raise; the other signatures must survive
        _log.warning("pydantic cannot describe %r, so its schema allows any value: %r", annotation, error)
        return {}, {}
    return list_schema["items"], list_schema.get("$defs", {})


def constraints_of(kind: Constrained, schema: Schema) -> Schema:
    """Return `schema` with the keywords for the constraints of `kind`, as far as JSON Schema has them."""
    if "anyOf" in schema:
        return schema | {"anyOf": [constraints_of(kind, it) for it in schema["anyOf"]]}
    is_decimal = "x-decimal" in schema
    python_type = float if is_decimal else _PYTHON_TYPES.get(schema.get("type", ""))
    if python_type is None or "contentEncoding" in schema or ("format" in schema and not is_decimal):
        return schema
    annotation: Any = Annotated[(python_type, *kind.constraints, None)]
    try:
        own = adapter_of(annotation).json_schema()
    except TypeError, RuntimeError:
        return schema
    return schema | {key: own[key] for key in _CONSTRAINTS if key in own}


class _Generator(GenerateJsonSchema):
    """Pydantic's schema generator, adjusted to fdn's encoding.

    fdn dumps a model in pydantic's Python mode and for a round trip. It then writes scalars as
    `fdn.messages.json_forms.scalar_schemas` describes.
    """

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def generate_inner(self, schema: Any) -> Schema:
        found = super().generate_inner(schema)
        if schema.get("serialization", {}).get("function") is _SECRET_SERIALIZER:
            return found | {"writeOnly": True}  # as pydantic describes a `SecretStr`
        if "contentEncoding" in found and "format" in found:  # `Base64Bytes`: the model decodes the text itself
            kept = {key: it for key, it in found.items() if key not in ("contentEncoding", "pattern")}
            return kept | {"x-encoded": True}
        return found

    def default_schema(self, schema: Any) -> Schema:
        found = super().default_schema(schema)
        if "'$ref':" in repr(found.get("default")):  # pydantic would follow that key as a reference
            del found["default"]
        return found

    def int_schema(self, schema: Any) -> Schema:
        return scalar_schemas.INTEGER | super().int_schema(schema)

    def bytes_schema(self, schema: Any) -> Schema:
        return scalar_schemas.bytes_of(schema.get("min_length"), schema.get("max_length"))

    def timedelta_schema(self, schema: Any) -> Schema:
        return dict(scalar_schemas.DURATION)

    def decimal_schema(self, schema: Any) -> Schema:
        bounds = {key: float(schema[key]) for key in ("ge", "gt", "le", "lt", "multiple_of") if key in schema}
        number = self.float_schema({"type": "float", **bounds})  # type: ignore[typeddict-item]
        text = {"type": "string", "pattern": f"^{scalar_schemas.DECIMAL_PATTERN}$"}
        return {"anyOf": [number | {"x-decimal": True}, text]}

    def enum_schema(self, schema: Any) -> Schema:
        own = super().enum_schema(schema)
        if not issubclass(schema["cls"], enum.Flag):
            return own
        return {key: it for key, it in own.items() if key != "enum"} | scalar_schemas.enum_of(schema["cls"])

    def set_schema(self, schema: Any) -> Schema:
        return self.list_schema(schema)  # a repeated item is accepted

    frozenset_schema = set_schema

    def dict_schema(self, schema: Any) -> Schema:
        values = self.generate_inner(schema["values_schema"]) if "values_schema" in schema else {}
        key = self.generate_inner(schema["keys_schema"]) if "keys_schema" in schema else {}
        found = {"type": "object", "additionalProperties": values or True}
        self.update_with_validations(found, schema, self.ValidationsMapping.object)
        return found | scalar_schemas.keys_of(key, lambda it: self.get_schema_from_definitions(it["$ref"]) or {})

    def tagged_union_schema(self, schema: Any) -> Schema:
        return {"anyOf": super().tagged_union_schema(schema)["oneOf"]}

    def model_fields_schema(self, schema: Any) -> Schema:
        return super().model_fields_schema(schema | {"computed_fields": []})

    def dataclass_args_schema(self, schema: Any) -> Schema:
        return super().dataclass_args_schema(schema | {"computed_fields": []})

    def json_schema(self, schema: Any) -> Schema:
        return {"type": "string", "contentMediaType": "application/json"}

    def ser_schema(self, schema: Any) -> Schema | None:
        return None if schema.get("when_used", "").startswith("json") else super().ser_schema(schema)
