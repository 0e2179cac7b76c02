"""Generates the API reference from signatures and docstrings.

The page covers every exported name, and every class that a public method or field can return.
"""

import ast
import enum
import functools
import importlib
import inspect
import re
import sys
import textwrap
import typing
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import fdn
from tools.docs.face_types import bound_variables
from tools.testing.public_modules import PUBLIC_MODULES

__all__ = ("FieldEntry", "entries", "fields_of", "members_of", "page")

_PACKAGES: Final = ("fdn", "fdn.sync", "fdn.testing", "fdn.types")
_SECTIONS: Final = ("Args", "Returns", "Raises", "Yields")
_ENTRY: Final = re.compile(r"^(\*{0,2}[\w.]+): (.*)$")
_ATTRIBUTES: Final = re.compile(r"\n+Attributes:((?:\n {4}.*)+)")
_PROTOCOLS: Final = {"__aenter__": "async with", "__enter__": "with", "__aiter__": "async for", "__next__": "for"}
_OWN_PAGES: Final = {"Settings": "settings.md", "NodeStats": "stats.md", "Fact": "facts.md"}
_LATE_EXPORTS: Final = ("Actors", "CodeIndex", "Healing", "Models", "ProblemReader", "SelfTuning")
_PROPERTIES: Final = (property, functools.cached_property)
_HEAD: Final = """# API

This page lists every public class, function, method and field. A duration is a number of seconds, or text such as
`"250ms"`. [Nodes and clients](nodes-and-clients.md) compares the four entry points. [Errors](errors.md),
[settings](settings.md), [facts](facts.md) and [counters](stats.md) have their own pages.

Only these modules are public. All others may change in any release, also if an import of them works.
A program that follows the last release's manual keeps working, or the changelog has its upgrade step.
"""


class FieldEntry(NamedTuple):
    """A field of a class, as its source spells it."""

    annotation: str = ""
    default: str = ""
    text: str = ""


def page() -> Iterator[str]:
    """Yield the page in pieces."""
    yield _HEAD
    yield "| Module | Offers |\n|---|---|"
    yield from (f"| `{module}` | {offer} |" for module, offer in PUBLIC_MODULES.items())
    yield ""
    yield "| Name | Summary |\n|---|---|"
    for name, value in entries().items():
        summary = " ".join(_doc(value).partition("\n\n")[0].split()).partition(". ")[0].removesuffix(".")
        yield f"| [`{name}`](#{name.lower().replace('.', '')}) | {_cell(summary)}. |"
    for name, value in entries().items():
        yield f"\n## `{name}`"
        if inspect.isclass(value):
            yield from _class(name, value)
        else:
            yield f"\n`{_call(name, value)}`\n\n{_prose(_doc(value))}"
    for name, value in entries().items():  # links to these headings are released
        path = f"{value.__module__}.{value.__name__}"
        if path.startswith("fdn.services.") and (name.startswith("fdn.types.") or value.__name__ in _LATE_EXPORTS):
            yield f"\n## `{path}`\n\nA longer name of [`{name}`](#{name.lower().replace('.', '')})."


@functools.cache
def entries() -> dict[str, Any]:
    """Return all documented objects by import path: the exported names, then the classes that they return."""
    found = {}
    for package in _PACKAGES:
        module = importlib.import_module(package)
        for name in sorted(module.__all__, key=str.lower):
            value = getattr(module, name)
            if value is fdn.Error or not (inspect.isclass(value) and issubclass(value, fdn.Error)):
                found[f"{package}.{name}"] = value
    known = [*found.values()]
    for value in known:  # the list grows
        if inspect.isclass(value) and value.__name__ not in _OWN_PAGES and value is not fdn.App:
            known += [each for each in dict.fromkeys(_returned_by(value)) if each not in known]
    return found | dict(sorted((f"{cls.__module__}.{cls.__name__}", cls) for cls in known[len(found) :]))


