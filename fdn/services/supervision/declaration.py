"""A function that `@app.child` has registered, and the context of its runs."""

import inspect
import typing
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.handlers.services import valid_name
from fdn.messages.payloads import MISFITS, decoder_of, is_async_handler
from fdn.runner.surroundings import node_classes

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
    """A checked declaration. `fdn.App.child` describes the options.

    Raises:
        ConfigError: The function cannot be a child.
    """

    def __init__(self, function: Callable[..., Any], name: str, *, isolated: bool) -> None:
        self.function, self.name = function, valid_name(name)
        self.is_isolated = isolated or not is_async_handler(function)
        try:
            self._hints = typing.get_type_hints(function)
        except (TypeError, NameError) as error:
            hint = "import the types that its annotations name"
            raise ConfigError(f"the child {name} cannot be read: {error}", hint=hint) from error
        parameters = inspect.signature(function).parameters.values()
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(f"the child {name} is a generator", hint="use a loop without `yield`")
        if odd := [str(it) for it in parameters if it.kind not in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY)]:
            raise ConfigError(f"the child {name} takes {odd[0]}", hint="use named parameters, without / and *args")
        self._injected = {it.name: self._hints[it.name] for it in parameters if _is_injected(self._hints.get(it.name))}
        if self.is_isolated and any(kind.__module__ == "fdn.node" for kind in self._injected.values()):
            hint = "take fdn.sync.Node, or make it an `async def` without `isolated`"
            raise ConfigError(f"the child {name} runs in a worker process, and takes fdn.Node", hint=hint)
        self._signature = inspect.Signature([it for it in parameters if it.name not in self._injected])

    def arguments(self, encoded: bytes) -> dict[str, Any]:
        """Return the arguments by name, as their annotated types.

        Raises:
            BadRequest: The arguments do not fit the function.
        """
        try:
            args, kwargs = _split(encoded) if encoded else ([], {})
            bound = self._signature.bind(*args, **kwargs).arguments
            return {name: decoder_of(self._hints.get(name, Any)).decode(raw) for name, raw in bound.items()}
        except (TypeError, *MISFITS) as error:
            hint = f"it takes ({', '.join(self._signature.parameters)})"
            raise BadRequest(f"the arguments of the child {self.name} do not fit: {error}", hint=hint) from None

    def given(self, injected: Mapping[type, object], context: ChildContext) -> dict[str, Any]:
        """Return the arguments that fdn supplies."""
        return {name: context if kind is ChildContext else injected[kind] for name, kind in self._injected.items()}


def declare_child(function: Any, name: str, *, isolated: bool) -> ChildFunction:
    """Check a function, and mark it so that `spawn` finds its name."""
    declared = function._fdn_child = ChildFunction(function, name, isolated=isolated)
    return declared


def _is_injected(kind: object) -> bool:
    return any(kind is it for it in (ChildContext, *node_classes()))
