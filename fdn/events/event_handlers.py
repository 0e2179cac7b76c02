"""The handlers of a client's or a blocking node's subscription, whose annotations ask for their arguments.

These subscriptions produce events. An `AnnotatedHandler` decodes the body of each, and gives its function the payload,
several arguments, an event of the annotated class, or the context. `fdn.Node` binds in its own subscriptions.
"""

import functools
import inspect
import types
import typing
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec

from fdn.errors import ConfigError
from fdn.events.handler_options import OrderedBy, key_function
from fdn.events.queue import Gap
from fdn.messages.binding import Signature, context_class_of, event_in, handler_hints, signature_of
from fdn.scopes.context import context_of, get_scope
from fdn.transports.parcel import Body
from fdn.values import annotations
from fdn.values.imported_modules import after_autoreload
from fdn.values.type_notes import never_note

__all__ = ("AnnotatedHandler", "annotated_handler")

_OPEN: Final = (Any, object)  # the annotations that ask for nothing
Receiver: TypeAlias = Callable[[], tuple[str, str]]  # returns the name and id of the handler's node or client


class AnnotatedHandler:
    """Calls a function for an event whose `payload` is a result of `decode`, or for a `Gap` if `takes_gaps`."""

    def __init__(
        self, function: Callable[..., Any], signature: Signature, receiver: Receiver, takes_gaps: bool
    ) -> None:
        self.takes_gaps = takes_gaps
        self.signature = signature
        self._given = function
        self._function = signature.adapt(function)
        self._receiver = receiver

    def decode(self, body: Body) -> Any:
        """Return the payload for a function that takes an event, and otherwise its arguments. Raises `BadRequest`."""
        arguments = self.signature.arguments(body)
        return arguments if self.signature.event_class is None else arguments[0]

    def __call__(self, event: Any) -> Any:
        if isinstance(event, Gap):
            return self._function(event)
        signature = self.signature
        arguments = event.payload if signature.event_class is None else (signature.as_annotated(event),)
        if signature.context_name is None:
            return self._function(*arguments)
        fields = {name: getattr(event, name) for name in ("missed", "stream", "sequence") if hasattr(event, name)}
        context = context_of(self._receiver(), get_scope(), event.origin, event.subject, event.attempt, **fields)
        return self._function(*arguments, **{signature.context_name: context})

    def key_of(self, ordered_by: OrderedBy | None, pattern: str) -> OrderedBy | None:
        """Return `ordered_by` as a function of the event. The given one describes the handler's own arguments."""
        if ordered_by is None:
            return None
        signature, key_of = self.signature, key_function(ordered_by, self.signature, pattern)
        if signature.event_class is None:
            return lambda event: key_of(*event.payload)
        return lambda event: key_of(signature.as_annotated(event))

    def for_stored_events(self) -> tuple[Callable[[Any], Any], type]:
        """Return the `handler` and the `payload` of a durable subscription, which decodes for each run."""

        def handle(event: Any) -> Any:
            return self(msgspec.structs.replace(event, payload=self.decode(event.payload)))

        async def awaited(event: Any) -> Any:
            return await handle(event)

        chosen = awaited if inspect.iscoroutinefunction(self._given) else handle
        return functools.wraps(self._given)(chosen), msgspec.Raw


def annotated_handler(
    pattern: str,
    function: Callable[..., Any],
    payload: Any,
    receiver: Receiver,
    is_durable: bool,
    own: type | None,
    may_note: Callable[[], bool],
) -> AnnotatedHandler | None:
    """Return None if the annotations ask for nothing, so that `function` takes its subscription's own events.

    Args:
        payload: The subscription's `payload=`. It replaces the type in an event's annotation, or a missing annotation.
        own: A class of events that the subscription itself gives to a handler, with payloads of that type.
        may_note: Returns whether the publishers in the cluster write type notes.

    Raises:
        ConfigError: An annotation cannot be evaluated or decoded.
    """
    name = f"of {pattern}"
    try:
        hints = handler_hints(name, function)
    except ConfigError:
        if payload is None:
            raise
        return None  # `payload=` names the class that the annotation cannot, such as a local one
    parameters = annotations.signature(function).parameters.values()
    contexts = [it for it in parameters if context_class_of(hints.get(it.name)) is not None]
    taken = [it for it in parameters if it not in contexts]
    first, others = next(iter(taken), None), taken[1:]
    bound = function
    takes_gaps = first is not None and not contexts and Gap in typing.get_args(hints.get(first.name))
    if first is not None and all(map(_is_optional, others)):
        hint = hints.get(first.name, Any)
        event = event_in(hint)
        is_own = event is not None and event[0] is own and (event[1] is Any or payload is not None)
        if (hint in _OPEN or is_own) and not contexts:
            return None
        if event is not None and others:  # the further parameters keep their defaults
            bound = functools.partial(function)
            bound.__signature__ = inspect.Signature([it for it in parameters if it not in others])  # type: ignore[attr-defined]
        if payload is not None and (event is not None or hint in _OPEN):
            hints = {**hints, first.name: payload if event is None else types.GenericAlias(event[0], payload)}
    # A stored event may be older than type notes.
    signature = signature_of(name, bound, may_note=never_note if is_durable else may_note, hints=hints, selects=True)
    made = AnnotatedHandler(function, signature, receiver, takes_gaps)

    def reload(handler: AnnotatedHandler, _: object) -> None:
        if (reloaded := annotated_handler(pattern, function, payload, receiver, is_durable, own, may_note)) is not None:
            handler.signature.adopt(reloaded.signature)

    after_autoreload(made, reload)
    return made


def _is_optional(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return is_variadic or parameter.default is not parameter.empty
