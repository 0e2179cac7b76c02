"""Validation and helpers for a subscription's handler options. Nodes and clients share this module.

The options are `concurrency`, `ordered_by`, `latest` and `handler_timeout`.
"""

import functools
from collections.abc import Callable, Hashable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

from fdn.errors import ConfigError
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.messages.binding import Signature

__all__ = (
    "OrderedBy",
    "SubscribeOptions",
    "check_concurrency",
    "check_latest",
    "event_key",
    "has_annotations",
    "key_function",
    "limited_handler",
)

OrderedBy: TypeAlias = str | Callable[..., Hashable]


class SubscribeOptions(TypedDict, total=False):
    """The options of `subscribe` that all four API variants share, and that do not change its result type."""

    queue: str
    queue_max: int | None
    latest: bool
    concurrency: int
    ordered_by: OrderedBy | None
    retries: int | None
    timeout: Duration | None
    handler_timeout: Duration | None
    threads: int


def check_concurrency(handler: object, concurrency: int, ordered_by: OrderedBy | None) -> None:
    """Raise `ConfigError` unless a subscription with this handler can obey the options."""
    if handler is None and (concurrency != 1 or ordered_by is not None):
        raise ConfigError(
            f"concurrency={concurrency}, ordered_by={ordered_by!r} without a handler",
            hint="omit these options, or pass a handler: an iterating subscriber controls its own concurrency",
        )
    if concurrency < 1:
        raise ConfigError(f"concurrency={concurrency}", hint="expected at least 1")


def check_latest(latest: object, *, is_durable: bool) -> None:
    """Raise `ConfigError` unless a subscription can obey `latest`."""
    if not isinstance(latest, bool):
        raise ConfigError(f"latest={latest!r}", hint="expected True or False; only a publisher passes a name")
    if latest and is_durable:
        raise ConfigError("latest=True with a durable subscription", hint="omit one: a durable group gets every event")


def check_client_queue(policy: object, queue_max: object, *, is_durable: bool) -> None:
    """Raise `ConfigError` unless a client's subscription can obey `policy` and `queue_max`."""
    if policy not in (None, "wait", "drop_oldest", "drop_newest"):
        raise ConfigError(f"policy={policy!r}", hint="expected wait, drop_oldest, drop_newest")
    if queue_max is not None and (type(queue_max) is not int or queue_max < 1):
        raise ConfigError(f"queue_max={queue_max!r}", hint="expected at least 1")
    if is_durable and policy not in (None, "wait"):
        raise ConfigError(f"policy={policy!r} with durable=", hint="omit policy: a durable subscription drops nothing")


def limited_handler(pattern: str, handler: Any, handler_timeout: Duration | None, threads: int = 0) -> Any:
    """Return the handler of a subscription without a pool, wrapped so that it obeys `handler_timeout`.

    Args:
        threads: The `concurrency` of a subscription of a blocking node or client; 0 on an event loop.

    Raises:
        ConfigError: The handler is a generator. Or the limit is invalid, or cannot stop the handler.
    """
    if handler is None and handler_timeout is None:
        return None
    import inspect

    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise ConfigError(
            f"the handler of {pattern} is a generator, so its body would never run", hint="remove the yield"
        )
    if handler_timeout is None:
        return handler
    from fdn.runner.time_limit import handler_timeout_s, with_thread_time_limit, with_time_limit

    seconds = handler_timeout_s(what := f"the subscription to {pattern}", handler, handler_timeout)
    if threads and not inspect.iscoroutinefunction(handler):
        return with_thread_time_limit(what, handler, seconds, threads)
    return with_time_limit(what, handler, seconds)


def has_annotations(handler: Any) -> bool:
    """Return whether a subscription has a handler with an annotated parameter. Only such a handler needs the binder."""
    if handler is None:
        return False
    from fdn.values.annotations import signature

    try:
        return any(it.annotation is not it.empty for it in signature(handler).parameters.values())
    except TypeError, ValueError:  # a built-in function may have no signature
        return False


def field_of(name: str, payload: object = None) -> Hashable:
    """Return the key of a payload under `ordered_by=name`. Maps without that field share one key."""
    key: Hashable = _comparable(payload.get(name)) if isinstance(payload, Mapping) else getattr(payload, name)
    return key


def event_key(ordered_by: OrderedBy | None) -> Callable[[Any], Hashable] | None:
    """Return `ordered_by` as a function of an event."""
    if isinstance(ordered_by, str):
        return lambda event: field_of(ordered_by, event.payload)
    return ordered_by


def _comparable(key: Hashable) -> Hashable:
    """Return a key that equals its own text, because a publisher without type notes sends a `UUID` as text."""
    if type(key) is str or type(key) is int:
        return key
    from fdn.values.wire_forms import wire_form  # here, so that a client's import stays light

    plain: Hashable = wire_form(key)
    return plain


def key_function(ordered_by: OrderedBy, signature: "Signature", pattern: str) -> Callable[..., Hashable]:
    """Return the function that finds an event's key in its handler's arguments, or raise `ConfigError`."""
    if not isinstance(ordered_by, str):
        return ordered_by
    name = ordered_by
    if signature.event_class is not None:
        return lambda event: field_of(name, event.payload)
    if len(signature.names) > 1:
        if name not in signature.names:
            raise ConfigError(
                f"ordered_by={name!r}: the handler of {pattern} takes {', '.join(signature.names)}",
                hint="name one of its parameters, or give a function of them",
            )
        return lambda *arguments: _comparable(arguments[signature.names.index(name)])
    return functools.partial(field_of, name)
