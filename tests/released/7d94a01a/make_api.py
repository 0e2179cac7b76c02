"""Lists the public interface of fdn, one thing a line: make_api.py --without OLDER_API_TXT... (once for each) > api.txt

With `--compare api.txt` it prints the lines of that file that are true no more, and ends with 1 if there are any: names that
are gone, parameters that changed their place, kind or default, commands and flags, settings and their defaults, numbers
on the wire. System requests and the gateway's routes are asked of a running node. New lines are additions, and no break.

It reads the docs of the checkout that fdn is installed from, or else those of the current folder.
"""

import ast
import asyncio
import dataclasses
import enum
import importlib
import importlib.util
import inspect
import itertools
import json
import logging
import os
import re
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from cluster import free_ports

import fdn

DUNDERS = {"__aenter__", "__enter__", "__aiter__", "__iter__", "__await__", "__getitem__", "__len__"}
# Only fdn makes objects of these classes, so their constructors may change.
INTERNAL = re.compile(r"fdn\.(Actors|CodeIndex|Healing|Models|ProblemReader|SelfTuning|TaskGroup) (takes|needs) ")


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


def what_the_reference_lists(docs: Path) -> Iterator[str]:
    """Classes without a public name, such as that of `node.actors`. A user never imports them, so they may move."""
    for path in re.findall(r"^## `(fdn\.services\.[\w.]+)`$", (docs / "reference/api.md").read_text(), re.MULTILINE):
        module, _, name = path.rpartition(".")
        yield from of(f"handed out {name}", getattr(importlib.import_module(module), name), made_by_users=False)


def foundation() -> Iterator[str]:
    module = importlib.import_module("fdn.foundation")
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.ismodule(value):
            yield f"fdn.foundation.{name} is there"
            for inner in getattr(value, "__all__", ()):
                yield from of(f"fdn.foundation.{name}.{inner}", getattr(value, inner))
        else:
            yield from of(f"fdn.foundation.{name}", value)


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
    for kind in re.findall(r"^\| (`\w+`(?:, `\w+`)*) \|", (docs / "reference/problems.md").read_text(), re.MULTILINE):
        yield from (f"problem {name}" for name in re.findall(r"\w+", kind))
    wire = (docs / "spec/0001-wire.md").read_text()
    for title in ("### 4.1 Kinds", "### 4.2 Meta"):
        part = wire.split(title)[1].split("\n##")[0]
        yield from (
            f"wire {title[8:]} {number} {name}"
            for number, name in re.findall(r"^\| *(\d+) *\| *`?([\w ]+)`? *\|", part, re.MULTILINE)
        )


# The names that the docs of 7d94a01a add to those of 453d22a0. A line comes out only if the running node knows it.
REQUESTS = {
    "task": "enqueue put ls counts pause forget update query",
    "actors": "show",
    "child": "spawn ls stop deaths",
}


async def what_a_node_answers(folder: Path) -> list[str]:
    lines: list[str] = []
    port = free_ports(1)[0]
    parts = {"gateway": {"listen": f"127.0.0.1:{port}"}}
    async with fdn.Node(name="n1", bind="tcp://127.0.0.1:0", data_dir=str(folder / "data"), parts=parts) as node:
        await node.submit("nobody", id="one")

        async def refusal(name: str) -> str:
            try:
                await node.ask("n1", name, 7, timeout=20)  # no request takes a number, so this changes nothing
            except fdn.Error as error:
                return type(error).__name__
            return ""

        unknown = await refusal("fdn.nothing.here")
        for name in (f"fdn.{part}.{verb}" for part, verbs in REQUESTS.items() for verb in verbs.split()):
            if await refusal(name) != unknown:
                lines.append(f"system request {name} is known")

        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with await asyncio.to_thread(opener.open, f"http://127.0.0.1:{port}/openapi.json", timeout=20) as answer:
            paths = json.load(answer)["paths"]
        for path, methods in paths.items():
            for method, route in methods.items():
                lines.append(f"gateway {method.upper()} {path}")
                lines += (
                    f"gateway {method.upper()} {path} takes {each['name']}"
                    for each in route.get("parameters", ())
                    if "name" in each
                )
    return lines


def integrations() -> Iterator[str]:
    """`fdn.types` only names classes. `fdn.sqlalchemy` is read as text, so that SQLAlchemy need not be installed."""
    yield from (f"fdn.types.{name} is there" for name in importlib.import_module("fdn.types").__all__)
    for name in importlib.import_module("fdn.django.outbox").__all__:
        yield from of(f"fdn.django.outbox.{name}", getattr(importlib.import_module("fdn.django.outbox"), name))
    source = ast.parse(Path(importlib.util.find_spec("fdn.sqlalchemy").origin).read_text())
    for kind in (each for each in source.body if isinstance(each, ast.ClassDef) and each.name == "TaskOutbox"):
        for method in (each for each in kind.body if isinstance(each, ast.FunctionDef)):
            if method.name == "__init__" or not method.name.startswith("_"):
                name, takes = f"fdn.sqlalchemy.TaskOutbox.{method.name}", method.args
                yield from (
                    f"{name} takes {place}. {each.arg}"
                    for place, each in enumerate(takes.posonlyargs + takes.args)
                    if place
                )
                yield from (f"{name} takes {each.arg}=" for each in takes.kwonlyargs)


def everything() -> list[str]:
    from fdn.cli.root import root

    checkout = Path(fdn.__file__).parents[1]
    docs = checkout / "docs" if (checkout / "docs/reference").is_dir() else Path("docs")
    for name in [name for name in os.environ if name.startswith("FDN_")]:
        del os.environ[name]
    logging.disable(logging.ERROR)
    lines = [
        *modules(),
        *foundation(),
        *what_the_reference_lists(docs),
        *commands(root, "fdn"),
        *pages(docs),
        *integrations(),
    ]
    with tempfile.TemporaryDirectory() as scratch:
        lines += asyncio.run(asyncio.wait_for(what_a_node_answers(Path(scratch)), 150))
    return sorted({re.sub(r" at 0x[0-9a-f]+", "", line) for line in lines if not INTERNAL.match(line)})


def lines_of(flag: str) -> set[str]:
    """A file that is not in the current folder is looked for beside this script."""
    files = [Path(value) for word, value in itertools.pairwise(sys.argv) if word == flag]
    found = [file if file.exists() else Path(__file__).parent / file for file in files]
    return {line for file in found for line in file.read_text().splitlines()}


if __name__ == "__main__":
    now = everything()
    if "--compare" in sys.argv:
        then = lines_of("--compare")
        gone = sorted(then - set(now))
        for line in gone:
            print(f"BROKEN {line}")
        print(f"{'broken' if gone or not then else 'ok'}: {len(gone)} of {len(then)} lines are true no more")
        sys.exit(bool(gone or not then))
    older = lines_of("--without")
    print("\n".join(line for line in now if line not in older))
