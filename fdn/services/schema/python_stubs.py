"""Writes the document of signatures as a Python module, for a program that cannot import the workers' code."""

import keyword
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.messages.json_forms.json_schema import REF, Schema, references
from fdn.values.wildcards import overlap

__all__ = ("to_python",)

_HEAD: Final = '''"""Written by `fdn schema --format python`. Pass these stubs to `submit`, `proxy` and `actor`."""

from __future__ import annotations

import collections.abc
import datetime
import decimal
import typing
import uuid

import msgspec
{numpy}
import fdn

_stubs = fdn.App("stubs")  # it only marks the functions; no node may run it'''
_ANY: Final = "typing.Any"
_SCALARS: Final = {"null": "None", "boolean": "bool", "integer": "int", "number": "float", "string": "str"}
_FORMATS: Final = {
    "date-time": "datetime.datetime",
    "date-time-local": "datetime.datetime",
    "date": "datetime.date",
    "time": "datetime.time",
    "duration": "datetime.timedelta",
    "uuid": "uuid.UUID",
    "decimal": "decimal.Decimal",
}
# the names that the generated module uses itself, and that no stub may hide
_RESERVED: Final = frozenset(
    (
        *("annotations", "collections", "datetime", "decimal", "typing", "uuid", "msgspec", "numpy", "fdn"),
        *("bool", "bytes", "dict", "float", "int", "list", "str", "tuple"),
    )
)


def to_python(document: Schema) -> str:
    """Return a module with Structs, a function for each task, a class for each service and actor, and the events."""
    writer = _StubWriter(document["$defs"])
    blocks = [writer.record(name, body) for name, body in document["$defs"].items() if "properties" in body]
    for name, signature in document["tasks"].items():
        blocks.append([f"@_stubs.task(name={name!r})", *writer.function(writer.free_name(name), signature)])
    streams = {name: it | {"is_stream": True} for name, it in document["streams"].items()}
    for name, methods in _by_class(document["services"] | streams).items():
        head = [f"class {writer.free_name(_class_name(name))}(typing.Protocol):", f"    {f'The service {name}.'!r}"]
        blocks.append([*head, *writer.methods(methods)])
    for name, methods in _by_class(document["actors"]).items():
        head = [f"@_stubs.actor({name!r})", f"class {writer.free_name(_class_name(name))}:"]
        blocks.append([*head, *writer.methods(methods)])
    if publications := document.get("publications"):
        blocks.append([*writer.events(publications)])
    head_text = _HEAD.format(numpy="import numpy\n" * writer.uses_numpy)
    return "\n\n\n".join([head_text, *map("\n".join, blocks)]) + "\n"


def _by_class(signatures: Mapping[str, Schema]) -> dict[str, dict[str, Schema]]:
    """Group `CLASS.METHOD` by class. A service that is one function has the method `__call__`."""
    classes: dict[str, dict[str, Schema]] = {}
    for target, signature in signatures.items():
        name, _, method = target.rpartition(".")
        if not (name and method.isidentifier()) or keyword.iskeyword(method):
            name, method = target, "__call__"
        classes.setdefault(name, {})[method] = signature
    return classes


def _class_name(name: str) -> str:
    return "".join(word[:1].upper() + word[1:] for word in re.split(r"[\W_]+", name))


def _identifier(name: str) -> str:
    # An underscore replaces each invalid character, precedes a leading digit, and stands for an empty name.
    name = re.sub(r"\W|^(?=\d)|^$", "_", name)
    return f"{name}_" if keyword.iskeyword(name) or name in _RESERVED else name


def _free_name(wanted: str, taken: set[str]) -> str:
    name = _identifier(wanted)
    while name in taken:
        name += "_"
    taken.add(name)
    return name


def _tag_of(schema: Schema) -> str | None:
    """Return the first field of a record that has a constant value."""
    return next((key for key, it in schema.get("properties", {}).items() if type(it.get("const")) in (str, int)), None)


