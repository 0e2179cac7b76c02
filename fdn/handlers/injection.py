"""Dependency injection for handlers: a parameter annotated `fdn.Node` gets the node that serves it."""

import functools
import inspect
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fdn.errors import ConfigError
from fdn.runner.surroundings import node_classes
from fdn.values import annotations

__all__ = ("NodeGivens", "given", "wants")


class NodeGivens(Mapping[type, object]):
    """A node gives two objects by annotation: itself as `fdn.Node`, and its blocking form as `fdn.sync.Node`."""

    def __init__(self, node: object) -> None:
        self._node = node
        self._made: dict[type, object] = {}

    def __getitem__(self, kind: Any) -> object:
        if kind not in self._made:
            if kind not in node_classes():
                raise KeyError(kind)
            self._made[kind] = self._node if isinstance(self._node, kind) else kind._around(self._node)
        return self._made[kind]

    def __iter__(self) -> Iterator[type]:
        return iter(node_classes())

    def __len__(self) -> int:
        return len(node_classes())


def given(target: Any, givens: Mapping[type, object]) -> Any:
    """A target that has got what it asks for.

    A class whose `__init__` asks is made. A function that asks is bound, and has one parameter less. All else is
    returned as it is: nothing of this is on the path of a message.

    Args:
        target: A class, a function or an instance.
        givens: Type to value.

    Raises:
        ConfigError: The `__init__` of a class cannot be called with what there is.
    """
    if inspect.isclass(target):
        return _made(target, givens)
    return _bound(target, givens) if inspect.isroutine(target) else target


def wants(what: str, handler: Callable[..., Any], kinds: typing.Collection[type]) -> dict[str, type]:
    """Which parameters of a handler want which of `kinds`, by their annotations.

    Raises:
        ConfigError: It takes a parameter that wants none of them, and has no default.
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


def _made(target: type, givens: Mapping[type, object]) -> Any:
    init = target.__init__  # type: ignore[misc]  # of whatever class: its parameters are looked at next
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
        parameter.name: givens[hints[parameter.name]] for parameter in parameters if hints.get(parameter.name) in givens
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
    return target(**wanted) if wanted else target


def _bound(function: Callable[..., Any], givens: Mapping[type, object]) -> Callable[..., Any]:
    try:
        hints = annotations.hints_of(function)
        signature = annotations.signature(function)
    except (TypeError, NameError, ValueError):
        return function  # the code that serves it reports the error in its own words
    wanted = {name: givens[hints[name]] for name in signature.parameters if hints.get(name) in givens}
    if not wanted:
        return function
    bound = functools.partial(function, **wanted)
    # Those behind one that is bound by name can be given by name only.
    kept, behind = [], False
    for parameter in signature.parameters.values():
        if parameter.name in wanted:
            behind = True
        elif behind and parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            kept.append(parameter.replace(kind=parameter.KEYWORD_ONLY))
        else:
            kept.append(parameter)
    bound.__signature__ = signature.replace(parameters=kept)  # type: ignore[attr-defined]  # where `inspect` looks first
    annotations.annotate(bound, {name: hint for name, hint in hints.items() if name not in wanted})
    return bound