def members_of(cls: type) -> dict[str, Any]:
    """Return the public methods and properties of a class, including those that it inherits from fdn."""
    names = [name for base in _bases(cls) for name in vars(base) if name[0] != "_" and hasattr(cls, name)]
    found = {name: inspect.getattr_static(cls, name) for name in names}  # `hasattr` has made the lazy members
    return {
        name: member if isinstance(member, _PROPERTIES) else getattr(cls, name)
        for name, member in sorted(found.items())
        if inspect.isfunction(member) or isinstance(member, (*_PROPERTIES, classmethod, staticmethod))
    }


def fields_of(cls: type) -> dict[str, FieldEntry]:
    """Return the declared fields, the enum members, and the attributes that `__init__` sets."""
    found: dict[str, FieldEntry] = {}
    for base in _bases(cls):
        lines, tree = _source(base.__module__)
        body = next(node.body for node in tree.body if isinstance(node, ast.ClassDef) and node.name == base.__name__)
        for node in body:
            if isinstance(node, ast.AnnAssign | ast.Assign):
                name = ast.unparse(node.target if isinstance(node, ast.AnnAssign) else node.targets[0])
                if name.startswith("_"):
                    continue
                annotation = ast.unparse(node.annotation).strip("'") if isinstance(node, ast.AnnAssign) else ""
                found[name] = FieldEntry(annotation, _default(base, name, node.value), _comment(lines, node.lineno))
            elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
                for each in ast.walk(node):
                    match each:
                        case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                            found.setdefault(each.attr, FieldEntry())
        if section := _ATTRIBUTES.search(_doc(base)):
            for name, text in re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section[1], re.MULTILINE):
                found[name] = found.get(name, FieldEntry())._replace(text=" ".join(text.split()))
    members = members_of(cls)
    return {name: field for name, field in found.items() if name[0] != "_" and name not in members and name != "KEY"}


def _class(name: str, cls: type) -> Iterator[str]:
    doc = _doc(cls)
    if (
        "\nArgs:" in doc and name.rpartition(".")[0] in _PACKAGES
    ):  # only a class that users construct documents its arguments
        yield f"\n`{_call(name, cls)}`"
    yield f"\n{_prose(_ATTRIBUTES.sub('', doc))}"
    if uses := [f"`{statement}`" for method, statement in _PROTOCOLS.items() if hasattr(cls, method)]:
        yield f"\nSupports {' and '.join(uses)}."
    if own_page := _OWN_PAGES.get(cls.__name__):
        yield f"\n[{own_page}]({own_page}) lists the fields."
    elif fields := fields_of(cls):
        is_enum = issubclass(cls, enum.Enum) and len(cls) > 0
        yield "\n| Member | Value | Meaning |" if is_enum else "\n| Field | Type | Default | Meaning |"
        yield "|---" * (4 - is_enum) + "|"
        for field, (annotation, default, text) in fields.items():
            code = (field, default) if is_enum else (field, annotation, default)
            yield "| " + " | ".join(map(_cell, [*(each and f"`{each}`" for each in code), text])) + " |"
    for attribute, member in members_of(cls).items():
        call = _call(f"{name}.{attribute}", member)
        for variable, kind in bound_variables(cls).items():
            call = re.sub(rf"\b{variable}\b", kind, call)
        yield f"\n### `{call}`\n\n{_prose(inspect.getdoc(member) or '')}"


def _call(name: str, member: Any) -> str:
    """Format a signature with its defaults and result type."""
    result = "" if inspect.isclass(member) else _result(member)
    if isinstance(member, _PROPERTIES):
        return name if result in ("", "Any") else f"{name}: {result}"
    signature = inspect.signature(member)
    if any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values()):
        forms = map(inspect.signature, reversed(typing.get_overloads(member)))  # `**options` is the widest overload
        signature = max(forms, key=lambda each: len(each.parameters), default=signature)
    kept = [each.replace(annotation=each.empty) for key, each in signature.parameters.items() if key != "self"]
    parameters = re.sub(r" at 0x[0-9a-f]+", "", str(inspect.Signature(kept))).replace("=Ellipsis", "=...")
    result, awaited = re.subn(r"^(?:Awaitable\[|Coroutine\[\w+, \w+, )(.*)\]$", r"\1", result)
    blocks = name.startswith("fdn.sync.") and hasattr(member, "__wrapped__")  # its source is the asyncio form
    prefix = "async " if not blocks and (awaited or inspect.iscoroutinefunction(_function(member))) else ""
    is_plain = result in ("", "Any", "None") or blocks
    return f"{prefix}{name}{parameters}" + ("" if is_plain else f" -> {result}")


