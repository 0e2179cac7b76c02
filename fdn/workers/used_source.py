"""The top-level statements that a function uses, in its module and in the application's modules that it imports.

They show a changed constant, class or helper module, which the function's bytecode does not. A variable counts by its
statement and not by its value, so `HOST = socket.gethostname()` is equal on all machines.
"""

import ast
import contextlib
import functools
import importlib.util
import sys
from collections.abc import Iterator
from types import FunctionType
from typing import Final, NamedTuple

from fdn.runtime.diagnostics.loaded_code import LOADED, ModuleSource, is_own_file

__all__ = ("used_statements",)

_DEFINITIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class _Statement(NamedTuple):
    text: str
    binds: frozenset[str]
    uses: frozenset[str]
    imports: tuple[str, ...]  # the possible names of modules


def used_statements(function: FunctionType) -> list[str]:
    """Return the sorted statements, without comments and line numbers. A name matches in each reached module."""
    package = str(function.__module__).partition(".")[0]
    unused = [*_statements_of(function.__globals__)]
    names = {function.__qualname__.partition(".")[0], "*"}
    modules = {function.__module__}
    texts = set()
    while used := [it for it in unused if it.binds & names]:
        unused = [it for it in unused if not it.binds & names]
        for statement in used:
            texts.add(statement.text)
            names |= statement.uses
            for name in {*statement.imports} - modules:
                modules.add(name)
                module = sys.modules.get(name)
                namespace = vars(module) if type(module) is type(sys) else {}
                if name.partition(".")[0] == package or is_own_file(str(namespace.get("__file__"))):
                    unused += _statements_of(namespace)
    return sorted(texts)


def _statements_of(namespace: dict[str, object]) -> tuple[_Statement, ...]:
    path = namespace.get("__file__")
    source = LOADED.at(path) if isinstance(path, str) else None
    return _parsed(source, str(namespace.get("__package__") or "")) if source else ()


@functools.lru_cache(maxsize=256)
def _parsed(source: ModuleSource, package: str) -> tuple[_Statement, ...]:
    try:
        return tuple(_statement(it, package) for top in ast.parse(source.text).body for it in _parts(top))
    except SyntaxError, ValueError, RecursionError:  # the file has changed since its import, or is too deep
        return ()


def _parts(statement: ast.stmt) -> Iterator[ast.stmt]:
    """Yield a statement, or one import for each name of a `from` import. Skip the block of the main program."""
    match statement:
        case ast.ImportFrom():
            yield from (ast.ImportFrom(statement.module, [it], statement.level) for it in statement.names)
        case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
            pass
        case _:
            yield statement


def _statement(statement: ast.stmt, package: str) -> _Statement:
    binds: set[str] = set()
    uses: set[str] = set()
    imports: list[str] = []
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                binds.add(name)
            case ast.Name(id=name) | ast.Attribute(attr=name):
                uses.add(name)
            case ast.alias(name=name):
                binds.add(node.asname or name.partition(".")[0])
                uses.add(name)
            case ast.Import():
                imports += [it.name for it in node.names]
            case ast.ImportFrom():
                with contextlib.suppress(ImportError):  # a relative import outside a package
                    module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                    imports += [module, *(f"{module}.{it.name}" for it in node.names)]
    if isinstance(statement, _DEFINITIONS):  # an import inside a function may have run on only some nodes
        binds, imports = {statement.name}, []
    return _Statement(ast.dump(statement), frozenset(binds), frozenset(uses), tuple(imports))
