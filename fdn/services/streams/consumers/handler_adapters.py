"""Adapters that run a user's handler for a stored event, in the event's trace and with its headers."""

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.messages.binding import signature_of
from fdn.messages.interceptors import Incoming
from fdn.messages.observers import begin, end
from fdn.messages.payloads import decoder_for
from fdn.scopes.context import Scope, context_of, received_scope, scope_var
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import decode_event, payload_decoder, traced_meta
from fdn.services.streams.consumers.subscription import StoredHandler
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.type_notes import never_note

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("event_handler", "payload_handler", "stored_handler")


def payload_handler(handler: Callable[..., Any], pattern: str, kernel: "Kernel") -> StoredHandler:
    """Adapt a node's handler, whose annotations declare the payload's type and any `Context` parameter."""
    signature = signature_of(f"of {pattern}", handler, may_note=never_note, selects=True)  # see `payload_decoder`
    function, intercept = signature.adapt(handler), kernel.events.intercept
    node = kernel.identity.name, kernel.identity.node

    def call(stream: str, event: StoredEvent, attempt: int, scope: Scope) -> Any:
        arguments = signature.arguments(event.body)
        if signature.event_class is not None:
            encoded = decode_event(stream, event, decoder_for(msgspec.Raw), attempt)
            arguments = (signature.as_annotated(msgspec.structs.replace(encoded, payload=arguments[0])),)
        if intercept is None and signature.context_name is None:
            return function(*arguments)
        context = context_of(node, scope, event.origin, event.subject, attempt, stream=stream, sequence=event.sequence)
        keywords = {} if signature.context_name is None else {signature.context_name: context}

        def run(*values: Any) -> Any:
            return function(*values, **keywords)

        if intercept is None:
            return run(*arguments)
        return intercept(Incoming(event.subject, arguments, is_call=False, context=context, handler=run, is_event=True))

    return _scoped(call, kernel)


def event_handler(
    handler: Callable[..., Any], payload: Any, kernel: "Kernel | None" = None, source: object = None
) -> StoredHandler:
    """Adapt a handler that takes a `DurableEvent`, as on clients and blocking nodes. `source` is that of `Scope`."""
    decoder = payload_decoder(payload)

    def call(stream: str, event: StoredEvent, attempt: int, scope: Scope) -> Any:
        if scope.headers and source is not None:
            scope_var.set(msgspec.structs.replace(scope, source=source))
        return handler(decode_event(stream, event, decoder, attempt))

    return _scoped(call, kernel)


def stored_handler(handler: StoredHandler, kernel: "Kernel") -> StoredHandler:
    """Adapt a handler that passes the stored event on, undecoded."""
    return _scoped(lambda stream, event, attempt, _: handler(stream, event, attempt), kernel)


def _scoped(call: Callable[[str, StoredEvent, int, Scope], Any], kernel: "Kernel | None") -> StoredHandler:
    """Return a handler that runs `call` in the event's scope, awaits its result, and notifies the observer."""
    observer = None if kernel is None else kernel.recorder.combined_with(kernel.events.observer)

    async def handle(stream: str, event: StoredEvent, attempt: int) -> None:
        scope, token, failure = received_scope(traced_meta(event), 0.0), None, None
        scope_var.set(scope)
        if observer is not None:
            envelope = Envelope(Kind.EVENT, event.subject, 0, 0, event.meta, event.body)
            token = begin(observer, "event.in", event.subject, envelope)
        try:
            result = call(stream, event, attempt, scope)
            if result is None:
                return
            if inspect.isawaitable(result):
                await result
            elif inspect.isgenerator(result) or inspect.isasyncgen(result):
                raise TypeError("the handler is a generator, so its body has not run")
        except BaseException as error:
            failure = error
            raise
        finally:
            if observer is not None:
                end(observer, token, event.origin, failure)
            scope_var.set(None)

    return handle
