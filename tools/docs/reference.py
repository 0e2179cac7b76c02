"""Generates the reference pages from the code: API, settings, commands, errors, facts, counters.

The description of a setting or a counter is its comment in the source, so that it is written only once. This module
imports fdn, so `tools docs` imports it only inside `.venv`.
"""

import ast
import dataclasses
import difflib
import functools
import inspect
import io
import textwrap
import tokenize
import typing
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click

import fdn
import fdn.events.delivery.acked_delivery
import fdn.registry.resilience.resilient_caller
import fdn.runtime.control.control_interface
from fdn import errors, settings
from fdn.cli import exit_codes
from fdn.cli.examples import examples_of
from fdn.cli.root import root as command_root
from fdn.parts import resolve
from fdn.runtime.diagnostics import facts
from fdn.settings import config_file
from fdn.settings.node import part_sections
from fdn.values import units
from fdn.verbs.stats import NodeStats
from tools.docs import api_reference, face_types
from tools.docs.word_count import GENERATED_MARK

__all__ = ("FOLDER", "differences", "pages", "write")

FOLDER: Final = "docs/reference"
_KINDS: Final[dict[Any, str]] = {
    float: "number",
    int: "whole number",
    str: "string",
    bool: "true or false",
    tuple[str, ...]: "list of strings",
}


@functools.cache
def pages() -> Mapping[str, str]:
    """Return every page and type stub, by its path from the root of the checkout."""
    made = {
        "api": api_reference.page(),
        "settings": _settings(),
        "cli": _cli(),
        "errors": _errors(),
        "facts": _facts(),
        "stats": _stats(),
    }
    bodies = {name: "\n".join(lines).strip() for name, lines in made.items()}
    texts = {f"{FOLDER}/{name}.md": f"{GENERATED_MARK}\n\n{body}\n" for name, body in bodies.items()}
    return texts | {face_types.PATH: face_types.stub(), face_types.TYPES_PATH: face_types.types_stub()}


def write(root: Path) -> list[str]:
    """Bring the pages up to date. Returns the paths of those that changed."""
    changed = []
    for path, text in pages().items():
        target = root / path
        if not target.exists() or target.read_text(encoding="utf-8") != text:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text, encoding="utf-8")
            changed.append(path)
    return changed


def differences(root: Path) -> str:
    """What `write` would change, as a diff; empty when the pages are up to date."""
    lines: list[str] = []
    for path, text in pages().items():
        target = root / path
        held = target.read_text(encoding="utf-8") if target.exists() else ""
        lines += difflib.unified_diff(
            held.splitlines(), text.splitlines(), path, f"{path} (from the code)", lineterm=""
        )
    return "\n".join(lines)


# -- settings


def _settings() -> Iterator[str]:
    yield "# Settings"
    yield ""
    yield (
        "Strongest first: flag, `FDN_*` variable, context, `./fdn.toml`, `/etc/fdn/fdn.toml`, default. In files and\n"
        'variables, seconds may be durations (`"250ms"`, `"1m30s"`) and bytes sizes (`"64KiB"`). In Python they\n'
        'are arguments: `fdn.Node(cluster="shop")`, `fdn.Node(settings=fdn.Settings(...))`.'
    )
    yield from ("", "## Top level")
    yield from _settings_of(settings.Settings)
    for field in dataclasses.fields(settings.Settings):
        if isinstance(field.type, type) and dataclasses.is_dataclass(field.type):
            yield from ("", f"## `[{field.name}]`", "", _first_paragraph(field.type).partition(": ")[2])
            yield from _settings_of(field.type)
    for name, reference in part_sections().items():
        yield from ("", f"## `[{name}]`", "", _first_paragraph(resolve(reference)).partition(": ")[2])
        yield from _settings_of(resolve(reference))
    for section, table in settings.TABLES.items():
        yield from ("", f"## `[{section}.NAME]`", "", _first_paragraph(table).partition(": ")[2])
        yield from _settings_of(table)


def _settings_of(section: type) -> Iterator[str]:
    notes = _leading_comments(section)
    prefix = f"{section.KEY}." if section.KEY else ""  # type: ignore[attr-defined]  # a section of Settings has one
    for field in dataclasses.fields(section):
        if field.type not in _KINDS:  # a section
            continue
        key = f"{prefix}{field.name}"
        facts_of_it = [
            _KINDS[field.type],
            _default(key, field),
            *_range(key, field),
            f"`{config_file.variable_of(key)}`",
        ]
        yield from ("", f"### `{key}`", "", " · ".join(facts_of_it), "", notes[field.name])


