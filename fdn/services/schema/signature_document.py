"""The signature document: a JSON Schema of all handlers, built from apps and merged across members.

Each of `SECTIONS` maps a name to a signature. A signature has `input`, the schema of a request's value, and `result`.
`parameters` lists the parameters' names in order, and `is_optional` says whether the input may be omitted. A service
with one parameter takes that value itself. Every other input is an object of the arguments by name.
A handler that takes a request stream also has `request_stream`, with its `parameter` and the schema of its `items`.

`events` has the subscriptions, and `publications` the events that apps declare. A member of 0.6.0 lacks the latter.
"""

import itertools
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from fdn.declarations import AppContents
from fdn.messages.binding import signature_of
from fdn.messages.json_forms.json_schema import (
    REF,
    Schema,
    TypeDescriber,
    referenced_definitions,
    rename_references,
    summary_of,
)
from fdn.services.code.contracts import Contract, contracts_of
from fdn.values import annotations

__all__ = ("SECTIONS", "describe_apps", "merge", "mixed_names", "published")

SECTIONS: Final = ("services", "streams", "tasks", "actors", "events", "publications")
_SECTION_OF: Final = {
    "service": "services",
    "task": "tasks",
    "actor": "actors",
    "subscription": "events",
    "event": "publications",
}
_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"


def describe_apps(apps: Iterable[AppContents], injectables: Mapping[type, object]) -> Schema:
    """Return the document of these apps. No handler runs. `injectables` holds the types that a node injects."""
    # Merging nothing gives an empty document.
    describer, document = TypeDescriber(), merge(())
    for contract, declared in (each for app in apps for each in contracts_of(app, injectables)):
        section = "streams" if "reply" in contract.streams else _SECTION_OF[contract.kind]
        document[section].setdefault(contract.name, _signature(contract, declared, describer))
    return merge([document | {"$defs": describer.definitions}])


def merge(documents: Sequence[Schema]) -> Schema:
    """Merge documents. The first signature of a name wins, and a different class with a taken name gets a number."""
    merged: Schema = {"$schema": _DIALECT, **{section: {} for section in SECTIONS}, "$defs": {}}
    for document in documents:
        new = {
            section: {name: it for name, it in document.get(section, {}).items() if name not in merged[section]}
            for section in SECTIONS
        }
        definitions = referenced_definitions(new, document["$defs"])
        names = _new_names(definitions, merged["$defs"])
        for section in SECTIONS:
            merged[section] |= rename_references(new[section], names)
        for name, body in definitions.items():
            merged["$defs"][names.get(name, name)] = rename_references(body, names) | {"title": names.get(name, name)}
    return {key: dict(sorted(it.items())) if isinstance(it, dict) else it for key, it in merged.items()}


def published(document: Schema) -> Schema:
    """Return the form of a document that external validators get.

    Between members, `"additionalProperties": false` marks an object of arguments. A service or a subscription ignores
    an unknown argument, so the published schema omits that keyword.
    """

    def opened(signature: Schema) -> Schema:
        if len(signature.get("parameters", ())) < 2:
            return signature
        # `additionalProperties` is the only keyword there whose value is False.
        return signature | {"input": {key: it for key, it in signature["input"].items() if it is not False}}

    sections = ("services", "streams", "events")
    return document | {key: {name: opened(it) for name, it in document[key].items()} for key in sections}


def mixed_names(by_version: Mapping[str, Sequence[Schema]]) -> list[str]:
    """Return the names whose signatures differ between documents. `by_version` groups them by version of fdn.

    Within one version, any difference counts. Two versions may describe one type in different detail, so only a
    contradiction counts between them.
    """
    seen: dict[tuple[str, str], dict[str, Schema]] = {}
    mixed = set()
    for version, documents in by_version.items():
        distinct = [it for at, it in enumerate(documents) if it not in documents[:at]]
        for document, section in itertools.product(distinct, (it for it in SECTIONS if it != "events")):
            for name, signature in document.get(section, {}).items():
                definitions = referenced_definitions(signature, document["$defs"])
                whole = {"input": signature["input"], "result": signature["result"], "$defs": definitions}
                whole["request_stream"] = signature.get("request_stream", {}).get("items")
                first = seen.setdefault((section, name), {})
                if first.setdefault(version, whole) != whole or any(_contradict(it, whole) for it in first.values()):
                    mixed.add(name)
    return sorted(mixed)


