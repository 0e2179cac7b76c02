"""Reduces a value to what the gateway may show: the declared fields, with each secret masked. Pure.

A secret is recognised by its mark, which needs no signature, and by the signature, which covers a sender without marks.
"""

from collections.abc import Mapping
from typing import Any

from fdn.errors import Error
from fdn.messages.json_forms.conversion import SchemaWalker, subschemas
from fdn.messages.json_forms.json_schema import Schema
from fdn.values.secret_marks import MASK, with_secret_marks

__all__ = ("ResultFilter", "SecretMarker")

_BASE64 = ("base64", "base64url")
_CONTAINERS = frozenset((dict, list))


class ResultFilter(SchemaWalker):
    """Filters values by the schemas of one signature document.

    Args:
        keeps_undeclared: Whether only the secrets are hidden.
    """

    _rejects_unknown_fields = False  # a subclass's field must not hide the member of a union that it extends

    def __init__(self, definitions: Mapping[str, Schema], *, keeps_undeclared: bool = False) -> None:
        super().__init__(definitions)
        self._keeps_undeclared = keeps_undeclared
        self._is_relevant: dict[int, bool] = {}  # by the `id` of a schema, which the document keeps alive

    def shown(self, value: Any, schema: Any) -> Any:
        """Return the part of a decoded value that `schema` lets the gateway show.

        Raises:
            Error: The value has another shape than the schema, which therefore does not say what may be shown.
        """
        try:
            return self.convert(value, schema, "$")
        finally:
            self._scores.clear()  # they are cached by the `id` of a value

    def convert(self, value: Any, schema: Any, path: str) -> Any:
        if not (schema and isinstance(schema, dict)) or value is None:
            return value
        if id(schema) not in self._is_relevant:
            self._is_relevant[id(schema)] = any(map(_may_change, subschemas(schema, self._definitions)))
        if self._is_relevant[id(schema)]:
            if self._is_secret(value, schema):
                return self._hidden(value)
        elif not _holds_map(value):
            return value
        if type(value) in _CONTAINERS and not self._keeps_undeclared and not self._members(value, schema):
            if schema.get("type") == "null":
                return None
            # The path is left out, because it may hold the keys of a map.
            message = f"the result has a {type(value).__name__} where its annotation declares another type"
            raise Error(message, hint="correct the return annotation, or read the result with a client")
        if type(value) is dict and not self._is_relevant[id(schema)] and not any(map(_holds_map, value.values())):
            return value
        return super().convert(value, schema, path)

    def _hidden(self, secret: Any) -> Any:
        return MASK

    def _is_secret(self, value: Any, schema: Any) -> bool:
        # `writeOnly` may stand beside a reference or a union, which `_members` resolves.
        nested = (it for it in schema.get("anyOf", ()) if "$ref" in it or "anyOf" in it)
        return any(it.get("writeOnly") is True for it in (schema, *nested, *self._members(value, schema)))

    def _map(self, value: dict[Any, Any], schema: Schema, path: str) -> dict[Any, Any]:
        is_open = "properties" not in schema or schema.get("additionalProperties", False) is not False
        if not (is_open or self._keeps_undeclared):
            declared = schema["properties"].keys() | schema.get("x-aliases", ())
            value = {name: it for name, it in value.items() if name in declared}
        return super()._map(value, schema, path)

    def _list(self, value: list[Any], schema: Schema, path: str) -> list[Any]:
        if "prefixItems" in schema and "items" not in schema and not self._keeps_undeclared:
            value = value[: len(schema["prefixItems"])]
        return super()._list(value, schema, path)

    def _scalar(self, value: Any, schema: Schema) -> Any:
        # A model has encoded these bytes already, and `write_json` would encode them a second time.
        return value.decode() if type(value) is bytes and schema.get("format") in _BASE64 else value


class SecretMarker(ResultFilter):
    """Marks the secrets of a value from JSON before it is stored, as the encoder marks those of a model."""

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        super().__init__(definitions, keeps_undeclared=True)

    def _hidden(self, secret: Any) -> Any:
        return with_secret_marks(secret)

    def _scalar(self, value: Any, schema: Schema) -> Any:
        return value


def _holds_map(value: Any) -> bool:
    if type(value) is not list:
        return type(value) is dict
    return not _CONTAINERS.isdisjoint(map(type, value)) and any(map(_holds_map, value))


def _may_change(schema: Mapping[str, Any]) -> bool:
    return any(it in schema for it in ("properties", "prefixItems", "writeOnly")) or schema.get("format") in _BASE64
