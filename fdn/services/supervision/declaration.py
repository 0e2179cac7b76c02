"""The checked declaration of an `@app.child` function, and `fdn.ChildContext`, which describes one run."""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.handlers.services import valid_name
from fdn.messages.payloads import DECODE_ERRORS, decoder_of, is_async_handler
from fdn.runner.run_hooks import node_classes
from fdn.values import annotations

__all__ = ("ChildContext", "ChildFunction", "declare_child")

_split: Final = msgspec.msgpack.Decoder(tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]).decode


class ChildContext(msgspec.Struct, frozen=True):
    """One run of a supervised child. Annotate a parameter with this class to receive it.

    Attributes:
        path: The names from the tree's root down, such as `pipeline/worker.2`.
        index: The child's number among its copies, from 0.
        run: A fencing token. Every later run of any child has a higher number.
    """

    path: str
    index: int
    run: int


class ChildFunction:
    """The checked declaration of a child's function. `fdn.App.child` describes the options.

    Raises:
        ConfigError: The function cannot be a child.
    """

    def __init__(self, function: Callable[..., Any], name: str, *, isolated: bool, origin: str = "") -> None:
        self.origin = origin  # empty for an explicit name, which a program may give to different functions on purpose
        self.function, self.name = function, valid_name(name)
        self.is_isolated = isolated or not is_async_handler(function)
        parameters = annotations.signature(function).parameters.values()
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(f"the child {name} is a generator", hint="use a loop without `yield`")
        if odd := [str(it) for it in parameters if it.kind not in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY)]:
            raise ConfigError(f"the child {name} takes {odd[0]}", hint="use named parameters, without / and *args")
        with annotations.unless_undefined():
            self.check()

    def check(self) -> None:
        """Raise `ConfigError` if the annotations cannot be read, or if an isolated child takes `fdn.Node`."""
        if self.is_isolated and any(kind.__module__ == "fdn.node" for kind in self._injected.values()):
            hint = "take fdn.sync.Node, or make it an `async def` without `isolated`"
            raise ConfigError(f"the child {self.name} runs in a worker process, and takes fdn.Node", hint=hint)
        _ = self._signature

    @functools.cached_property
    def _hints(self) -> dict[str, Any]:
        try:
            return annotations.hints_of(self.function, include_extras=False)
        except (TypeError, NameError) as error:
            hint = "import the types that its annotations name"
            raise ConfigError(f"the child {self.name} cannot be read: {error}", hint=hint) from error

    @functools.cached_property
    def _injected(self) -> dict[str, Any]:
        return {name: kind for name, kind in self._hints.items() if name != "return" and _is_injected(kind)}

    @functools.cached_property
    def _signature(self) -> inspect.Signature:
        injected, parameters = self._injected, annotations.signature(self.function).parameters.values()
        return inspect.Signature([it for it in parameters if it.name not in injected])

    def types_of(self, count: int, names: Iterable[str]) -> tuple[list[Any], dict[str, Any]]:
        """Return the annotations of `count` positional arguments, and of the arguments with these names."""
        positions = [self._hints.get(it, Any) for it in self._signature.parameters] + [Any] * count
        return positions[:count], {name: self._hints.get(name, Any) for name in names}

    def arguments(self, encoded: bytes) -> dict[str, Any]:
        """Return the arguments by name, as their annotated types.

        Raises:
            BadRequest: The arguments do not fit the function.
        """
        try:
            args, kwargs = _split(encoded) if encoded else ([], {})
            bound = self._signature.bind(*args, **kwargs).arguments
            return {name: decoder_of(self._hints.get(name, Any)).decode(raw) for name, raw in bound.items()}
        except (TypeError, *DECODE_ERRORS) as error:
            hint = f"it takes ({', '.join(self._signature.parameters)})"
            raise BadRequest(f"the arguments of the child {self.name} do not fit: {error}", hint=hint) from None

    def injected_arguments(self, injected: Mapping[type, object], context: ChildContext) -> dict[str, Any]:
        """Return the arguments that fdn supplies."""
        return {name: context if kind is ChildContext else injected[kind] for name, kind in self._injected.items()}


def declare_child(function: Any, name: str, *, isolated: bool, origin: str = "") -> ChildFunction:
    """Check a function, and mark it so that `spawn` finds its name."""
    declared = function._fdn_child = ChildFunction(function, name, isolated=isolated, origin=origin)
    return declared


def _is_injected(kind: object) -> bool:
    return any(kind is it for it in (ChildContext, *node_classes()))