class _StubWriter:
    """Writes the source lines of Structs and functions from schemas, and keeps their names unique."""

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self.uses_numpy = False
        self._definitions = definitions
        self._taken = set(map(_identifier, definitions))

    def free_name(self, wanted: str) -> str:
        return _free_name(wanted, self._taken)

    def record(self, name: str, schema: Schema) -> list[str]:
        fields, required = dict(schema["properties"]), schema.get("required", ())
        options = "kw_only=True, omit_defaults=True"
        if (tag := _tag_of(schema)) is not None:
            options += f", tag_field={tag!r}, tag={fields.pop(tag)['const']!r}"
        lines = [f"class {_identifier(name)}(msgspec.Struct, {options}):", f"    {schema.get('description', name)!r}"]
        taken = {"_stubs", *map(_identifier, references(fields))}  # an attribute would hide the class of its name
        for key, it in fields.items():
            # Python would mangle an attribute with two leading underscores.
            kind, attribute = self._type(it), _free_name(re.sub("^_{2,}", "_", key), taken)
            arguments = [f"name={key!r}"] * (attribute != key)
            if key not in required and self._has_plain_default(it):
                arguments.append(f"default={it['default']!r}")
            elif key not in required:  # the receiver knows the default
                arguments.append("default=msgspec.UNSET")
                kind = kind if kind == _ANY else f"{kind} | msgspec.UnsetType"
            lines.append(f"    {attribute}: {kind}" + f" = msgspec.field({', '.join(arguments)})" * bool(arguments))
        return lines

    def _has_plain_default(self, schema: Schema) -> bool:
        """Return whether the JSON of a field's default is also its value in the stub, and safe to share."""
        # `...` stands for no default, because None is a valid one.
        default = schema.get("default", ...)
        if isinstance(default, list | dict):
            return not default and any(
                self._type(it).startswith(type(default).__name__) for it in self._members(schema)
            )
        if not isinstance(default, str):
            return default is not ...
        kinds = [self._type(it) for it in self._members(schema)]
        return any(it.startswith(("str", _ANY)) or (it.startswith("typing.") and repr(default) in it) for it in kinds)

    def _members(self, schema: Any, within: tuple[str, ...] = ()) -> list[Any]:
        """Return the members of a union, also those of the unions that it refers to."""
        match schema:
            case {"anyOf": choices}:
                return [it for each in choices for it in self._members(each, within)]
            case {"$ref": reference} if reference not in within and "anyOf" in self._body(schema):
                return self._members(self._body(schema), (*within, reference))
        return [schema]

    def _body(self, schema: Schema) -> Schema:
        return self._definitions[schema["$ref"].removeprefix(REF)] if "$ref" in schema else schema

    def _is_decodable(self, union: Schema, within: tuple[str, ...]) -> bool:
        """Return whether msgspec can tell a union's members apart: by their JSON types, and records by one tag."""
        members = self._members(union, tuple(REF + it for it in within))
        tags = [
            (tag, it["properties"][tag]["const"]) for it in map(self._body, members) if (tag := _tag_of(it)) is not None
        ]
        # Pairs of a JSON type and what identifies the member. Members with one JSON type must agree in the second item.
        forms: set[tuple[str, Any]] = set()
        for member in members:
            it = self._body(member)
            kind = "string" if it.get("format") == "decimal" else str(it.get("type"))
            if "properties" in it:
                forms.add((kind, _tag_of(it) or id(it)))
            else:
                forms.add((kind, "literal" if it.keys() & {"enum", "const"} else self._type(member, within)))
        # The dict is shorter if one JSON type has two different forms.
        return len(dict(forms)) == len(forms) and len(set(tags)) == len(tags)

    def events(self, publications: Mapping[str, Schema]) -> Iterator[str]:
        """Yield an app that declares the events."""
        app = self.free_name("events")
        yield f'{app} = fdn.App("events")  # a node or client with this app refuses a wrong payload'
        written: dict[str, str] = {}
        for pattern, signature in publications.items():
            kind = self._type(signature["input"])
            # Separate apps may contradict each other, which one app must not.
            if all(it == kind or not overlap(other, pattern) for other, it in written.items()):
                written[pattern] = kind
                yield f"{app}.publishes({pattern!r}, {kind})"

    def methods(self, signatures: Mapping[str, Schema]) -> Iterator[str]:
        for name, signature in signatures.items():
            yield ""
            yield from (f"    {line}" for line in self.function(name, signature, "self"))

    def function(self, name: str, signature: Schema, *first: str) -> list[str]:
        if stream := signature.get("request_stream"):
            first = (*first, f"{stream['parameter']}: collections.abc.AsyncIterator[{self._type(stream['items'])}]")
        parameters, result = ", ".join([*first, *self._parameters(signature)]), self._type(signature["result"])
        if signature.get("is_stream"):
            head = f"def {name}({parameters}) -> collections.abc.AsyncIterator[{result}]:"
        else:
            head = f"async def {name}({parameters}) -> {result}:"
        text = [f"    {signature['description']!r}"] if "description" in signature else []
        return [head, *text, "    raise NotImplementedError"]

    def _parameters(self, signature: Schema) -> list[str]:
        names, given = signature.get("parameters"), signature["input"]
        if names is None:
            return ["*args: typing.Any", "**kwargs: typing.Any"]
        if given.get("additionalProperties") is not False or list(given.get("properties", ())) != names:
            # The input is the value of the only parameter, if there is one. That is required unless `is_optional` is
            # set.
            given = {"properties": dict.fromkeys(names, given), "required": names * (not signature.get("is_optional"))}
        written: list[str] = []
        for name, it in given["properties"].items():
            is_required = name in given["required"]
            # A required parameter can follow an optional one only as keyword-only.
            if is_required and "*" not in written and any(each.endswith("...") for each in written):
                written.append("*")
            written.append(f"{name}: {self._type(it)}{'' if is_required else ' = ...'}")
        return written

    def _type(self, schema: Any, within: tuple[str, ...] = ()) -> str:
        """Return the Python annotation for a schema.

        `within` holds the definitions being inlined, which ends a cycle.
        """
        match schema:
            case {"$ref": reference}:
                name = reference.removeprefix(REF)
                if "properties" in self._definitions[name]:
                    return _identifier(name)
                return _ANY if name in within else self._type(self._definitions[name], (*within, name))
            case {"const": value}:
                return f"typing.Literal[{value!r}]"
            case {"enum": [_, *_] as values}:
                return f"typing.Literal[{', '.join(map(repr, values))}]"
            case {"anyOf": _} if not self._is_decodable(schema, within):
                return _ANY
            case {"anyOf": choices}:
                return " | ".join(dict.fromkeys(self._type(it, within) for it in choices))
            case {"x-encoded": True}:
                return _ANY
            case {"contentEncoding": "base64"}:
                return "bytes"
            case {"format": str(name)} if name in _FORMATS:
                return _FORMATS[name]
            case {"x-array": True}:
                self.uses_numpy = True
                return "numpy.ndarray"
            case {"type": "array", "maxItems": 0}:
                return "tuple[()]"
            case {"prefixItems": items}:
                return f"tuple[{', '.join(self._type(it, within) for it in items) or '()'}]"
            case {"type": "array"}:
                return f"list[{self._type(schema.get('items'), within)}]"
            case {"type": "object"}:
                # `x-key` is the whole schema of a map's keys, and `x-keys` only their JSON type.
                key = self._type(schema.get("x-key", {"type": schema.get("x-keys", "string")}), within)
                return f"dict[{key}, {self._type(schema.get('additionalProperties'), within)}]"
            case {"type": str(name)}:
                return _SCALARS.get(name, _ANY)
        return _ANY
