"""Writes the document of signatures as AsyncAPI 3: events as `send` and `receive`, and calls as request and reply."""

import json
import re
from typing import Any, Final

import fdn
from fdn.messages.json_forms.json_schema import Schema, referenced_definitions, rename_references
from fdn.services.schema.signature_document import published

__all__ = ("to_asyncapi",)

_COMPONENTS: Final = "#/components/schemas/"
_DESCRIPTION: Final = "Written by `fdn schema --format asyncapi`. Each schema describes its MessagePack as JSON."
# By section: the action of its operations, the word in their ids, and the kind of their channel.
_OPERATIONS: Final = {
    "publications": ("send", "publish", "event"),
    "events": ("receive", "subscribe", "event"),
    "services": ("receive", "serve", "call"),
    "streams": ("receive", "stream", "call"),
}


def to_asyncapi(document: Schema, title: str) -> str:
    """Return the JSON of an AsyncAPI document, from the viewpoint of the described apps."""
    document = published(document)
    channels: dict[str, Schema] = {}
    operations: dict[str, Schema] = {}
    ids: dict[tuple[str, str], str] = {}  # by a channel's kind and name
    for section, (action, word, kind) in _OPERATIONS.items():
        for name, signature in document[section].items():
            if (key := ids.get((kind, name))) is None:
                key = ids[kind, name] = _free_id(f"{kind}.{name}", channels)
                channels[key] = _channel(name)
            operation: Schema = {"action": action, **_add_message(channels, key, word, _input(signature))}
            if stream := signature.get("request_stream"):
                operation["messages"] += _add_message(channels, key, "request_item", stream["items"])["messages"]
            if "description" in signature:
                operation["description"] = signature["description"]
            if kind == "call":
                # A reply returns on its caller's connection, and so has no address.
                reply_key = _free_id(f"reply.{name}", channels)
                channels[reply_key] = {"address": None, "messages": {}}
                message = "item" if section == "streams" else "result"
                operation["reply"] = _add_message(channels, reply_key, message, signature["result"])
            operations[f"{word}.{key.partition('.')[2]}"] = operation
    found = {
        "asyncapi": "3.0.0",
        "info": {"title": title, "version": fdn.__version__, "description": _DESCRIPTION},
        "defaultContentType": "application/vnd.msgpack",
        "channels": channels,
        "operations": operations,
        "components": {"schemas": referenced_definitions(channels, document["$defs"])},
    }
    return json.dumps(_as_draft_7(rename_references(found, {}, _COMPONENTS)), indent=2) + "\n"


def _free_id(wanted: str, taken: dict[str, Schema]) -> str:
    key = re.sub(r"[^\w.-]", "_", wanted, flags=re.ASCII)
    while key in taken:
        key += "_"
    return key


def _channel(name: str) -> Schema:
    """Return the channel of a target, a subject or a pattern. Each wildcard becomes a parameter of its address."""
    if re.search(r"[{}?#]", name):  # AsyncAPI reserves these characters in an address
        return {"title": name, "address": None, "messages": {}}
    tokens = name.split(".")
    parameters = {}
    for place, token in enumerate(tokens):
        if token in ("*", ">"):
            parameter, text = (f"token{place + 1}", "One token.") if token == "*" else ("rest", "One or more tokens.")
            parameters[parameter] = {"description": text}
            tokens[place] = f"{{{parameter}}}"
    channel: Schema = {"title": name, "address": ".".join(tokens), "messages": {}}
    return channel | {"parameters": parameters} if parameters else channel


def _input(signature: Schema) -> Schema:
    """Return the schema of a request. An omitted payload travels as nil."""
    schema: Schema = signature["input"]
    is_nullable = signature.get("is_optional") and schema not in ({}, {"type": "null"})
    return {"anyOf": [schema, {"type": "null"}]} if is_nullable else schema


def _add_message(channels: dict[str, Schema], key: str, name: str, payload: Schema) -> Schema:
    """Add a message to a channel, and return the references by which an operation or a reply names both."""
    channels[key]["messages"][name] = {"payload": payload}
    return {"channel": {"$ref": f"#/channels/{key}"}, "messages": [{"$ref": f"#/channels/{key}/messages/{name}"}]}


def _as_draft_7(value: Any) -> Any:
    """Rewrite each tuple for draft 7 of JSON Schema, on which AsyncAPI builds, and which lacks `prefixItems`."""
    if isinstance(value, list):
        return [*map(_as_draft_7, value)]
    if not isinstance(value, dict):
        return value
    names = {"prefixItems": "items", "items": "additionalItems"} if isinstance(value.get("prefixItems"), list) else {}
    return {names.get(key, key): _as_draft_7(it) for key, it in value.items()}