def _function(member: Any) -> Any:
    return inspect.unwrap(getattr(member, "fget", None) or getattr(member, "func", member))


def _result(member: Any) -> str:
    """Return the result annotation as the source spells it, which is equal on all Python versions."""
    node = ast.parse(textwrap.dedent(inspect.getsource(_function(member)))).body[0]
    if isinstance(node, ast.ClassDef):  # a part's handle
        return node.name
    returns = getattr(node, "returns", None)
    return "" if returns is None else ast.unparse(returns).strip("'")


def _returned_by(cls: type) -> Iterator[type]:
    members = [*members_of(cls).values(), *filter(None, [getattr(cls, "__anext__", None)])]
    members += [form for member in members for form in typing.get_overloads(_function(member))]
    annotations = [(_function(member).__module__, _result(member)) for member in members]
    annotations += [(cls.__module__, field.annotation) for field in fields_of(cls).values()]
    for module, annotation in annotations:
        for word in re.findall(r"\b[A-Z]\w+", annotation):
            found = _resolve(module, word)
            if inspect.isclass(found) and found.__module__.startswith("fdn.") and not issubclass(found, Exception):
                yield found


@functools.cache
def _resolve(module: str, name: str) -> Any:
    """Look a name up in a module, or among its imports for type checkers."""
    if hasattr(sys.modules[module], name):
        return getattr(sys.modules[module], name)
    for node in ast.walk(_source(module)[1]):
        if isinstance(node, ast.ImportFrom) and node.module and any(each.name == name for each in node.names):
            is_stub = node.module == "fdn.face_types"
            return None if is_stub else getattr(importlib.import_module(node.module), name)
    return None


def _bases(cls: type) -> list[type]:
    return [base for base in reversed(cls.__mro__) if base.__module__.startswith("fdn.")]


@functools.cache
def _source(module: str) -> tuple[list[str], ast.Module]:
    text = inspect.getsource(sys.modules[module])
    return text.splitlines(), ast.parse(text)


def _default(cls: type, name: str, written: ast.expr | None) -> str:
    if isinstance(written, ast.Name):
        value = getattr(sys.modules[cls.__module__], written.id)
        return repr(dict(value) if hasattr(value, "keys") else value)
    if isinstance(written, ast.Call) and (field := getattr(cls, "__dataclass_fields__", {}).get(name)):
        return repr(field.default_factory() if callable(field.default_factory) else field.default)
    match written:
        case ast.Call(func=ast.Attribute(attr="field"), keywords=[ast.keyword(arg="default", value=value), *_]):
            return ast.unparse(value)  # a Struct's field with another name on the wire
    return "" if written is None else ast.unparse(written)


def _comment(lines: list[str], number: int) -> str:
    """Return the comment at the end of a line, or else the comment lines above it."""
    first = number - 1
    while lines[first - 1].lstrip().startswith("#"):
        first -= 1
    return lines[number - 1].partition("  # ")[2] or " ".join(line.lstrip("# ") for line in lines[first : number - 1])


def _doc(value: Any) -> str:
    return inspect.cleandoc(value.__doc__ or "")


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


def _prose(doc: str) -> str:
    """Convert a docstring to Markdown. Its examples are fragments, so the page shows them as text."""
    lines: list[str] = []
    section = ""
    for line in doc.replace("```python", "```text").splitlines():
        head = line.strip().removesuffix(":")
        if line.strip() == f"{head}:" and head.split(" (")[0] in _SECTIONS:
            section = head
            lines += [f"**{head}**", ""]
            continue
        if section and line.startswith("    "):
            entry = _ENTRY.match(line[4:])
            if entry and section != "Returns":
                lines.append(f"- `{entry[1]}`: {entry[2]}")
            else:
                lines.append(f"  {line.strip()}" if lines and lines[-1].startswith(("- ", "  ")) else line.strip())
            continue
        section = section if not line.strip() else ""
        lines.append(line)
    return "\n".join(lines).strip()