def _default(key: str, field: "dataclasses.Field[Any]") -> str:
    value: Any = field.default
    match value:
        case "" | ():
            return "empty by default"
        case bool():
            shown = str(value).lower()
        case str():
            shown = f'"{value}"'
        case _:
            shown = _number(key, value)
    return f"`{shown}` by default"


def _range(key: str, field: "dataclasses.Field[Any]") -> Iterator[str]:
    if "low" in field.metadata:
        yield f"{_number(key, field.metadata['low'])} to {_number(key, field.metadata['high'])}"
    if "choices" in field.metadata:
        yield "one of " + ", ".join(f'`"{choice}"`' for choice in field.metadata["choices"] if choice)


def _number(key: str, value: int | float) -> str:
    if "_bytes" in key:
        return units.format_size(int(value))
    return f"{value:g}" if isinstance(value, float) else str(value)


# -- commands


def _cli() -> Iterator[str]:
    yield from ("# Commands", "", inspect.cleandoc(command_root.help or ""), "")
    yield "These options may stand before or after a command's name:"
    yield ""
    context = click.Context(command_root, info_name="fdn")
    yield from _options(command_root)
    shared = {opt for param in command_root.params for opt in param.opts}
    for name in command_root.list_commands(context):
        command = command_root.get_command(context, name)
        assert command is not None
        yield from _command(command, click.Context(command, info_name=name, parent=context), shared)
    yield from ("", "## Exit status", "", "| status | name | when |", "|---|---|---|")
    notes = _trailing_comments(exit_codes.ExitCode)
    for code in exit_codes.ExitCode:
        raised = [f"`{name}`" for name in errors.__all__ if getattr(getattr(errors, name), "code", None) == code]
        when = "; ".join(part for part in (notes.get(code.name, ""), ", ".join(raised)) if part)
        yield f"| {int(code)} | {code.name.lower().replace('_', ' ')} | {when} |"


def _command(command: click.Command, context: click.Context, shared: set[str]) -> Iterator[str]:
    if command.hidden:
        return
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from _command(inner, click.Context(inner, info_name=name, parent=context), shared)
        return
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    yield from ("", f"## `{context.command_path}`", "", "```text", usage, "```", "")
    yield "\n".join(line.strip() for line in (command.help or "").splitlines()).strip()
    own = list(_options(command, shared))
    if own:
        yield ""
        yield from own
    lines = examples_of(command)
    if lines:
        yield from ("", "```sh", *lines, "```")


def _options(command: click.Command, without: set[str] = frozenset()) -> Iterator[str]:  # type: ignore[assignment]
    for param in command.params:
        if not isinstance(param, click.Option) or param.hidden or without & {*param.opts}:
            continue
        # Not click's own rendering, which differs from release to release.
        flags = " / ".join(", ".join(names) for names in (param.opts, param.secondary_opts) if names)
        default = param.default if isinstance(param.default, str | int | float) and not param.is_flag else None
        text = " ".join(filter(None, (param.help, f"(default {default})" if default not in (None, "") else "")))
        yield f"- `{f'{flags} {_metavar(param)}'.strip()}`: {text}".rstrip(": ")


def _metavar(param: click.Option) -> str:
    if param.is_flag or param.count:
        return ""
    if isinstance(param.type, click.Choice):
        return "|".join(map(str, param.type.choices))
    name = "N" if isinstance(param.type, click.IntRange) else param.type.name.strip("_").upper()
    return param.metavar or name


# -- errors


def _errors() -> Iterator[str]:
    yield "# Errors"
    yield ""
    intro, drawing, rest = inspect.cleandoc(errors.__doc__ or "").split("\n\n", 2)
    yield from (intro, "", "```text", textwrap.dedent(drawing), "```", "", rest)
    kinds = {name for name in fdn.__all__ if _is_error(getattr(fdn, name))}
    for name in sorted(kinds):
        yield from ("", f"## `{name}`", "", *_docstring(getattr(fdn, name)))


def _is_error(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, errors.Error)


# -- facts


