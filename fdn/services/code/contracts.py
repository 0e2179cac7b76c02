"""What the handlers of an app accept and return. A node describes its own apps, and a pipeline those of a new build."""

import functools
import inspect
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from fdn.declarations import AppContents
from fdn.handlers.injection import given
from fdn.messages.payloads import signature_of
from fdn.runtime.loaded_code import module_name
from fdn.services.code.shapes import ANY, ShapeField, WireShape, shape_of_type

__all__ = ("Contract", "contracts_of", "definition_of")


class Contract(msgspec.Struct, frozen=True, omit_defaults=True):
    """One handler as its callers know it.

    Attributes:
        kind: `service` or `subscription`.
        name: The target that callers name, or the pattern of a subscription.
        definition: The dotted Python name of the handler.
        app: The name of the app. Empty for a service of `node.serve`, whose types are not described.
        owner: The name of the service, or of the durable group.
        parameters: The parameters that the payload fills.
        reply: The return value, or the item of a streamed reply.
        streams: Which of `request` and `reply` are streams.
    """

    kind: str
    name: str
    definition: str
    app: str = ""
    owner: str = ""
    parameters: tuple[ShapeField, ...] = ()
    reply: WireShape = ANY
    streams: tuple[str, ...] = ()


def definition_of(target: Any) -> str:
    """Return the dotted name that the index gives a function or class."""
    while isinstance(target, functools.partial):
        target = target.func
    name = getattr(target, "__qualname__", type(target).__qualname__).replace(".<locals>", "")
    return f"{module_name(getattr(target, '__module__', None) or '')}.{name}"


def contracts_of(app: AppContents, givens: Mapping[type, object]) -> Iterator[tuple[Contract, Callable[..., Any]]]:
    """Yield each contract of an app with its handler, which has only the parameters of the contract left.

    No constructor and no handler runs. `givens` are the types that a node injects.
    """
    for service in app.services:
        for name, handler in _methods(service.name, _injected(service.target, givens)):
            yield _contract("service", name, service.name, app.name, handler), handler
    for wish in app.subscriptions:
        handler, group = _injected(wish.handler, givens), (wish.durability or {}).get("durable", "")
        yield _contract("subscription", wish.pattern, group, app.name, handler), handler


def _injected(target: Any, givens: Mapping[type, object]) -> Any:
    return target if inspect.isclass(target) else given(target, givens)


def _methods(name: str, target: Any) -> Iterator[tuple[str, Callable[..., Any]]]:
    if inspect.isroutine(target) or isinstance(target, functools.partial):
        yield name, target
        return
    cls = target if inspect.isclass(target) else type(target)
    for attribute in dir(cls):
        if not attribute.startswith("_") and inspect.isroutine(method := getattr(cls, attribute, None)):
            is_bound = isinstance(inspect.getattr_static(cls, attribute), staticmethod | classmethod)
            yield f"{name}.{attribute}", method if is_bound else types.MethodType(method, cls)


def _contract(kind: str, name: str, owner: str, app: str, handler: Callable[..., Any]) -> Contract:
    signature, declared = signature_of(name, handler, strict=False), inspect.signature(handler).parameters
    hints = typing.get_type_hints(handler, include_extras=True)
    parameters = tuple(
        ShapeField(each, shape_of_type(hints.get(each, Any)), declared[each].default is inspect.Parameter.empty)
        for each in signature.names
    )
    reply, is_stream = hints.get("return", Any), inspect.isasyncgenfunction(handler)
    if is_stream:
        reply = next(iter(typing.get_args(reply)), Any)
    streams = ("request",) * bool(signature.stream_name) + ("reply",) * is_stream
    return Contract(kind, name, definition_of(handler), app, owner, parameters, shape_of_type(reply), streams)