def _contradict(one: Schema, other: Schema) -> bool:
    """Return whether two signatures have different fields or JSON types at the same position."""
    waiting = [(one["input"], other["input"]), (one["result"], other["result"])]
    followed = set()
    while waiting:
        mine, theirs = waiting.pop()
        if not (isinstance(mine, dict) and isinstance(theirs, dict)):
            continue
        if "$ref" in mine and "$ref" in theirs:
            names = mine["$ref"].removeprefix(REF), theirs["$ref"].removeprefix(REF)
            if names not in followed:
                followed.add(names)
                waiting.append((one["$defs"][names[0]], other["$defs"][names[1]]))
        types = mine.get("type"), theirs.get("type")
        if all(isinstance(it, str) for it in types) and types[0] != types[1]:
            return True
        fields = mine.get("properties", {})
        if fields.keys() != theirs.get("properties", {}).keys():
            return True
        waiting += ((it, theirs["properties"][name]) for name, it in fields.items())
        waiting += ((mine.get(key), theirs.get(key)) for key in ("items", "additionalProperties"))
    return False


def _new_names(definitions: Mapping[str, Schema], taken: Mapping[str, Schema]) -> dict[str, str]:
    """Return a new name for each definition that differs from the one with its name in `taken`.

    A definition also differs if a definition that it refers to has been renamed.
    """
    names: dict[str, str] = {}
    while clashes := [
        name
        for name, it in definitions.items()
        if name not in names and taken.get(name, new := rename_references(it, names)) != new
    ]:
        for name in clashes:
            used = {*taken, *definitions, *names.values()}
            names[name] = next(f"{name}{number}" for number in range(2, len(used) + 3) if f"{name}{number}" not in used)
    return names


def _signature(contract: Contract, declared: Any, describer: TypeDescriber) -> Schema:
    """Return the signature of one contract. `declared` is its handler or declaration, from `contracts_of`."""
    if declared is None:  # an `@app.model`, whose types are not described
        return {"input": {}, "result": {}, "parameters": ["input"]}
    if contract.kind == "event":
        return {"input": describer.describe(declared.kind), "result": {"type": "null"}, "parameters": ["payload"]}
    function: Callable[..., Any] = declared
    owner = None
    if contract.kind == "task":
        function = declared.function
    elif contract.kind == "actor":
        owner = declared.target
        function = getattr(owner, contract.name.removeprefix(f"{contract.owner}."))
    try:
        hints = annotations.hints_of(function, needs_return=True, owner=owner)
    except NameError:  # a service runs without its return annotation, and the other signatures must survive
        hints = annotations.hints_of(function, owner=owner)
    parameters = [annotations.signature(function).parameters[it.name] for it in contract.parameters]
    result = hints.get("return", Any)
    if "reply" in contract.streams:
        # The result of a stream is the type of its items.
        result = next(iter(typing.get_args(result)), Any)
    fields = {it.name: describer.describe(hints.get(it.name, Any)) for it in parameters}
    signature = {**summary_of(function), "input": {}, "result": describer.describe(result, is_result=True)}
    if "request" in contract.streams:
        stream = signature_of(contract.name, function, strict=False).stream_name or ""
        item = next(iter(typing.get_args(hints[stream])), Any)
        signature["request_stream"] = {"parameter": stream, "items": describer.describe(item)}
    # A task with `*args`, `**kwargs` or positional-only parameters gets no description of its input.
    if any(it.kind not in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY) for it in parameters) and contract.kind == "task":
        return signature | {"is_optional": True}
    required = [it.name for it in parameters if it.default is it.empty]
    signature |= {"parameters": list(fields), "is_optional": not required}
    if contract.kind in ("service", "subscription") and len(fields) < 2:
        return signature | {"input": next(iter(fields.values()), {"type": "null"})}
    is_omissible = not required and contract.kind in ("task", "actor")
    by_name = {"type": "object", "properties": fields, "required": required, "additionalProperties": False}
    return signature | {"input": by_name, "is_optional": is_omissible}
