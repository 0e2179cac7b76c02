"""Gives the handler of a client's subscription what a node gives it: injection, threads, hooks and interceptors."""

from typing import Any

from fdn.client.handler_places import HandlerPlace
from fdn.client.inbox import ClientEvent
from fdn.events.event_handlers import AnnotatedHandler, annotated_handler
from fdn.events.handler_options import has_annotations, limited_handler
from fdn.handlers.injection import inject
from fdn.handlers.pool_options import subscription_pool_limits
from fdn.messages.binding import signature_of
from fdn.runner.time_limit import handler_timeout_s
from fdn.values.durations import Duration
from fdn.values.type_notes import never_note

__all__ = ("bind_handler",)


def bind_handler(
    client: Any,
    pattern: str,
    handler: Any,
    payload: Any,
    concurrency: int,
    threads: int,
    handler_timeout: Duration | None,
    is_durable: bool,
    is_declared: bool,
) -> tuple[Any, AnnotatedHandler | None]:
    """Return the function to run, and its binding; None if it takes the subscription's own events.

    Raises:
        ConfigError: The handler or an option is invalid.
    """
    if threads:
        subscription_pool_limits(pattern, handler, 0, threads, None, None, None)
    limited_handler(pattern, handler, None)  # refuses a generator
    timeout_s = handler_timeout_s(f"the subscription to {pattern}", handler, handler_timeout)
    place = HandlerPlace(client, "subscription", pattern, threads and concurrency, timeout_s, concurrency)
    injected = handler if isinstance(handler, type) else inject(handler, place.injectables)
    function = place.wrap(pattern, injected, has_client=injected is not handler)
    receiver, may_note = client._receiver(), client._core.may_note
    bound = None
    if is_declared:
        # A stored event may be older than type notes.
        signature = signature_of(
            f"of {pattern}", function, may_note=never_note if is_durable else may_note, selects=True
        )
        bound = AnnotatedHandler(function, signature, receiver, False)
    elif has_annotations(function):
        own = None if is_durable else ClientEvent
        bound = annotated_handler(pattern, function, payload, receiver, is_durable, own, may_note)
    if client._dispatch is None:
        return function, bound
    from fdn.client.intercepted import InterceptedHandler

    run = client._do if client._BLOCKS else None  # only a `LoopClient` has interceptors
    intercepted = InterceptedHandler(function, bound, receiver, client._dispatch, run)
    return (function, intercepted) if bound else (intercepted, None)
