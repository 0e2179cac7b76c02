"""Maps each system request to the permission that it needs (`fdn.keys.rules`). `docs/spec/0001-wire.md` lists them.

Payloads come from peers. The responder refuses a malformed one, so this module only needs to read what the responder
would accept.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.keys.rules import beginning
from fdn.parts import ADMIN, PARTS, Permission, Requests, typed_request
from fdn.values.raw_values import EXPIRIES

__all__ = ("FREE", "acts_of", "is_audited", "owners_of", "permission_of")

# The kernel's requests that every key may send. They name the members, and change nothing.
FREE: Final = frozenset({"fdn.node.ping", "fdn.node.info", "fdn.node.members", "fdn.node.knows", "fdn.stream.subjects"})
_UNTYPED: Final = {
    request: (permission, request in part.audited)
    for part in PARTS
    if not isinstance(part.requests, Requests)
    for request, permission in part.requests.items()
} | {"fdn.node.receivers": (Permission("publish", "<receivers>"), False)}
_ROWS: Final = {f"fdn.{part.rows}/": part.rows for part in PARTS if part.rows}
_OF_ONE_KIND: Final = {"fdn.line.push": "queue", "fdn.line.resize": "semaphore"}  # whatever kind they name


def permission_of(request: str) -> Permission:
    """Return the rule that a request needs. A request that no part declares needs `admin`."""
    return _declared(request)[0]


def is_audited(request: str) -> bool:
    """Return whether a request enters the audit log also when it is allowed."""
    return _declared(request)[1]


def acts_of(request: str, payload: Any) -> Iterator[tuple[str, str]]:
    """Yield each act that a request needs, with its subject."""
    act, subject = permission_of(request)
    if not act:
        return
    fields = payload if isinstance(payload, Mapping) else {}
    match subject:
        case "":
            yield act, request.removeprefix("fdn.")
        case "<key>" | "<prefix>":
            yield act, _keys(fields, prefix=subject == "<prefix>")
        case "<transaction>":
            yield from list(_of_transaction(fields)) or [(act, ">")]  # an empty transaction still enters the log
        case "<claim>":
            yield act, _line(fields, _OF_ONE_KIND.get(request))
        case "<object>":
            yield act, _leaderless(request, fields)
        case "<receivers>":  # the payload's key names the act for which the asking key needs the answer
            named = [(it, str(fields[it])) for it in ("publish", "subscribe", "call") if it in fields]
            yield from named or [(act, ">")]
        case "<session>":
            yield act, ">"  # `Permissions` also admits a key that may hold or write anything at all
        case _:
            yield act, _filled(subject, fields)


def owners_of(key: str, prefix: bool = False) -> list[str]:
    """Return the `rows` name of each part whose keys include this key, or a key with this prefix."""
    return [name for start, name in _ROWS.items() if key.startswith(start) or (prefix and start.startswith(key))]


def _declared(request: str) -> tuple[Permission, bool]:
    if request in FREE:
        return Permission(""), False
    if request not in _UNTYPED and (found := typed_request(request)):
        return found[1].PERMISSION, found[1].IS_AUDITED
    return _UNTYPED.get(request, (ADMIN, False))


def _filled(template: str, fields: Mapping[Any, Any]) -> str:
    """Insert payload fields into a subject. A field that is not text stands for everything from there on."""
    pieces = re.split(r"\{(\w+)\}", template)
    for index in range(1, len(pieces), 2):
        value = fields.get(pieces[index])
        if not isinstance(value, str) or not value:
            return "".join(pieces[:index]) + ">"
        pieces[index] = value
    return "".join(pieces)


def _of_transaction(fields: Mapping[Any, Any]) -> Iterator[tuple[str, str]]:
    for condition in _maps(fields, "when"):
        yield "read", _keys(condition)  # whether it holds tells what is there
    expiries = {EXPIRIES + _keys(it) for it in _maps(fields, "when")}
    for operation in (*_maps(fields, "then"), *_maps(fields, "otherwise")):
        if operation.get("op") == "get" and not operation.get("prefix") and _keys(operation) in expiries:
            continue  # the condition has demanded the right to read the expiry's key
        yield "read" if operation.get("op") == "get" else "write", _keys(operation)
        if operation.get("op") != "get":
            for name in owners_of(str(operation.get("key", "")), bool(operation.get("prefix"))):
                yield "admin", f"rows.{name}"
    for guard in _maps(fields, "guards"):
        yield "hold", _line(guard)


def _keys(fields: Mapping[Any, Any], prefix: bool = False) -> str:
    key = str(fields.get("key", ""))
    return beginning(key) if fields.get("prefix", prefix) else key


def _leaderless(request: str, fields: Mapping[Any, Any]) -> str:
    name, key = fields.get("name"), fields.get("key")
    if request.startswith("fdn.quorum."):
        return f"fdn.quorum/{name}/{key}"
    kind = fields.get("kind")
    if kind == "counter":
        return f"fdn.eventual/counter/{name}"
    return f"fdn.eventual/{kind}/{name}/{'>' if key is None else key}"


def _line(fields: Mapping[Any, Any], kind: str | None = None) -> str:
    kind, name = kind or fields.get("kind", "lock"), fields.get("name", "")
    return f"{kind}/{name or '>'}"  # without a name it is about all of them


def _maps(fields: Mapping[Any, Any], name: str) -> list[Mapping[Any, Any]]:
    held = fields.get(name)
    return [each for each in held if isinstance(each, Mapping)] if isinstance(held, list) else []
