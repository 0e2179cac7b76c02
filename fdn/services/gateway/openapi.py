"""Builds the gateway's OpenAPI document. Pure.

Each route appears once with untyped bodies, and once more with types for each known service, task, actor or event.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

import fdn
from fdn.messages.json_forms.json_schema import Schema, TypeDescriber, rename_references
from fdn.services.gateway.routes import ROUTES, GatewayRoute, RunFailure
from fdn.services.schema.signature_document import SECTIONS, merge, published
from fdn.services.tasks.requests import STATES

__all__ = ("openapi_of",)

_COMPONENTS: Final = "#/components/schemas/"
_TEXT: Final = {"type": "string"}
_NUMBER: Final = {"type": "number"}
_FLAG: Final = {"type": "boolean"}
_ARGUMENTS: Final = {"type": "object", "description": "The arguments by name."}
_ERRORS: Final = {
    "400": "The request is invalid.",
    "401": "The token is missing or unknown.",
    "403": "The token's key lacks a permission.",
    "404": "No such name or task exists.",
    "408": "The body has not come in time.",
    "409": "The request contradicts the stored state.",
    "413": "The body is too large.",
    "415": "The body is not plain JSON.",
    "429": "A limit is reached. Repeat the request later.",
    "500": "The handler has failed.",
    "503": "The cluster cannot answer now.",
    "504": "The time limit has passed. The request may have been carried out.",
}


def _object(title: str, **fields: Schema) -> Schema:
    return {"title": title, "type": "object", "properties": fields, "required": list(fields)}


def _or_null(schema: Schema) -> Schema:
    choices: list[Any] = [it for it in schema.get("anyOf", [schema]) if it != {"type": "null"}]
    return {"anyOf": [*choices, {"type": "null"}]}


def _gateway_ref(name: str) -> Schema:
    """Return a reference to one of the gateway's own schemas."""
    return {"$ref": f"#/$defs/Fdn{name}"}


_RUN: Final[dict[str, Schema]] = {
    "run": _TEXT,
    "lease_s": _NUMBER,
    "attempt": {"type": "integer"},
    "headers": {"type": "object", "additionalProperties": _TEXT},
}
_GATEWAY_SCHEMAS: Final = [
    _object("FdnTaskRun", **_RUN, id=_TEXT, args={"type": "array", "items": {}}, kwargs={"type": "object"}),
    _object("FdnEventRun", **_RUN, subject=_TEXT, payload={}, stream=_TEXT, sequence={"type": "integer"}, at=_NUMBER),
    _object("FdnError", code=_TEXT, message=_TEXT, hint=_TEXT, retryable=_FLAG),
    _object("FdnProgress", done=_NUMBER, total={"type": ["number", "null"]}, message=_TEXT),
    {"title": "FdnTaskState", "type": "string", "enum": list(STATES)},
    _object("FdnSubmitted", id=_TEXT, name=_TEXT),
    _object("FdnCancelled", cancelled=_FLAG),
    _object("FdnSignalled", id=_TEXT),
    _object("FdnPublished", duplicate=_FLAG),
]
# By route name, the response's schema in `_GATEWAY_SCHEMAS`, without the prefix "Fdn".
_RESPONSE_SCHEMAS: Final = {
    "submit": "Submitted",
    "signal": "Signalled",
    "publish": "Published",
    "fetch_task": "TaskRun",
    "fetch_event": "EventRun",
    **dict.fromkeys(("cancel", "renew", "succeed", "fail"), "Cancelled"),
}
_OPTIONS: Final = {"type": "object", "description": "The worker's options, such as `retries`."}
# By route name, the request bodies that come from no signature. `is_optional` allows a request without a body.
_INPUTS: Final[dict[str, Schema]] = {
    "fetch_task": {"input": _or_null(_OPTIONS), "is_optional": True},
    "fetch_event": {"input": _OPTIONS | {"properties": {"pattern": _TEXT}, "required": ["pattern"]}},
    "renew": {
        "input": _or_null({"type": "object", "properties": {"done": _NUMBER, "total": _NUMBER, "message": _TEXT}}),
        "is_optional": True,
    },
    "succeed": {"input": {}, "is_optional": True},
    "fail": {"input": _gateway_ref("RunFailure")},
}


