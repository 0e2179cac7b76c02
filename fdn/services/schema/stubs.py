"""Writes the document of signatures as a Python module, for a program that cannot import the workers' code."""

import keyword
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.services.schema.json_schema import REF, Schema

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
_RESERVED: Final = frozenset(
    (
        *("annotations", "collections", "datetime", "decimal", "typing", "uuid", "msgspec", "numpy", "fdn"),
        *("bool", "bytes", "dict", "float", "int", "list", "str", "tuple"),
    )
)


def to_python(document: Schema) -> str:
    """Return a module with Structs, a function for each task, and a class for each service and actor."""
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
    name = re.sub(r"\W|^(?=\d)|^$", "_", name)
    return f"{name}_" if keyword.iskeyword(name) or name in _RESERVED else name


class _StubWriter:
    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self.uses_numpy = False
        self._definitions = definitions
        self._taken = set(map(_identifier, definitions))

    def free_name(self, wanted: str) -> str:
        name = _identifier(wanted)
        while name in self._taken:
            name += "_"
        self._taken.add(name)
        return name

    def record(self, name: str, schema: Schema) -> list[str]:
        fields, required = dict(schema["properties"]), schema.get("required", ())
        options = "kw_only=True, omit_defaults=True"
        if tag := next((key for key, it in fields.items() if isinstance(it.get("const"), str | int)), None):
            options += f", tag_field={tag!r}, tag={fields.pop(tag)['const']!r}"
        lines = [f"class {_identifier(name)}(msgspec.Struct, {options}):", f"    {schema.get('description', name)!r}"]
        for key, it in fields.items():
            kind, attribute = self._type(it), _identifier(key)
            arguments = [f"name={key!r}"] * (attribute != key)
            if key not in required:
                arguments.append(f"default={it['default']!r}" if "default" in it else "default=msgspec.UNSET")
                kind += " | msgspec.UnsetType" * ("default" not in it)
            lines.append(f"    {attribute}: {kind}" + f" = msgspec.field({', '.join(arguments)})" * bool(arguments))
        return lines

    def methods(self, signatures: Mapping[str, Schema]) -> Iterator[str]:
        for name, signature in signatures.items():
            yield ""
            yield from (f"    {line}" for line in self.function(name, signature, "self"))

    def function(self, name: str, signature: Schema, *first: str) -> list[str]:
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
            given = {"properties": dict.fromkeys(names, given), "required": names * (not signature.get("is_optional"))}
        written: list[str] = []
        for name, it in given["properties"].items():
            is_required = name in given["required"]
            if is_required and "*" not in written and any(each.endswith("...") for each in written):
                written.append("*")
            written.append(f"{name}: {self._type(it)}{'' if is_required else ' = ...'}")
        return written

    def _type(self, schema: Any, within: tuple[str, ...] = ()) -> str:
        """`within` has the definitions that are being written in place, so that a circle ends."""
        match schema:
            case {"$ref": reference}:
                name = reference.removeprefix(REF)
                if "properties" in self._definitions[name]:
                    return _identifier(name)
                return "typing.Any" if name in within else self._type(self._definitions[name], (*within, name))
            case {"const": value}:
                return f"typing.Literal[{value!r}]"
            case {"enum": [_, *_] as values}:
                return f"typing.Literal[{', '.join(map(repr, values))}]"
            case {"anyOf": choices}:
                return " | ".join(dict.fromkeys(self._type(it, within) for it in choices))
            case {"contentEncoding": "base64"}:
                return "bytes"
            case {"format": str(name)} if name in _FORMATS:
                return _FORMATS[name]
            case {"x-array": True}:
                self.uses_numpy = True
                return "numpy.ndarray"
            case {"prefixItems": items}:
                return f"tuple[{', '.join(self._type(it, within) for it in items) or '()'}]"
            case {"type": "array"}:
                return f"list[{self._type(schema.get('items'), within)}]"
            case {"type": "object"}:
                key = "int" if "x-keys" in schema else "str"
                return f"dict[{key}, {self._type(schema.get('additionalProperties'), within)}]"
            case {"type": str(name)}:
                return _SCALARS.get(name, "typing.Any")
        return "typing.Any"
