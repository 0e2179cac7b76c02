"""Durable subscriptions for clients. A client's node forwards each request to the stream's leader."""

import contextlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fdn.client.client_operations import Steps
from fdn.errors import ConfigError, NotFound
from fdn.services.streams.consumers.handler_adapters import event_handler
from fdn.services.streams.consumers.options import durable_options
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import random_bytes

if TYPE_CHECKING:
    from fdn.client.port import ClientPort

__all__ = ("client_subscription", "subscribe_durably")


async def subscribe_durably(client: Any, pattern: str, handler: Any, **options: Any) -> DurableSubscription[Any]:
    """Open a durable subscription of an `fdn.Client`, which closes it when it disconnects."""
    operations = client._operations

    def forget(closed: DurableSubscription[Any]) -> None:
        client._durable_subscriptions.discard(closed)
        operations.close_hooks.pop(closed, None)

    def leave_at_exit() -> Steps[None]:
        for report in subscription._last_reports():
            yield from operations.request_if_open(report.NAME, report.to_payload(), None)

    subscription = await client_subscription(client._port, forget, pattern, handler, **options)
    client._durable_subscriptions.add(subscription)
    operations.close_hooks[subscription] = leave_at_exit
    return subscription


async def client_subscription(
    port: "ClientPort",
    on_closed: Callable[[Any], object],
    pattern: str,
    handler: Callable[..., Any] | None,
    *,
    payload: Any,
    timeout: Duration | None,
    waits_for_stream: bool = False,
    **options: Any,
) -> DurableSubscription[Any]:
    """Open a durable subscription. `options` are those of `durable_options`."""
    checked = durable_options(pattern, handler, **options)
    consumer = f"{os.uname().nodename} pid {os.getpid()}//{random_bytes(5).hex()}"
    adapted = None if handler is None else event_handler(handler, payload, source=port.client._cluster)
    has_no_key = not port.client.key_file  # in a cluster with CURVE keys, only an operator may list groups
    subscription = DurableSubscription[Any](
        port, checked, consumer, adapted, payload, on_closed, may_list_groups=has_no_key
    )
    if waits_for_stream:
        with contextlib.suppress(NotFound):
            await subscription._join(None)
        subscription._start()
    else:
        await subscription._open(to_seconds("timeout", timeout, error=ConfigError))
    return subscription
