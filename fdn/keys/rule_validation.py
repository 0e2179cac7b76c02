"""Validation of access rules: it finds patterns that can match nothing, and suggests corrections. Pure.

A rule has an `act`, such as `call` or `hold` (taking a lock), and a pattern `what`; see `fdn.keys.rules`. In a pattern,
`*` matches one part and a final `>` matches the rest. `ACTS` gives the separator of the parts.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

from fdn.keys.rules import ACTS, EVERYTHING, Rule

__all__ = ("admin_requests", "corrections", "rule_doubt", "rule_error")

_CLAIM_KINDS: Final = ("lock", "election", "semaphore", "barrier", "queue")
_ACTS_WITH_PLAIN_NAMES: Final = ("call", "serve", "admin")  # acts whose names have only letters, digits, - and _
# The admin requests that no part declares, by group: "keys" with "get" is `keys.get`.
_KERNEL_REQUESTS: Final = {
    "keys": "get put undone",
    "node": "channels checks deregister hold join leave loop register resume rtt services stacks stats ways why work",
    "raft": "aside",
    "topology": "history plan set show",
    "upgrade": "confirm",
}


def admin_requests() -> list[str]:
    """Return every subject that an `admin` rule can name."""
    from fdn.parts import PARTS  # only a set with admin rules needs the list

    groups = _KERNEL_REQUESTS | {"rows": " ".join(part.rows for part in PARTS)}
    return [f"{group}.{name}" for group, names in groups.items() for name in names.split()] + [
        # a template's first placeholder, and all after it, becomes `>`
        re.sub(r"\{.*", ">", permission.subject) or request.removeprefix("fdn.")
        for part in PARTS
        for request, permission in part.requests.items()
        if permission.act == "admin"
    ]


def rule_error(rule: Rule) -> str:
    """Return a message that says why a rule cannot match, with any correction; empty for a valid rule."""
    cause = _pattern_error(rule)
    meant = " and ".join(f"`{each}`" for each in corrections(rule)) if cause else ""
    return cause and f"`{rule}` is refused: {cause}{meant and f'; write {meant}'}"


def rule_doubt(rule: Rule, names: Collection[str], services: Mapping[str, Collection[str]] | None = None) -> str:
    """Return a message if a valid rule probably misses its target, with the likely rule. Otherwise it is empty.

    Unlike a `rule_error`, such a rule can match something. So it is accepted, and enforced as it is written.

    Args:
        rule: A rule without a `rule_error`.
        names: The names that have a key.
        services: The methods of each running service, or None if they are unknown. A function has no methods.
    """
    if rule.who in ("client", "clients", "node", "nodes") and rule.who not in names:
        cause, meant = f"no key has the name {rule.who!r}", rule._replace(who=f"@{rule.who.removesuffix('s')}")
    elif found := _likely_pattern(rule.act, rule.what, services or {}):
        cause, meant = found[0], rule._replace(what=found[1])
    else:
        return ""
    return f"`{rule}` may miss its target: {cause}; did you mean `{meant}`?"


def _likely_pattern(act: str, what: str, services: Mapping[str, Collection[str]]) -> tuple[str, str] | None:
    """Return why a valid pattern probably misses its target, and the pattern that is meant; or None."""
    if act in ("read", "write"):
        if task := re.fullmatch(r"fdn\.task\.([^/]+)/?|fdn\.task/([^/]+)/[*>]?", what):
            return f"{act} names all tasks of a name as fdn.task/NAME", f"fdn.task/{task[1] or task[2]}"
        if actors := re.fullmatch(r"fdn\.actors[./]([^/>]+)", what):
            return "an actor's state is fdn.actors/CLASS/KEY", f"fdn.actors/{actors[1]}/>"
    if ACTS.get(act) == "/" and what.endswith("/"):
        return "a pattern is no prefix", f"{what}>"
    if act == "call" and services.get(what):
        return f"call names a method, and {what} is a class", f"{what}.*"
    if act == "serve" and not any(Rule("", "", act, what).covers(act, it) for it in services):
        service, _, last = what.rpartition(".")
        if service in services and last in ("*", ">", *services[service]):
            return "serve names a service, without its methods", service
    return None


def corrections(rule: Rule) -> list[Rule]:
    """Return the valid rules that an invalid rule evidently means. Empty for a valid rule, or if nothing is evident.

    The result is more than a hint: `fdn.keys.authorized.Authorized` enforces the corrections of a deny rule. Examples
    for the act `call`:

    - A list becomes one rule for each item: `a.get, b.get` gives `a.get` and `b.get`.
    - Another notation is translated: `billing/pay()` gives `billing.pay`.
    - A `*` at the end of a name covers the name too: `billing*` gives `billing` and `billing.>`.
    - Any other trailing wildcard or separator covers only what is below: `billing.#` gives `billing.>`.
    """
    if not _pattern_error(rule):
        return []
    separator, patterns = ACTS[rule.act], []
    for written in re.split(r"[,;]\s+" if separator == "/" else r"[,;\s]+", rule.what.partition(" #")[0]):
        what = written.strip("\"'`;, ")
        if rule.act in _ACTS_WITH_PLAIN_NAMES:
            what = re.sub(r"[/:]", ".", what.partition("@")[0].removesuffix("()"))
        if rule.act == "admin":
            what = what.lower().removeprefix("fdn.")
        if rule.act == "hold" and what != "*":
            # Rewrite `locks.a` as `lock/a`, and a name without a kind as `*/name`.
            kind = re.match(rf"(?i)({'|'.join(_CLAIM_KINDS)}|\*)s?([./:]|$)", what)
            what = f"{kind[1].lower()}/{what[kind.end() :] or '>'}" if kind else f"*/{what}"
        # If the pattern is still invalid, read a trailing wildcard as "everything below the stem".
        stem = what.rstrip("*>#./")
        if not _pattern_error(rule._replace(what=what)):
            patterns.append(what)
        elif stem:
            patterns += [stem] if what == f"{stem}*" else []
            patterns.append(f"{stem}{separator}>")
        elif what:
            patterns.append(">")
    return [each for each in (rule._replace(what=what) for what in patterns) if not _pattern_error(each)]


def _pattern_error(rule: Rule) -> str:
    """Return why a rule's pattern is invalid; empty if it is valid."""
    act, what = rule.act, rule.what
    if act == EVERYTHING or what == ">":
        return ""
    separator = ACTS[act]
    parts = what.split(separator)
    literals = [part for part in parts if part not in ("*", ">")]
    if re.search(r"[,;](\s|$)|\s#|^['\"`]" if separator == "/" else r"[,;\s]|^['\"`]", what):
        return "a rule takes one pattern, and a comment begins with # between blanks"
    if any("*" in part or part.endswith(">") or part == "#" for part in literals):
        return f'the wildcards * and > stand for whole parts, and "{separator}" joins the parts for {act}'
    if not what or (separator == "." and "" in parts):
        return "a part of the pattern is empty"
    if act in _ACTS_WITH_PLAIN_NAMES and not all(re.fullmatch(r"[A-Za-z0-9_-]+", part) for part in literals):
        return "a name has letters, digits, - and _, in parts joined by dots"
    if act == "hold" and (parts[0] not in ("*", *_CLAIM_KINDS) or not any(parts[1:])):
        return f"expected KIND/NAME, where KIND is {', '.join(_CLAIM_KINDS)} or *"
    if act == "admin" and not any(rule.overlaps(act, name) for name in admin_requests()):
        known = sorted(admin_requests())
        near = [name for name in known if name.startswith(f"{parts[0]}.")]
        groups = dict.fromkeys(f"{name.partition('.')[0]}.>" for name in known)
        return f"no admin request has this name; there are {', '.join(near or groups)}"
    return ""
