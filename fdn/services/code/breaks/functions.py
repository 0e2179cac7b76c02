"""Compares the Python interface of running modules with a new build's, with griffe, and names the calls that fail."""

import inspect
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import griffe

from fdn.services.code.breaks.findings import BuildBreak
from fdn.services.code.lookup import CodeLookup
from fdn.services.code.outline import CallSite, CodeDefinition

__all__ = ("InterfaceChange", "function_breaks", "interface_changes")

InterfaceChange = griffe.Breakage
_KINDS: Final = {
    griffe.ParameterKind.positional_only: inspect.Parameter.POSITIONAL_ONLY,
    griffe.ParameterKind.positional_or_keyword: inspect.Parameter.POSITIONAL_OR_KEYWORD,
    griffe.ParameterKind.var_positional: inspect.Parameter.VAR_POSITIONAL,
    griffe.ParameterKind.keyword_only: inspect.Parameter.KEYWORD_ONLY,
    griffe.ParameterKind.var_keyword: inspect.Parameter.VAR_KEYWORD,
}


def interface_changes(module: str, old_stub: str, new_stub: str) -> list[InterfaceChange]:
    """Return the removed definitions and the incompatible parameters of a module."""
    old, new = (
        griffe.visit(module, Path(f"{module}.py"), stub, modules_collection=griffe.ModulesCollection())
        for stub in (old_stub, new_stub)
    )
    changes = griffe.find_breaking_changes(old, new)
    return [it for it in changes if it.kind is griffe.BreakageKind.OBJECT_REMOVED or it.kind.name.startswith("PARAM")]


def function_breaks(changes: Iterable[InterfaceChange], lookup: CodeLookup) -> Iterator[BuildBreak]:
    """Yield each changed definition that a call in `lookup` does not fit."""
    by_name: dict[str, list[InterfaceChange]] = {}
    for change in changes:
        by_name.setdefault(change.obj.path, []).append(change)
    for name, found in sorted(by_name.items()):
        calls = lookup.python_calls([CodeDefinition(name, "function", 0, 0)])
        if callers := [caller for caller, site in calls if any(_fails(site, each) for each in found)]:
            yield BuildBreak("python", name, [*dict.fromkeys(map(_reason, found))], callers)


def _reason(change: InterfaceChange) -> str:
    if change.kind is griffe.BreakageKind.OBJECT_REMOVED:
        return "the new build does not have it"
    return f"{change.kind.value.lower()}: {(change.old_value or change.new_value).name}"


def _fails(site: CallSite, change: InterfaceChange) -> bool:
    if change.kind is griffe.BreakageKind.OBJECT_REMOVED:
        return True
    if site.positional < 0:
        return False
    function: Any = change.obj
    positional = site.positional + (function.parent.is_class and "staticmethod" not in function.labels)
    if change.kind is griffe.BreakageKind.PARAMETER_MOVED:
        return change.new_value.name not in site.keywords and positional > min(
            at for at, each in enumerate(function.parameters) if each.name == change.new_value.name
        )
    parameters = [
        inspect.Parameter(it.name, _KINDS[it.kind], default=... if it.default == "..." else inspect.Parameter.empty)
        for it in function.parameters
    ]
    try:
        inspect.Signature(parameters).bind(*range(positional), **dict.fromkeys(site.keywords))
    except TypeError:
        return True
    return False
