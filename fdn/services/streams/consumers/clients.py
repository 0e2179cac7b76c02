"""Durable subscriptions for clients, whose node passes each request on to the stream's leader."""

import os
from collections.abc import Callable
from typing import Any

from fdn.errors import ConfigError
from fdn.port import Port
from fdn.services.streams.consumers.handling import event_handler
from fdn.services.streams.consumers.options import durable_options
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import random_bytes

__all__ = ("client_subscription", "subscribe_durably")


async def subscribe_durably(client: Any, pattern: str, handler: Any, **options: Any) -> DurableSubscription[Any]:
    """Open a durable subscription of an `fdn.Client`, which closes it when it disconnects."""
    subscription = await client_subscription(client._port, client._durables.discard, pattern, handler, **options)
    client._durables.add(subscription)
    return subscription


async def client_subscription(
    port: Port,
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
    consumer = f"{os.uname().nodename} pid {os.getpid()}//{random_bytes(5).hex()}"
    adapted = None if handler is None else event_handler(handler, payload)
    subscription = DurableSubscription[Any](port, checked, consumer, adapted, payload, on_closed)
    await subscription._open(to_seconds("timeout", timeout, error=ConfigError))
    return subscription