def _facts() -> Iterator[str]:
    yield "# Facts"
    yield ""
    yield (
        "`async for fact in node.facts()` yields one value per change of state, as this node sees it, from the call\n"
        "on. They come from `fdn.runtime.diagnostics.facts`. Each also has `at`: loop time in seconds.\n"
        "When a fact about a member arrives, `node.members()` already shows that change or a later one.\n"
        "A fact can come earlier while the node stops, or when 8,192 facts wait for one view."
    )
    for name in facts.__all__:
        cls = getattr(facts, name)
        if isinstance(cls, type) and issubclass(cls, facts.Fact) and cls is not facts.Fact:
            yield from ("", f"## `{name}`", "", *_docstring(cls), "", *_fields(cls))


# -- counters


def _stats() -> Iterator[str]:
    yield "# Counters"
    yield ""
    yield (
        "`await node.stats()` returns one frozen snapshot. Counters count from the node's start, or from the making\n"
        "of the connection or listener that they belong to. `dataclasses.asdict` makes plain values of it."
    )
    yield from _component("stats", NodeStats, set())


def _component(path: str, cls: type, seen: set[type]) -> Iterator[str]:
    if cls in seen:
        return
    seen.add(cls)
    yield from ("", f"## `{path}`", "", *_docstring(cls), "", *_fields(cls))
    for name, hint in typing.get_type_hints(cls).items():
        inner, step = hint, name
        if typing.get_origin(hint) is not None and typing.get_args(hint):
            inner, step = typing.get_args(hint)[-1], f"{name}[...]"
        if isinstance(inner, type) and inner.__name__.endswith("Stats"):
            yield from _component(f"{path}.{step}", inner, seen)


# -- reading the source


def _fields(cls: type) -> Iterator[str]:
    """The fields of a class that are not its base's, as a list."""
    notes = _trailing_comments(cls)
    for name, node in _members(cls):
        assert isinstance(node, ast.AnnAssign)
        written = node.annotation
        kind = str(written.value).rpartition(".")[2] if isinstance(written, ast.Constant) else ast.unparse(written)
        yield f"- `{name}`: {kind}" + (f"; {notes[name]}" if name in notes else "")


def _docstring(cls: type) -> Iterator[str]:
    """The docstring, with the entries of its `Attributes:` as a list."""
    body, _, attributes = inspect.cleandoc(cls.__doc__ or "").partition("\n\nAttributes:\n")
    yield body.strip()
    if attributes:
        yield ""
    entry = ""
    for line in [*textwrap.dedent(attributes).splitlines(), ""]:
        if line.startswith(" ") and entry:
            entry += " " + line.strip()
            continue
        if entry:
            name, _, text = entry.partition(": ")
            yield f"- `{name}`: {text}"
        entry = line


def _first_paragraph(cls: type) -> str:
    return inspect.cleandoc(cls.__doc__ or "").partition("\n\n")[0]


def _leading_comments(cls: type) -> dict[str, str]:
    """The comment lines right above each field."""
    lines = _source(cls).splitlines()
    notes = {}
    for name, node in _members(cls):
        begin = node.lineno
        while lines[begin - 2].strip().startswith("#"):
            begin -= 1
        notes[name] = "\n".join(line.strip().removeprefix("#").strip() for line in lines[begin - 1 : node.lineno - 1])
    return notes


def _trailing_comments(cls: type) -> dict[str, str]:
    """The comment at the end of each field's line, and of the lines of comment that continue it."""
    comments = {
        token.start[0]: token.string.lstrip("# ")
        for token in tokenize.generate_tokens(io.StringIO(_source(cls)).readline)
        if token.type == tokenize.COMMENT
    }
    return {name: comments[node.lineno] for name, node in _members(cls) if node.lineno in comments}


def _members(cls: type) -> Iterator[tuple[str, ast.Assign | ast.AnnAssign]]:
    """Each field of a class, or each member of an enum, and where it stands."""
    definition = ast.parse(_source(cls)).body[0]
    assert isinstance(definition, ast.ClassDef)
    for node in definition.body:
        if isinstance(node, ast.AnnAssign | ast.Assign):
            target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
            if isinstance(target, ast.Name):
                yield target.id, node


@functools.cache
def _source(cls: type) -> str:
    return textwrap.dedent(inspect.getsource(cls))
