"""Writes the document of signatures as the `Api` of the TypeScript package."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.messages.json_forms.json_schema import REF, Schema
from fdn.values.wildcards import includes, overlap

__all__ = ("to_typescript",)

_HEAD: Final = "// Written by `fdn schema --format typescript`. Use it with connect<Api>().\n"
_SCALARS: Final = {"null": "null", "boolean": "boolean", "integer": "number", "number": "number", "string": "string"}
_ARRAY: Final = 'import("fdn-client").TypedArray | import("fdn-client").NdArray'
_RESERVED: Final = frozenset(("Api", "Array", "Date", "Map", "Record", "Uint8Array"))  # the output uses these itself


def to_typescript(document: Schema) -> str:
    """Return a module with one type for each class, and the interface `Api`."""
    actors: dict[str, dict[str, Schema]] = {}
    for target, signature in document["actors"].items():
        name, _, method = target.rpartition(".")
        actors.setdefault(name, {})[method] = signature
    events = [f"{{ subject: {_subject(pattern)}; payload: {_input(it)} }}" for pattern, it in _events(document).items()]
    lines = [_HEAD]
    for name, body in document["$defs"].items():
        lines += [*_comment(body, ""), f"export type {_name(name)} = {_type(body)};", ""]
    lines.append("export interface Api {")
    for section in ("services", "streams", "tasks"):
        lines += [f"  {section}: {{", *_signatures(document[section], "    "), "  };"]
    lines.append("  actors: {")
    for name, methods in actors.items():
        lines += [f"    {_key(name)}: {{", *_signatures(methods, "      "), "    };"]
    lines += ["  };", f"  events: {' | '.join(events) or 'never'};", "}", ""]
    return "\n".join(lines)


def _events(document: Schema) -> dict[str, Schema]:
    """Return the declared events, and the subscriptions that add to them without widening them to `unknown`."""
    declared: dict[str, Schema] = document["publications"]
    return declared | {
        pattern: signature
        for pattern, signature in document["events"].items()
        if not any(includes(it, pattern) or (overlap(it, pattern) and not signature["input"]) for it in declared)
    }


def _signatures(signatures: Mapping[str, Schema], indent: str) -> Iterator[str]:
    for name, it in signatures.items():
        yield from _comment(it, indent)
        result = "null | undefined | void" if it["result"] == {"type": "null"} else _type(it["result"])
        yield f"{indent}{_key(name)}: {{ input: {_input(it)}; result: {result} }};"


def _input(signature: Schema) -> str:
    return _type(signature["input"]) + (" | undefined" if signature.get("is_optional") else "")


def _comment(schema: Schema, indent: str) -> list[str]:
    text = " ".join(schema.get("description", "").split()).replace("*/", "* /")
    return [f"{indent}/** {text} */"] if text else []


def _subject(pattern: str) -> str:
    tokens = ("${string}" if it in ("*", ">") else re.sub(r"[`$\\]", r"\\\g<0>", it) for it in pattern.split("."))
    return f"`{'.'.join(tokens)}`"


def _name(name: str) -> str:
    return f"{name}_" if name in _RESERVED or name.islower() else name  # TypeScript's keywords are in lower case


def _key(name: str) -> str:
    return name if name.isascii() and name.isidentifier() else json.dumps(name)


def _is_text(key: Schema, names: Schema) -> bool:
    """Return whether a map's keys arrive as text. `names` is their schema in JSON."""
    if "enum" in names:
        return names.get("type") == "string"
    return _type(key) == "string"


def _type(schema: Any) -> str:
    match schema:
        case {"$ref": reference}:
            return _name(reference.removeprefix(REF))
        case {"const": value}:
            return json.dumps(value)
        case {"enum": values}:
            return " | ".join(map(json.dumps, values)) or "never"
        case {"anyOf": choices}:
            return " | ".join(dict.fromkeys(map(_type, choices)))
        case {"x-encoded": True}:
            return "string | Uint8Array"
        case {"contentEncoding": "base64"}:
            return "Uint8Array"
        case {"format": "decimal"}:
            return "string"
        case {"format": "date-time"}:
            return "Date"
        case {"x-array": True}:
            return _ARRAY
        case {"type": "array", "maxItems": 0}:
            return "[]"
        case {"prefixItems": items}:
            required = schema.get("minItems", len(items))
            return f"[{', '.join(_type(it) if at < required else f'({_type(it)})?' for at, it in enumerate(items))}]"
        case {"type": "array"}:
            return f"Array<{_type(schema.get('items'))}>"
        case {"properties": fields} if fields:
            required = schema.get("required", ())
            members = (f"{_key(name)}{'' if name in required else '?'}: {_type(it)}" for name, it in fields.items())
            return f"{{ {'; '.join(members)} }}"
        case {"properties": _}:
            return "Record<string, never>"
        case {"x-keys": "integer"}:  # an empty map does not show the type of its keys
            return f"Map<number, {_type(schema['additionalProperties'])}> | Record<string, never>"
        case {"x-key": key} if not _is_text(key, schema["propertyNames"]):
            values = _type(schema["additionalProperties"])
            return f"Map<{_type(key)}, {values}> | {{ [key: string]: {values} }}"
        case {"type": "object"}:
            return f"{{ [key: string]: {_type(schema.get('additionalProperties'))} }}"
        case {"type": str(name)}:
            return _SCALARS.get(name, "unknown")
    return "unknown"
