"""What of fdn others may rely on, a line for each thing: .venv/bin/python make_api.py > api.txt, from a checkout.

With `--compare api.txt` it prints the lines of that file that are true no more, and ends with 1 if there are any: names that
are gone, parameters that changed their place, kind or default, commands and flags, settings and their defaults, numbers on
the wire. New lines are additions, and no break.
"""

import dataclasses
import enum
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from fdn.testing import Cluster, virtual

DUNDERS = {"__aenter__", "__enter__", "__aiter__", "__iter__", "__await__", "__getitem__", "__len__"}


def signature(name: str, function: Any) -> Iterator[str]:
    """Of each parameter where it stands, and what it is when nothing is said."""
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return
    place = 0
    for each in parameters:
        if each.name in ("self", "cls") or each.name.startswith("_"):
            continue
        default = "" if each.default is each.empty else f" = {each.default!r}"
        if "object at 0x" in default or "<" in default:
            default = " = something"
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"{name} takes {'*' if each.kind is each.VAR_POSITIONAL else '**'}{each.name}"
        elif each.kind is each.KEYWORD_ONLY:
            yield f"{name} takes {each.name}={default}"
        else:
            place += 1
            yield f"{name} takes {place}. {each.name}{default}"
    if not any(
        p.default is p.empty and p.kind is not p.VAR_KEYWORD and p.kind is not p.VAR_POSITIONAL
        for p in parameters[place:]
    ):
        yield f"{name} needs only its first {sum(p.default is p.empty and p.kind is p.POSITIONAL_OR_KEYWORD and p.name != 'self' for p in parameters)}"


def of(name: str, value: Any, *, made_by_users: bool = True) -> Iterator[str]:
    if not inspect.isclass(value):
        yield f"{name} is there"
        yield from signature(name, value)
        return
    yield f"{name} is a class"
    if issubclass(value, enum.Enum):
        yield from (f"{name}.{each.name} is {each.value!r}" for each in value)
        return
    if issubclass(value, BaseException):
        yield from (f"{name} is a {base.__name__}" for base in value.__mro__[1:-1])
        yield from (
            f"{name}.{key} is {getattr(value, key, None)!r}"
            for key in ("code", "wire_code", "retryable")
            if not isinstance(getattr(value, key, None), property)
        )
    if made_by_users:
        yield from signature(name, value)
    fields = (
        [f.name for f in dataclasses.fields(value)]
        if dataclasses.is_dataclass(value)
        else list(getattr(value, "__struct_fields__", ()))
    )
    yield from (f"{name}.{field} is there" for field in fields if not field.startswith("_"))
    for attribute, member in sorted(inspect.getmembers_static(value)):
        if (
            (attribute.startswith("_") and attribute not in DUNDERS)
            or attribute in fields
            or hasattr(object, attribute)
        ):
            continue
        if issubclass(value, BaseException) and hasattr(Exception, attribute):
            continue
        found = getattr(value, attribute, None)
        if inspect.isroutine(found):
            yield f"{name}.{attribute} is {'awaited' if inspect.iscoroutinefunction(found) else 'called'}"
            if attribute not in DUNDERS:
                yield from signature(f"{name}.{attribute}", found)
        else:
            yield f"{name}.{attribute} is there"


def modules() -> Iterator[str]:
    for module in ("fdn", "fdn.sync", "fdn.testing"):
        for name in importlib.import_module(module).__all__:
            yield from of(f"{module}.{name}", getattr(importlib.import_module(module), name))
    machine = importlib.import_module("consensus.machine")  # the docs name these, for `node.kv.txn`
    for name in ("Add", "Compare", "Delete", "Get", "Operator", "Property", "Put"):
        yield from of(f"consensus.machine.{name}", getattr(machine, name))
    facts = importlib.import_module("fdn.runtime.facts")
    for name in facts.__all__:
        yield from of(f"fact {name}", getattr(facts, name), made_by_users=False)