def openapi_of(document: Schema, cluster: str, may: Callable[[str, str], bool], *, has_tokens: bool) -> Schema:
    """Return the OpenAPI document for the cluster's signatures, limited to those that `may(section, name)` allows."""
    visible = {
        # The gateway sends no request stream.
        section: {
            name: it for name, it in document[section].items() if "request_stream" not in it and may(section, name)
        }
        for section in SECTIONS
    }
    document = published(merge([document | visible]))
    paths: dict[str, Schema] = {}
    # the operation ids so far, in lower case; each id must be unique
    taken: set[str] = set()
    for route in ROUTES:
        for path, name, signature in _variants(route, document):
            operation_id = re.sub(r"\W+", "_", f"{route.name}_{name}", flags=re.ASCII).rstrip("_")
            while operation_id.lower() in taken:
                operation_id += "_again"
            taken.add(operation_id.lower())
            paths.setdefault(path, {})[route.method.lower()] = _operation(route, path, operation_id, signature)
    (describer := TypeDescriber()).describe(RunFailure)
    failure = describer.definitions["RunFailure"] | {"title": "FdnRunFailure"}
    schemas = document["$defs"] | {it["title"]: it for it in (*_GATEWAY_SCHEMAS, failure)}
    found: Schema = {
        "openapi": "3.1.0",
        "info": {"title": cluster, "version": fdn.__version__},
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{"token": []}] if has_tokens else [],
    }
    # point the `$ref`s at OpenAPI's components instead of `$defs`
    return dict(rename_references(found, {}, _COMPONENTS))


def _variants(route: GatewayRoute, document: Schema) -> Iterator[tuple[str, str, Schema]]:
    """Yield the path, the name and the signature of each operation of a route."""
    general = {"input": _ARGUMENTS if route.section in ("tasks", "actors") else {}, "result": {}}
    yield route.path, "", general | _INPUTS.get(route.name, {})
    for name, signature in document.get(route.section, {}).items():
        if route.section == "actors":
            actor, _, method = name.rpartition(".")
            # `{key}` stays a parameter of the path
            yield route.path.format(name=actor, key="{key}", method=method), name, signature
        elif re.fullmatch(r"[\w.-]+", name, re.ASCII):  # a pattern with wildcards has no path
            yield route.path.replace("{name}", name), name, signature


def _operation(route: GatewayRoute, path: str, operation_id: str, signature: Schema) -> Schema:
    describer = TypeDescriber()
    parameters = [
        {"name": it, "in": "path", "required": True, "schema": _TEXT} for it in re.findall(r"\{(\w+)\}", path)
    ]
    for it in msgspec.structs.fields(route.query):
        schema = describer.describe(it.type)
        # for an optional parameter, show its type without null
        parameters.append({"name": it.name, "in": "query", "schema": schema.get("anyOf", [schema])[0]})
    if route.is_idempotent:
        parameters.append({"name": "Idempotency-Key", "in": "header", "schema": _TEXT})
    content = (
        {"text/event-stream": {"schema": _TEXT}}
        if route.streams
        else _json(_response_schema(route, operation_id, signature))
    )
    responses: Schema = {str(route.status): {"description": "Success.", "content": content}}
    if route.polls:
        responses["204"] = {"description": "No run has come within `wait_s`."}
    responses |= {
        status: {"description": text, "content": _json(_gateway_ref("Error"))} for status, text in _ERRORS.items()
    }
    operation: Schema = {
        "operationId": operation_id,
        "summary": route.summary,
        "parameters": parameters,
        "responses": responses,
    }
    if "description" in signature:
        operation["description"] = signature["description"]
    if route.method == "POST" and signature["input"] != {"type": "null"}:
        operation["requestBody"] = {"required": not signature.get("is_optional"), "content": _json(signature["input"])}
    return operation


def _response_schema(route: GatewayRoute, operation_id: str, signature: Schema) -> Schema:
    """Return the schema of an operation's successful response."""
    if route.name in _RESPONSE_SCHEMAS:
        return _gateway_ref(_RESPONSE_SCHEMAS[route.name])
    if route.name != "get":
        return dict(signature["result"])
    result = signature["result"]
    return _object(
        f"{operation_id}_task",
        id=_TEXT,
        name=_TEXT,
        state=_gateway_ref("TaskState"),
        attempts={"type": "integer"},
        progress=_or_null(_gateway_ref("Progress")),
        error=_TEXT,
        # An empty schema allows any value, null included, so it stays empty.
        result=result and _or_null(result),
    )


def _json(schema: Schema) -> Schema:
    return {"application/json": {"schema": schema}}
