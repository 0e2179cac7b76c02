"""The variables of imported modules that the main program assigns, as in `settings.RATE = 2`.

A worker imports such a module itself, so it would compute with the value of the import. It gets the node's value
instead, if the main program's source has the assignment, and the worker's code reads the variable without assigning
it. Every other variable stays the worker's own, such as a connection or an id.
"""

import ast
import contextlib
import dis
import functools
import importlib
import sys
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, TypeGuard

from fdn.runtime.diagnostics.loaded_code import LOADED, is_own_file
from fdn.workers.code_digest import code_blocks, global_names, start_of

__all__ = ("ModuleVariable", "assign", "assigned_variables", "variables_read")

type ModuleVariable = tuple[ModuleType, str]


def assigned_variables() -> list[ModuleVariable]:
    """Return the variables of the application's modules that the script or the notebook assigns."""
    main = getattr(sys.modules.get("__main__"), "__dict__", {})
    cells = main.get("_ih")  # IPython's inputs
    sources = cells if type(cells) is list else [_script_source(str(main.get("__file__")))]
    found: dict[ModuleVariable, None] = {}
    for source in sources:
        for imported, root, *path, name in _assignments(str(source)):
            module = sys.modules.get(imported) or main.get(root)
            for attribute in path:
                module = vars(module).get(attribute) if _is_module(module) else None
            if _is_module(module) and _is_own(vars(module)) and name in vars(module):
                found[module, name] = None
    return [*found]


def variables_read(variables: Iterable[ModuleVariable], roots: Iterable[object]) -> list[ModuleVariable]:
    """Return those of `variables` that the application's code reads and never assigns, from `roots` on.

    `roots` are functions and classes.
    """
    read, stored = set[tuple[int, str]](), set[tuple[int, str]]()
    pending, seen = [*roots], dict[int, object]()
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        pending += _parts_of(value)
        if type(value) is FunctionType and _is_own(value.__globals__):
            names, attributes = _names_in(value.__code__)
            assigned = [it for root, it in attributes if _is_module(value.__globals__.get(root))]
            stored.update((id(value.__globals__), it) for it in global_names(value)[1])
            # A module that the function imports itself is in none of its variables.
            imported = (sys.modules[it] for it in names if it in sys.modules)
            for namespace in _namespaces(value.__globals__, names, [*imported, *_parts_of(value)]):
                read.update((id(namespace), it) for it in names)
                stored.update((id(namespace), it) for it in assigned)
                pending += [namespace[it] for it in names if it in namespace]
    read -= stored
    return [(module, name) for module, name in variables if (id(vars(module)), name) in read]


def assign(values: Iterable[tuple[str, str, Any]]) -> None:
    """Give the variables in this process the node's values. Each item has a module's name, a name and a value."""
    for module, name, value in values:
        setattr(importlib.import_module(module), name, value)


@functools.cache
def _script_source(path: str) -> str:
    source = LOADED.at(path) if is_own_file(path) else None
    return source.text if source else ""


@functools.cache
def _assignments(source: str) -> list[tuple[str, ...]]:
    """Return each dotted name that a source assigns, after the module that its first part imports, if any."""
    try:
        nodes = [*ast.walk(ast.parse(source))]
    except SyntaxError, ValueError, RecursionError:
        return []
    imports: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            imports |= {it.asname or it.name: it.name for it in node.names}
            imports |= {(top := it.name.partition(".")[0]): top for it in node.names if not it.asname}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imports |= {it.asname or it.name: f"{node.module}.{it.name}" for it in node.names}
    targets = (it for it in nodes if isinstance(it, ast.Attribute) and isinstance(it.ctx, ast.Store))
    paths = (ast.unparse(it).split(".") for it in targets)
    return [(imports.get(it[0], ""), *it) for it in paths if it[0] != "self"]


@functools.lru_cache(maxsize=4096)
def _names_in(code: CodeType) -> tuple[frozenset[str], frozenset[tuple[str, str]]]:
    """Return the global names and attributes that code uses, and each assigned attribute after its global variable."""
    blocks = [*code_blocks(code)]
    instructions = [it for block in blocks for it in dis.get_instructions(block)]
    # The assignment `settings.RATE = 2` begins at the position of its variable.
    roots = {start_of(it): it.argval for it in instructions if it.opname == "LOAD_GLOBAL"}
    stores = (it for it in instructions if it.opname == "STORE_ATTR" and start_of(it) in roots)
    return (
        frozenset(name for it in blocks for name in it.co_names),
        frozenset((roots[start_of(it)], it.argval) for it in stores),
    )


def _namespaces(own: dict[str, Any], names: frozenset[str], values: list[Any]) -> Iterator[dict[str, Any]]:
    """Yield a function's globals, and those of the application's modules in `values` or under `names`."""
    found = {id(own): own}
    values = [*values, *map(own.get, names)]
    for value in values:  # the list grows meanwhile
        if not _is_module(value) or id(namespace := vars(value)) in found:
            continue
        # A namespace package has no file.
        if _is_own(namespace) or ("__path__" in namespace and not namespace.get("__file__")):
            found[id(namespace)] = namespace
            values += map(namespace.get, names)
    yield from found.values()


def _parts_of(value: Any) -> list[Any]:
    """Return the values through which a function, a class or an instance leads to further code."""
    kind = type(value)
    if kind is FunctionType:
        parts = [vars(value).get("__wrapped__")]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                parts.append(cell.cell_contents)
        return parts
    if issubclass(kind, type):
        is_own = _is_own(getattr(sys.modules.get(value.__module__), "__dict__", {}))
        return [*vars(value).values(), *value.__bases__] if is_own else []
    if kind is property:
        return [value.fget]
    if kind in (functools.partial, functools.cached_property):
        return [value.func]
    if kind in (staticmethod, classmethod) or kind.__module__ == "functools":  # as under `functools.cache`
        return [getattr(value, "__wrapped__", None)]
    return [kind]


def _is_module(value: object) -> TypeGuard[ModuleType]:
    return issubclass(type(value), ModuleType)  # `isinstance` would evaluate a lazy object


def _is_own(namespace: dict[str, Any]) -> bool:
    return namespace.get("__name__") == "__main__" or is_own_file(str(namespace.get("__file__")))
