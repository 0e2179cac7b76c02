"""Validates a service, subscription or timer when its decorator runs, so that mistakes surface at their line.

The checks use the same code as a starting node, but run no user code. If an annotation names something that is not yet
defined, the check is left to the node's start.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any

from fdn.declarations import DeclaredService, DeclaredSubscription, DeclaredTimer
from fdn.errors import ConfigError
from fdn.events.handler_options import key_function
from fdn.handlers.injection import inject, injectable_parameters
from fdn.handlers.services import Service
from fdn.messages.binding import signature_of
from fdn.parts import PARTS, resolve
from fdn.runner.run_hooks import host_classes, node_classes
from fdn.scopes.context import Context
from fdn.values import annotations

__all__ = ("check_service", "check_subscription", "check_timer")


def check_service(service: DeclaredService) -> None:
    """Raise `ConfigError` if no node could serve `service`."""
    target = _stub_class(service.target) if inspect.isclass(service.target) else service.target
    with annotations.unless_undefined():
        Service(
            service.name,
            inject(target, _injectable_types(target.__init__ if inspect.isclass(target) else target)),
            concurrency=1 if service.concurrency is None else service.concurrency,
            mailbox_max=1 if service.mailbox_max is None else service.mailbox_max,
            threads=service.threads,
            retries=service.retries,
            timeout_s=service.timeout_s if service.pool is None else None,
        ).close()


def check_subscription(subscription: DeclaredSubscription) -> None:
    """Raise `ConfigError` if no node could run the subscription."""
    _check_callable(f"the handler of {subscription.pattern}", subscription.handler)
    options = {
        name: getattr(subscription, name) for name in ("queue", "policy", "queue_max", "concurrency", "ordered_by")
    }
    # A part is a pluggable feature of a node. One with `durable_options` names a function that checks them.
    for part in PARTS:
        if part.durable_options and subscription.durability:
            resolve(part.durable_options)(
                subscription.pattern, subscription.handler, **options, **subscription.durability
            )
    for name in ("concurrency", "queue_max"):
        if options[name] is not None and options[name] < 1:
            raise ConfigError(f"{name}={options[name]}", hint="expected at least 1")
    with annotations.unless_undefined():
        signature = signature_of(
            f"of {subscription.pattern}",
            inject(subscription.handler, _injectable_types(subscription.handler)),
            selects=True,
        )
        if subscription.ordered_by is not None and not subscription.durability:
            key_function(subscription.ordered_by, signature, subscription.pattern)


def check_timer(timer: DeclaredTimer) -> None:
    """Raise `ConfigError` if no node could run `timer`."""
    _check_callable(f"timer {timer.name}", timer.handler)
    with annotations.unless_undefined():
        # a dummy class, so that the error's hint names `Node` even before its import
        kinds = _injectable_types(timer.handler, has_clients=False) or {type("Node", (), {}): None}
        injectable_parameters(f"timer {timer.name}", timer.handler, {*kinds, Context})


def _check_callable(what: str, handler: object) -> None:
    """Raise `ConfigError` unless calling `handler` runs its body."""
    if not callable(handler):
        raise ConfigError(f"{what} is {handler!r:.80}", hint="decorate a function")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise ConfigError(f"{what} is a generator, so its body would never run", hint="remove the yield")


def _stub_class(kind: Any) -> type:
    """Return a stub of the class `kind`, with its public methods, and an empty constructor of equal signature."""
    public = (name for name in dir(kind) if not name.startswith("_") and inspect.isroutine(getattr(kind, name, None)))
    members = {name: inspect.getattr_static(kind, name) for name in public}
    if not all(isinstance(it, staticmethod | classmethod) or inspect.isfunction(it) for it in members.values()):
        members = {"method": lambda self: None}  # other descriptors may need a real instance
    if inspect.isfunction(kind.__init__):
        members["__init__"] = functools.wraps(kind.__init__)(lambda *arguments, **keywords: None)
    return type(kind.__name__, (), members)


def _injectable_types(function: Callable[..., Any], *, has_clients: bool = True) -> dict[type, object]:
    """Return the types that a node or a client injects into handlers, as the keys of a dict.

    The annotations of `function` are evaluated first. One that names `fdn.Node` imports that class, which a declaration
    alone does not.
    """
    with contextlib.suppress(TypeError, NameError):
        annotations.hints_of(function, include_extras=False)
    return dict.fromkeys(host_classes() if has_clients else node_classes())
