"""Finds the Python calls that a new build would break.

The library griffe compares the interface of each running module with its new version. A change is reported only if a
known call site would fail with it.
"""

import builtins
import inspect
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import griffe

from fdn.services.code.breaks.findings import BuildBreak
from fdn.services.code.name_resolution import CodeLookup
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


def interface_changes(
    module: str, old_stub: str, new_stub: str, modules: Collection[str] = ()
) -> list[InterfaceChange]:
    """Return the removed definitions and imports of a module, and its incompatible functions.

    `modules` lists the modules of the new build. A removed import of one of them is no break, because a submodule stays
    reachable without it.
    """
    old, new = (
        griffe.visit(module, Path(f"{module}.py"), stub, modules_collection=griffe.ModulesCollection())
        for stub in (old_stub, new_stub)
    )
    changes = griffe.find_breaking_changes(old, new)
    found = [it for it in changes if it.kind is griffe.BreakageKind.OBJECT_REMOVED or it.kind.name.startswith("PARAM")]
    if not any(name == "__getattr__" or name.endswith("*") for name in new.members):
        gone = (name for name in old.members if name not in new.members and not hasattr(builtins, name))
        lost: list[Any] = [old.members[it] for it in gone]
        found += [griffe.ObjectRemovedBreakage(it, it, None) for it in lost if it.is_alias and it.path not in modules]
    return [*found, *_async_changes(old, new)]


def _async_changes(old: Any, new: Any) -> Iterator[InterfaceChange]:
    """Yield a change for each function that has become, or has ceased to be, an `async def`."""
    for name, before in old.members.items():
        if (after := new.members.get(name)) is not None and not before.is_alias and not after.is_alias:
            if before.is_function and after.is_function and ("async" in before.labels) != ("async" in after.labels):
                # griffe has no kind for this change, so this one stands in. Its `new_value` is whether the function is
                # async.
                yield griffe.ReturnChangedTypeBreakage(after, None, "async" in after.labels)
            yield from _async_changes(before, after) if before.is_class else ()


def function_breaks(changes: Iterable[InterfaceChange], lookup: CodeLookup) -> Iterator[BuildBreak]:
    """Yield a finding for each changed definition that breaks a call site in `lookup`."""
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
    if change.kind is griffe.BreakageKind.RETURN_CHANGED_TYPE:
        return "it is an async def" if change.new_value else "it is a plain def instead of an async def"
    return f"{change.kind.value.lower()}: {(change.old_value or change.new_value).name}"


def _fails(site: CallSite, change: InterfaceChange) -> bool:
    """Return whether a call site would fail after a change. A call that unpacks arguments passes any signature."""
    if change.kind is griffe.BreakageKind.OBJECT_REMOVED:
        return True
    if change.kind is griffe.BreakageKind.RETURN_CHANGED_TYPE:
        return site.use == ("plain" if change.new_value else "awaited")
    # the call unpacks its arguments
    if site.positional < 0:
        return False
    function: Any = change.obj
    # a method gets one more positional argument, `self` or `cls`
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
