"""Dependency injection for handlers: a parameter annotated `fdn.Node` gets the node that serves it."""

import functools
import inspect
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fdn.errors import ConfigError
from fdn.runner.run_hooks import node_classes
from fdn.values import annotations

__all__ = ("Construction", "NodeInjectables", "inject", "injectable_parameters")


class Construction(typing.NamedTuple):
    """A class, and the injected arguments with which its service builds the instance."""

    kind: type
    arguments: Mapping[str, object]


class NodeInjectables(Mapping[type, object]):
    """The injectable values of a node, by annotation: itself as `fdn.Node`, its blocking form as `fdn.sync.Node`."""

    def __init__(self, node: object) -> None:
        self._node = node
        self._cache: dict[type, object] = {}

    def __getitem__(self, kind: Any) -> object:
        if kind not in self._cache:
            if kind not in node_classes():
                raise KeyError(kind)
            self._cache[kind] = self._node if isinstance(self._node, kind) else kind._wrap(self._node)
        return self._cache[kind]

    def __iter__(self) -> Iterator[type]:
        return iter(node_classes())

    def __len__(self) -> int:
        return len(node_classes())


def inject(target: Any, injectables: Mapping[type, object], *, builds: bool = True) -> Any:
    """Return `target` with its annotated dependencies injected.

    A class whose `__init__` has injectable parameters is instantiated. A function with such parameters is
    bound, and loses them from its signature. Any other target is returned unchanged. Injection happens once, so it
    costs nothing per message.

    Args:
        target: A class, a function or an instance.
        builds: False returns such a class as a `Construction`, so that its service chooses the constructor's thread.

    Raises:
        ConfigError: The `__init__` of a class needs an argument that cannot be injected.
    """
    if inspect.isclass(target):
        found = _construction(target, injectables)
        return target(**found.arguments) if builds and found is not target else found
    return _bind(target, injectables) if inspect.isroutine(target) else target


def injectable_parameters(what: str, handler: Callable[..., Any], kinds: typing.Collection[type]) -> dict[str, type]:
    """Return the parameters of a handler that are annotated with one of `kinds`, each with its type.

    Args:
        what: The description of the handler in errors.

    Raises:
        ConfigError: The annotations cannot be read, or the handler has a parameter that fdn cannot supply.
    """
    try:
        hints = annotations.hints_of(handler, include_extras=False)
        parameters = annotations.signature(handler).parameters
    except (TypeError, NameError, ValueError) as error:
        raise ConfigError(
            f"{what} cannot be read: {error}", hint="import the types that its annotations name"
        ) from error
    wanted = {name: hints[name] for name in parameters if hints.get(name) in kinds}
    for name, parameter in parameters.items():
        named = parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        if not named or (name not in wanted and parameter.default is parameter.empty):
            names = " or ".join(sorted({f"fdn.{kind.__name__}" for kind in kinds}))
            raise ConfigError(f"{what} takes {parameter}, which fdn cannot supply", hint=f"annotate it as {names}")
    return wanted


def _construction(target: type, injectables: Mapping[type, object]) -> Any:
    """Return the `Construction` of a class with injected arguments, or the class itself if it needs none."""
    init = target.__init__  # type: ignore[misc]  # any class will do: its parameters are checked next
    if not inspect.isfunction(init):
        return target
    try:
        hints = annotations.hints_of(init, include_extras=False)
    except (TypeError, NameError) as error:
        raise ConfigError(
            f"{target.__name__}.__init__ cannot be read: {error}", hint="import the types that its annotations name"
        ) from error
    _, *parameters = annotations.signature(init).parameters.values()
    wanted = {
        parameter.name: injectables[hints[parameter.name]]
        for parameter in parameters
        if hints.get(parameter.name) in injectables
    }
    missing = [
        str(parameter)
        for parameter in parameters
        if parameter.name not in wanted
        and parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    if missing:
        raise ConfigError(
            f"{target.__name__} needs the argument {', '.join(missing)}, which fdn cannot supply",
            hint="annotate it as fdn.Node, give it a default, or serve an instance",
        )
    return Construction(target, wanted) if wanted else target


def _bind(function: Callable[..., Any], injectables: Mapping[type, object]) -> Callable[..., Any]:
    """Return a function with its injectable parameters bound, or the function itself if it has none."""
    try:
        hints = annotations.hints_of(function)
        signature = annotations.signature(function)
    except TypeError, NameError, ValueError:
        return function  # the code that serves the function reports a more specific error
    wanted = {name: injectables[hints[name]] for name in signature.parameters if hints.get(name) in injectables}
    if not wanted:
        return function
    bound = functools.partial(function, **wanted)
    # Parameters after one that is bound by keyword become keyword-only.
    kept, behind = [], False
    for parameter in signature.parameters.values():
        if parameter.name in wanted:
            behind = True
        elif behind and parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            kept.append(parameter.replace(kind=parameter.KEYWORD_ONLY))
        else:
            kept.append(parameter)
    bound.__signature__ = signature.replace(parameters=kept)  # type: ignore[attr-defined]  # `inspect` reads this first
    annotations.annotate(bound, {name: hint for name, hint in hints.items() if name not in wanted})
    return bound
