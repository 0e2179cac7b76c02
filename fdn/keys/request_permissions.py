"""Maps each system request to the permissions that it needs. `docs/spec/0001-wire.md` lists them.

A permission is an *act*, such as `read` or `admin`, and a subject that the patterns of `fdn.keys.rules` match. A part
declares the permission of each of its requests. A subject in angle brackets, such as `<key>`, selects the code here
that derives the real subject from the payload.

Payloads come from peers. The request's handler refuses a malformed one, so this module only needs to read the payloads
that the handler would accept.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.keys.rules import prefix_pattern
from fdn.parts import ADMIN, PARTS, Permission, Requests, typed_request
from fdn.values.raw_values import EXPIRY_PREFIX, is_sequence_mark, written_key

__all__ = ("UNRESTRICTED_REQUESTS", "acts_of", "advised_act", "is_audited", "owners_of", "permission_of")

# The kernel's requests that any key may send. They reveal the members, but change nothing.
UNRESTRICTED_REQUESTS: Final = frozenset(
    {
        "fdn.node.ping",
        "fdn.node.info",
        "fdn.node.members",
        "fdn.node.knows",
        "fdn.node.store",
        "fdn.node.flushed",
        "fdn.stream.subjects",
    }
)
# The requests that have no request class, each with its permission and whether it is audited.
_UNTYPED: Final = {
    request: (permission, request in part.audited)
    for part in PARTS
    if not isinstance(part.requests, Requests)
    for request, permission in part.requests.items()
} | {
    "fdn.node.receivers": (Permission("publish", "<receivers>"), False),
    "fdn.node.clients": (Permission("call", "{service}"), False),
    "fdn.node.instances": (Permission("call", "{service}"), False),
}
# A part's `rows` names its prefix in the key-value store. Writing there needs the permission `admin rows.NAME`.
_OWNER_BY_PREFIX: Final = {f"fdn.{part.rows}/": part.rows for part in PARTS if part.rows}
_FIXED_CLAIM_KINDS: Final = {"fdn.line.push": "queue", "fdn.line.resize": "semaphore"}  # ignore the payload's `kind`


def permission_of(request: str) -> Permission:
    """Return the permission that a request needs. A request that no part declares needs `admin`."""
    return _declared(request)[0]


def is_audited(request: str) -> bool:
    """Return whether a request is written to the audit log even if it is allowed."""
    return _declared(request)[1]


def acts_of(request: str, payload: Any) -> Iterator[tuple[str, str]]:
    """Yield each act that a request needs, with its subject."""
    act, subject = permission_of(request)
    # An empty act marks a request that any key may send.
    if not act:
        return
    fields = payload if isinstance(payload, Mapping) else {}
    match subject:
        # Without a declared subject, the request's own name is the subject.
        case "":
            yield act, request.removeprefix("fdn.")
        case "<key>" | "<prefix>":
            yield act, _key_subject(fields, prefix=subject == "<prefix>")
        case "<transaction>":
            yield from list(_transaction_acts(fields)) or [(act, ">")]  # an empty transaction still enters the Raft log
        case "<claim>":
            yield act, _claim_subject(fields, _FIXED_CLAIM_KINDS.get(request))
        case "<object>":
            yield act, _leaderless_subject(request, fields)
        case "<receivers>":  # the payload's field names the act for which the requester needs the reply
            named = [(it, str(fields[it])) for it in ("publish", "subscribe", "call") if it in fields]
            yield from named or [(act, ">")]
        case "<session>":
            yield act, ">"  # `Permissions` also admits a key that may hold or write anything at all
        case _:
            yield act, _fill_template(subject, fields)


def advised_act(request: str, payload: Any) -> tuple[str, str] | None:
    """Return the act, with its subject, for which a request only fetches advice. None for most requests."""
    if (found := typed_request(request)) is None or (advised := found[1].ADVISES) is None:
        return None
    return advised.act, _fill_template(advised.subject, payload if isinstance(payload, Mapping) else {})


def owners_of(key: str, prefix: bool = False) -> list[str]:
    """Return the `rows` name of each part that owns this key or, with `prefix`, any key that begins with it."""
    return [
        name for start, name in _OWNER_BY_PREFIX.items() if key.startswith(start) or (prefix and start.startswith(key))
    ]


def _declared(request: str) -> tuple[Permission, bool]:
    """Return a request's permission, and whether the request is audited."""
    if request in UNRESTRICTED_REQUESTS:
        return Permission(""), False
    if request not in _UNTYPED and (found := typed_request(request)):
        return found[1].PERMISSION, found[1].IS_AUDITED
    return _UNTYPED.get(request, (ADMIN, False))