def what_nodes_give() -> list[str]:
    """Classes that have no public name of their own: looked at where a user meets them."""
    lines: list[str] = []

    @virtual
    async def look() -> None:
        async with Cluster(1) as cluster:
            node = cluster[0]
            await node.queue("q").put("x")
            await node.kv.put("k", "v")
            things = {
                "kv": node.kv, "kv row": await node.kv.get("k"), "kv result": await node.kv.txn(), "lock": node.lock("l"), "rwlock": node.rwlock("r"),
                "hold": await node.lock("l").acquire(), "queue": node.queue("q"), "semaphore": node.semaphore("s", 1), "election": node.election("e"),
                "barrier": node.barrier("b", 1), "latch": node.latch("a", 1), "gate": node.gate("g"), "counter": node.counter("c"),
                "sequence": node.sequence("n"), "eventual": node.eventual, "eventual.counter": node.eventual.counter("c"), "eventual.set": node.eventual.set("s"),
                "eventual.map": node.eventual.map("m"), "quorum": node.quorum("c", ["n1"]), "registry": node.registry, "topology": node.topology,
                "member": node.members()[0], "drained": await node.drain(),
            }  # fmt: skip
            for name, thing in things.items():
                lines.extend(of(f"node's {name}", type(thing), made_by_users=False))

    look()
    return lines


def commands(group: click.Command, name: str) -> Iterator[str]:
    yield f"command {name}"
    for one in group.params:
        if isinstance(one, click.Argument):
            yield f"command {name} takes {one.name} ({one.nargs}, {'needed' if one.required else 'optional'})"
        elif isinstance(one, click.Option) and not one.hidden:
            default = one.default if isinstance(one.default, str | int | float | bool) else None
            yield from (
                f"command {name} has {flag}{' with a value' if not one.is_flag else ''}, default {default!r}"
                for flag in one.opts
            )
            if isinstance(one.type, click.Choice):
                yield from (f"command {name} {one.opts[-1]} {choice}" for choice in one.type.choices)
    if isinstance(group, click.Group):
        context = click.Context(group)
        for each in group.list_commands(context):
            found = group.get_command(context, each)
            assert found is not None
            yield from commands(found, f"{name} {each}")


def pages(docs: Path) -> Iterator[str]:
    """Settings, exit statuses and the wire, which the docs list from the code."""
    for key, facts in re.findall(
        r"^### `([^`]+)`\n\n(.*)$", (docs / "reference/settings.md").read_text(), re.MULTILINE
    ):
        yield f"setting {key}"  # its range may grow
        yield from (f"setting {key}: {fact}" for fact in facts.split(" · ") if "by default" in fact or "FDN_" in fact)
        yield from (
            f"setting {key} can be {choice}" for choice in re.findall(r'`("[^`]*")`', facts.partition("one of")[2])
        )
    for status in re.findall(r"^\| (\d+ \| [\w ]+) \|", (docs / "reference/cli.md").read_text(), re.MULTILINE):
        yield f"exit status {status}"
    wire = (docs / "spec/0001-wire.md").read_text()
    for title in ("### 4.1 Kinds", "### 4.2 Meta"):
        part = wire.split(title)[1].split("\n##")[0]
        yield from (
            f"wire {title[8:]} {number} {name}"
            for number, name in re.findall(r"^\| *(\d+) *\| *`?([\w ]+)`? *\|", part, re.MULTILINE)
        )
    for row in re.findall(r"^\| (`fdn\.[^|]+) \|", wire, re.MULTILINE):
        yield from (f"system request {name}" for name in re.findall(r"`(fdn\.[\w.*]+)`", row))


def everything() -> list[str]:
    from fdn.cli.root import root

    lines = [*modules(), *what_nodes_give(), *commands(root, "fdn"), *pages(Path("docs"))]
    return sorted({re.sub(r" at 0x[0-9a-f]+", "", line) for line in lines})


if __name__ == "__main__":
    now = everything()
    if "--compare" in sys.argv:
        then = Path(sys.argv[sys.argv.index("--compare") + 1]).read_text().splitlines()
        gone = sorted(set(then) - set(now))
        print("\n".join(f"BROKEN {line}" for line in gone))
        print(
            f"{'broken' if gone else 'ok'}: {len(gone)} of {len(then)} lines are true no more, {len(set(now) - set(then))} are new"
        )
        sys.exit(bool(gone))
    print("\n".join(now))
