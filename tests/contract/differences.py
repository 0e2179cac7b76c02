"""Reads the reference's table of differences, and finds the differences between the classes' signatures."""

import inspect
import re
import typing
from pathlib import Path

import fdn
import fdn.sync

PAGE = Path(__file__).parents[2] / "docs/reference/nodes-and-clients.md"
CLASSES = {"Node": fdn.Node, "sync.Node": fdn.sync.Node, "Client": fdn.Client, "sync.Client": fdn.sync.Client}
_SET_IN_INIT = {fdn.Node: "settings", fdn.Client: "id", fdn.sync.Client: "id"}


def read_table(text):
    """Return the rows about signatures, and the rows about behaviour. Each maps its subject to four cells.

    A row about signatures lists only names, as code, after an optional label.
    """
    section = text.partition("\n## Differences\n")[2].partition("\n## ")[0]
    signatures, behaviour = {}, {}
    for line in re.findall(r"^\| (.*) \|$", section, re.MULTILINE)[1:]:
        subject, *cells = line.split(" | ")
        cells = tuple(cell.strip("`") for cell in cells)
        if re.fullmatch(r"([^`]+: )?(`[^`]+`(, )?)+", subject):
            signatures |= {name: cells for code in re.findall("`(.+?)`", subject) for name in _spelled_out(code)}
        else:
            behaviour[subject] = cells
    return signatures, behaviour


def _spelled_out(code):
    """Turn `f(a=, b=)` into `f(a=)` and `f(b=)`."""
    return [f"{code.partition('(')[0]}({name}=)" for name in re.findall(r"(\w+)=", code)] or [code]


SIGNATURES, BEHAVIOUR = read_table(PAGE.read_text())


def public_names(cls):
    return {name for name in (*dir(cls), _SET_IN_INIT.get(cls, "_")) if not name.startswith("_")}


def signature_differences():
    """Return the rows about signatures that the table must have."""
    found = _compare("", *CLASSES.values())
    found |= _compare("kv.", fdn.Kv, fdn.Kv, fdn.ClientKv, fdn.ClientKv)
    found |= _compare("lock.", fdn.Lock, fdn.Lock, fdn.ClientClaim, fdn.sync.ClientClaim)
    return {subject: cells for subject, cells in found.items() if len(set(cells)) > 1}


def _compare(prefix, *classes):
    rows = {}
    names = [public_names(cls) for cls in classes]
    for asyncio_form, blocking_form in (names[:2], names[2:]):  # the blocking form of `aclose` is `close`
        if "aclose" in asyncio_form and "close" in blocking_form:
            blocking_form.add("aclose")
            blocking_form -= {"close"} - asyncio_form
    for name in set().union(*names):
        rows[prefix + name] = tuple("yes" if name in each else "no" for each in names)
        verbs = [getattr(cls, name, None) for cls in classes]
        # A verb that only nodes or only clients have must still agree with its blocking form.
        verbs = [verb or verbs[place - 2] for place, verb in enumerate(verbs)]
        if not all(map(inspect.isfunction, verbs)):
            continue
        forms = [_parameters(verb, verbs[place - place % 2]) for place, verb in enumerate(verbs)]
        positional = [[it.name for it in form.values() if it.kind is not it.KEYWORD_ONLY] for form in forms]
        rows[f"{prefix}{name}(...)"] = tuple(", ".join(each) or "none" for each in positional)
        for parameter in set().union(*forms):
            defaults = [repr(form[parameter].default) if parameter in form else "no" for form in forms]
            if len({*defaults} - {"no"}) > 1:
                rows[f"{prefix}{name}({parameter}=)"] = tuple(defaults)
            elif not any(parameter in each for each in positional):
                rows[f"{prefix}{name}({parameter}=)"] = tuple("yes" if parameter in form else "no" for form in forms)
    return rows


def _parameters(verb, asyncio_form):
    """Return a verb's parameters. A blocking form with `**options` also takes the options of its asyncio form."""
    found = {}
    for form in (*typing.get_overloads(verb), verb):
        for parameter in [*inspect.signature(form).parameters.values()][1:]:
            if parameter.name == "self":
                continue
            if parameter.kind is not parameter.VAR_KEYWORD:
                found[parameter.name] = parameter
            elif form is verb and verb is not asyncio_form:
                found = found | _parameters(asyncio_form, asyncio_form) | found
    return found
