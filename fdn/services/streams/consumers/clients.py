"""Replay and durable subscriptions for clients, whose node passes each request on to the stream's leader."""

import asyncio
import inspect
import os
import time
from collections.abc import Callable
from typing import Any

from fdn.durations import Duration, to_seconds
from fdn.errors import ConfigError
from fdn.services.streams.consumers.handling import event_handler
from fdn.services.streams.consumers.messages import StreamAccess
from fdn.services.streams.consumers.options import durable_options
from fdn.services.streams.consumers.subscription import DurableSubscription

__all__ = ("client_access", "client_subscription", "sleep_blocking", "subscribe_durably")


async def sleep_blocking(seconds: float) -> None:
    """The `sleep` of a blocking reader, whose coroutines run without an event loop."""
    time.sleep(seconds)  # noqa: ASYNC251


def client_access(call: Callable[..., Any], timeout_s: float, wall: Callable[[], float] = time.time) -> StreamAccess:
    """Return the access through a client's `call`, which is a coroutine function or blocks."""
    is_async = inspect.iscoroutinefunction(call)

    async def ask(request: str, payload: dict[str, Any], limit_s: float) -> Any:
        answer = call(request, payload, timeout=limit_s, channel="coordination")
        return await answer if is_async else answer

    return StreamAccess(ask, asyncio.sleep if is_async else sleep_blocking, wall, timeout_s)


async def subscribe_durably(client: Any, pattern: str, handler: Any, **options: Any) -> DurableSubscription[Any]:
    """Open a durable subscription of an `fdn.Client`, which closes it when it disconnects."""
    access = client_access(client.call, client.timeout, client._wall)
    subscription = await client_subscription(access, client._durables.discard, pattern, handler, **options)
    client._durables.add(subscription)
    return subscription


async def client_subscription(
    access: StreamAccess,
    on_closed: Callable[[Any], object],
    pattern: str,
    handler: Callable[..., Any] | None,
    *,
    payload: Any,
    timeout: Duration | None,
    **options: Any,
) -> DurableSubscription[Any]:
    """Open a durable subscription. `options` are those of `durable_options`."""
    checked = durable_options(pattern, handler, **options)
    consumer = f"{os.uname().nodename} pid {os.getpid()}//{os.urandom(5).hex()}"
    adapted = None if handler is None else event_handler(handler, payload)
    subscription = DurableSubscription[Any](access, checked, consumer, adapted, payload, on_closed)
    await subscription._open(to_seconds("timeout", timeout, error=ConfigError))
    return subscription