def _fill_template(template: str, fields: Mapping[Any, Any]) -> str:
    """Insert payload fields into a subject template. A missing or non-text field ends the subject with `>`."""
    # The odd positions hold the field names.
    parts = re.split(r"\{(\w+)\}", template)
    for index in range(1, len(parts), 2):
        value = fields.get(parts[index])
        if not isinstance(value, str) or not value:
            return "".join(parts[:index]) + ">"
        parts[index] = value
    return "".join(parts)


def _transaction_acts(fields: Mapping[Any, Any]) -> Iterator[tuple[str, str]]:
    """Yield the acts and subjects that the conditions, operations and guards of a key-value transaction need."""
    for condition in _mappings_in(fields, "when"):
        # The condition's outcome reveals the value. A sequence's mark has none, and is tested by each writer.
        key = _key_subject(condition)
        yield ("write", written_key(key)) if is_sequence_mark(key) else ("read", key)
    expiries = {EXPIRY_PREFIX + _key_subject(it) for it in _mappings_in(fields, "when")}
    for operation in (*_mappings_in(fields, "then"), *_mappings_in(fields, "otherwise")):
        if operation.get("op") == "get" and not operation.get("prefix") and _key_subject(operation) in expiries:
            continue  # the condition already requires permission to read the key that this expiry belongs to
        subject = _key_subject(operation)
        subject = written_key(subject) if operation.get("op") == "put" else subject
        yield "read" if operation.get("op") == "get" else "write", subject
        if operation.get("op") != "get":
            for name in owners_of(str(operation.get("key", "")), bool(operation.get("prefix"))):
                yield "admin", f"rows.{name}"
    for guard in _mappings_in(fields, "guards"):
        yield "hold", _claim_subject(guard)


def _key_subject(fields: Mapping[Any, Any], prefix: bool = False) -> str:
    """Return the subject of the payload's `key`: the key itself, or a pattern if it is a prefix."""
    key = str(fields.get("key", ""))
    return prefix_pattern(key) if fields.get("prefix", prefix) else key


def _leaderless_subject(request: str, fields: Mapping[Any, Any]) -> str:
    """Return the subject of a request to a quorum register or a CRDT."""
    name, key = fields.get("name"), fields.get("key")
    if request.startswith("fdn.quorum."):
        return f"fdn.quorum/{name}/{key}"
    kind = fields.get("kind")
    if kind == "counter":
        return f"fdn.eventual/counter/{name}"
    return f"fdn.eventual/{kind}/{name}/{'>' if key is None else key}"


def _claim_subject(fields: Mapping[Any, Any], kind: str | None = None) -> str:
    """Return the subject `KIND/NAME` of a lock, election, semaphore, barrier or queue."""
    kind, name = kind or fields.get("kind", "lock"), fields.get("name", "")
    return f"{kind}/{name or '>'}"  # a request without a name concerns all of that kind


def _mappings_in(fields: Mapping[Any, Any], name: str) -> list[Mapping[Any, Any]]:
    held = fields.get(name)
    return [each for each in held if isinstance(each, Mapping)] if isinstance(held, list) else []
