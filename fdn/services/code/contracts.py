"""Extracts the *contract* of each handler of an app: its name, its parameters and its result type.

A node describes its running apps in this way, and `fdn code breaks` describes a new build, so the two can be compared.
"""

import functools
import inspect
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from fdn.declarations import AppContents
from fdn.handlers.injection import inject
from fdn.messages.binding import signature_of
from fdn.runtime.diagnostics.loaded_code import module_name
from fdn.services.code.shapes import ANY, ShapeField, WireShape, shape_of_type
from fdn.values import annotations

__all__ = ("Contract", "contracts_of", "definition_of")


class Contract(msgspec.Struct, frozen=True, omit_defaults=True):
    """The interface of one handler, as its callers see it.

    Attributes:
        kind: `service`, `subscription`, `task`, `actor`, or `event` for an `app.publishes`.
        name: The target that callers name, the name of a task, or the pattern of a subscription or event.
        definition: The dotted Python name of the handler. For an event, `MODULE.<module>` of its declaration.
        app: The name of the app. Empty for a service of `node.serve`, whose types are not described.
        owner: The name of the service, actor class or durable group.
        parameters: The parameters that the payload fills.
        reply: The return value, or the item of a streamed reply.
        streams: The sides that are streams: "request", "reply", both or none.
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


def contracts_of(app: AppContents, injectables: Mapping[type, object]) -> Iterator[tuple[Contract, Any]]:
    """Yield each contract of an app, paired with the object that decodes its stored values.

    That object is the handler, the declaration of a task, actor or event, or None for a model. No constructor and no
    handler runs. `injectables` holds the types that a node injects.
    """
    for service in app.services:
        for name, handler in _methods(service.name, _injected(service.target, injectables)):
            yield _contract("service", name, service.name, app.name, handler), handler
    for subscription in app.subscriptions:
        handler, group = (
            _injected(subscription.handler, injectables),
            (subscription.durability or {}).get("durable", ""),
        )
        yield _contract("subscription", subscription.pattern, group, app.name, handler), handler
    for event in app.publications:
        payload = ShapeField("payload", shape_of_type(event.kind))
        definition = f"{module_name(event.module)}.<module>"
        yield Contract("event", event.pattern, definition, app.name, parameters=(payload,)), event
    for name, task in app.tasks.items():
        yield _stored_call("task", name, "", app.name, task.function, task.signature.stored.parameters), task
    for actor in app.actors:
        for key, method in actor.methods.items():
            function = getattr(actor.target, key)
            yield (
                _stored_call("actor", method.target, actor.name, app.name, function, method.names, actor.target),
                actor,
            )
    for model in app.models:
        first, *others = (_input_shape(it.target) for it in app.models if it.name == model.name)
        # True is `is_required`; versions of a model with different inputs give `ANY`
        field = ShapeField("input", first if all(it == first for it in others) else ANY, True)
        definition = definition_of(model.target) if model.target else ""
        yield Contract("service", model.name, definition, app.name, parameters=(field,)), None


def _input_shape(model: Any) -> WireShape:
    """Return the shape of one entry of the list that a model's `run` takes. A vote has no class, and takes any."""
    if (run := getattr(model, "run", None)) is None:
        return ANY
    hints = annotations.hints_of(run)
    inputs = hints.get(next(iter([*annotations.signature(run).parameters][1:]), ""))
    return shape_of_type(next(iter(typing.get_args(inputs)), Any))


def _injected(target: Any, injectables: Mapping[type, object]) -> Any:
    return target if inspect.isclass(target) else inject(target, injectables)


def _methods(name: str, target: Any) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the target name and the callable of each method of a service, without constructing its class."""
    if inspect.isroutine(target) or isinstance(target, functools.partial):
        yield name, target
        return
    cls = target if inspect.isclass(target) else type(target)
    for attribute in dir(cls):
        if not attribute.startswith("_") and inspect.isroutine(method := getattr(cls, attribute, None)):
            is_bound = isinstance(inspect.getattr_static(cls, attribute), staticmethod | classmethod)
            # binding to the class in place of an instance hides `self` from the signature
            yield f"{name}.{attribute}", method if is_bound else types.MethodType(method, cls)


def _contract(kind: str, name: str, owner: str, app: str, handler: Callable[..., Any]) -> Contract:
    signature = signature_of(name, handler, strict=False, selects=kind == "subscription")
    hints = signature.hints
    parameters = _fields(handler, signature.names, hints)
    reply, is_stream = hints.get("return", Any), inspect.isasyncgenfunction(handler)
    if is_stream:
        reply = next(iter(typing.get_args(reply)), Any)
    streams = ("request",) * bool(signature.stream_name) + ("reply",) * is_stream
    return Contract(kind, name, definition_of(handler), app, owner, parameters, shape_of_type(reply), streams)


def _stored_call(
    kind: str, name: str, owner: str, app: str, function: Callable[..., Any], names: Iterable[str], cls: Any = None
) -> Contract:
    """Return the contract of a task or an actor's method. `names` names the parameters that the caller supplies."""
    hints = annotations.hints_of(function, owner=cls)
    reply = shape_of_type(hints.get("return", Any))
    return Contract(kind, name, definition_of(function), app, owner, _fields(function, names, hints), reply)


def _fields(function: Callable[..., Any], names: Iterable[str], hints: Mapping[str, Any]) -> tuple[ShapeField, ...]:
    declared = annotations.signature(function).parameters
    return tuple(
        ShapeField(
            it.name,
            shape_of_type(hints.get(it.name, Any)),
            # `is_required`
            it.default is it.empty and it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD),
        )
        for it in map(declared.__getitem__, names)
    )
