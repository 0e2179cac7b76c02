"""Reduces the unpacked tests of a release to those that use only public names.

The unit is a top-level statement. A statement depends on each statement that binds one of its names: in its own file,
in an imported test module, or as a fixture in a `conftest.py`. A test is private if any statement on which it depends
imports an inner name of fdn, or reads an attribute that begins with an underscore.

Private tests become blank lines, so that line numbers stay those of the release. So does whatever depends on an inner
name that today's product lacks, because one failed import would take the file's public tests with it.
"""

import ast
import collections
import copy
import dataclasses
import importlib
import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from tools.testing.public_modules import is_public

__all__ = ("PRODUCT", "keep_public")

PRODUCT: Final = ("fdn", "transports", "topologies", "consensus")
_PRIVATE_NAME: Final = re.compile(r"_(?!_|exit$|replace$|asdict$)\w+")


@dataclasses.dataclass(eq=False, slots=True)
class _Statement:
    """A top-level statement of a test module, and the statements that depend on it."""

    file: Path
    syntax: ast.stmt
    parts: list[ast.AST]  # all nodes of `syntax`, because a walk is slow
    users: list["_Statement"] = dataclasses.field(default_factory=list)

    @property
    def is_test(self) -> bool:
        return self.file.name.startswith("test_") and getattr(self.syntax, "name", "").startswith(("test_", "Test"))


def keep_public(tree: Path) -> dict[str, int]:
    """Edit the tests in `tree`, which still holds the release's product. Return each file's number of public tests."""
    statements = _read(tree)
    reference = (tree / "docs/reference/api.md").read_text(encoding="utf-8")
    documented = set(re.findall(r"^## `fdn\.(\w+)`", reference, re.MULTILINE))

    def is_inner(module: str, name: str) -> bool:
        if module.partition(".")[0] not in PRODUCT:
            return module.partition(".")[0] == "tools" and not module.startswith("tools.testing")
        path = tree.joinpath(*module.split("."), name)
        if name and (path.is_dir() or path.with_suffix(".py").exists()):
            module = f"{module}.{name}"
        return name.startswith("_") or not (is_public(module) or name in documented)

    def is_private(parts: list[ast.AST]) -> bool:
        return any(is_inner(*it) for it in _imports(parts)) or any(map(_reaches_inside, parts))

    def is_gone(parts: list[ast.AST]) -> bool:
        return any(is_inner(*it) and not _exists(*it) for it in _imports(parts))

    private = _with_users(statements, is_private)
    unwanted = {it for it in private if it.is_test} | _with_users(statements, is_gone)
    for file, of_file in itertools.groupby(statements, lambda it: it.file):
        _blank(file, list(of_file), unwanted)
    public = (it for it in statements if it.is_test and it not in private)
    return collections.Counter(it.file.relative_to(tree).as_posix() for it in public)


def _read(tree: Path) -> list[_Statement]:
    """Return the statements of all test modules, each with its users."""
    statements = []
    binders: dict[tuple[Path, str], list[_Statement]] = collections.defaultdict(list)
    for file in sorted((tree / "tests").rglob("*.py")):
        for syntax in _with_single_imports(ast.parse(file.read_bytes()).body):
            statements.append(_Statement(file, syntax, list(ast.walk(syntax))))
            for name in (*_bound_names(syntax), ""):  # the empty name stands for the whole module
                binders[file, name].append(statements[-1])
    for statement in statements:
        for need in set(_needs(tree, statement)):
            for binder in binders.get(need, ()):
                binder.users.append(statement)
    return statements


def _with_single_imports(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield one statement for each name of an import, so that an inner name leaves its neighbours public."""
    for syntax in body:
        if isinstance(syntax, ast.ImportFrom):
            for name in syntax.names:
                single = copy.copy(syntax)
                single.names = [name]
                yield single
        else:
            yield syntax


def _bound_names(syntax: ast.stmt) -> list[str]:
    match syntax:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return [syntax.name]
        case ast.Import() | ast.ImportFrom():
            return [it.asname or it.name.partition(".")[0] for it in syntax.names]
    return [it.id for it in ast.walk(syntax) if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)]


def _needs(tree: Path, statement: _Statement) -> Iterator[tuple[Path, str]]:
    """Yield the file and name of everything that a statement may refer to."""
    syntax = statement.syntax
    yield from ((statement.file, it.id) for it in statement.parts if isinstance(it, ast.Name))
    if isinstance(syntax, ast.FunctionDef | ast.AsyncFunctionDef) and (statement.is_test or syntax.decorator_list):
        homes = [statement.file, *(folder / "conftest.py" for folder in statement.file.parents)]
        yield from ((home, fixture.arg) for home in homes for fixture in syntax.args.args)
    for module, name in _imports(statement.parts):
        path = tree.joinpath(*module.split("."))
        yield path.with_suffix(".py"), name
        yield path / f"{name}.py", ""


def _imports(parts: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each import. The name of a whole module is empty."""
    for inner in parts:
        if isinstance(inner, ast.Import):
            yield from ((it.name, "") for it in inner.names)
        elif isinstance(inner, ast.ImportFrom) and inner.module:
            yield from ((inner.module, it.name) for it in inner.names)


def _reaches_inside(syntax: ast.AST) -> bool:
    """Return whether an expression reads a private attribute of another object, or patches a name inside fdn."""
    match syntax:
        case ast.Attribute(value=ast.Name(id="self" | "cls" | "sys")):
            return False
        case ast.Attribute(attr=name):
            return bool(_PRIVATE_NAME.fullmatch(name))
        case ast.Call(func=ast.Attribute(attr="setattr" | "patch"), args=arguments):
            texts = (it.value for it in arguments[:2] if isinstance(it, ast.Constant) and isinstance(it.value, str))
            return any(text.startswith(("fdn.", "_")) for text in texts)
    return False


def _exists(module: str, name: str) -> bool:
    """Return whether today's product has a name. The release's tools count as gone, because they import inner names."""
    if module.partition(".")[0] not in PRODUCT:
        return False
    try:
        if not hasattr(importlib.import_module(module), name or "__name__"):
            importlib.import_module(f"{module}.{name}")
    except ImportError:
        return False
    return True


def _with_users(statements: Iterable[_Statement], matches: Callable[[list[ast.AST]], bool]) -> set[_Statement]:
    """Return the statements that match, and all that depend on them."""
    found = set()
    waiting = [it for it in statements if matches(it.parts)]
    while waiting:
        statement = waiting.pop()
        if statement not in found:
            found.add(statement)
            waiting += statement.users
    return found


def _blank(file: Path, statements: list[_Statement], unwanted: set[_Statement]) -> None:
    """Blank the lines of a file's unwanted statements. The wanted names of an import stay, on its first line."""
    lines = file.read_bytes().splitlines()
    for syntax in (it.syntax for it in statements if it in unwanted):
        first = min(it.lineno for it in (syntax, *getattr(syntax, "decorator_list", ())))
        last = syntax.end_lineno or first
        kept = (ast.unparse(it.syntax) for it in statements if it.syntax.lineno == first and it not in unwanted)
        lines[first - 1 : last] = ["; ".join(kept).encode(), *[b""] * (last - first)]
    file.write_bytes(b"".join(line + b"\n" for line in lines))
