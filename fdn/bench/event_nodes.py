"""The workers of `fdn bench events`: a publisher and subscribers, each a node or a client.

A subscription is read in one of three forms: by `async for`, by an `async def` handler, or by a plain `def`. All three
only count the events.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from fdn.bench.node_routines import await_count
from fdn.bench.nodes import node_or_client
from fdn.bench.worker import serve_commands_async, timed_range
from fdn.events.subscriptions import Subscription
from fdn.node import Node

__all__ = ("FORMS", "EventTally", "publisher", "subscriber")

FORMS: Final = ("iterator", "callback", "function")
_SUBJECT: Final = "bench.events"
_IDLE_TIMEOUT_S: Final = 5.0  # after this long without a new event, the missing events count as lost
_POLL_S: Final = 0.0005


class EventTally:
    """The number of events that a subscriber process has received in one round."""

    def __init__(self) -> None:
        self.count = 0
        self._used_s = time.process_time()

    async def wait(self, expected: int) -> dict[str, Any]:
        """Wait until `expected` events have arrived, or no more arrive. Return the count, end time and CPU time."""
        last_at = await await_count(lambda: self.count, expected, _POLL_S, _IDLE_TIMEOUT_S)
        return {
            "received": self.count,
            "ended_at": last_at if self.count < expected else time.monotonic(),
            "used_s": time.process_time() - self._used_s,
        }


class _Readers:
    """The subscriptions of one process. Each public method is the command of the same name."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._tally = EventTally()
        self._subscriptions: list[Subscription[Any]] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def subscribe(self, form: str, count: int) -> dict[str, Any]:
        self._tally = tally = EventTally()

        async def callback(data: bytes) -> None:
            tally.count += 1

        def function(data: bytes) -> None:
            tally.count += 1

        async def read(subscription: Subscription[Any]) -> None:
            async for _ in subscription:
                tally.count += 1

        handler: Callable[..., Any] | None = {"callback": callback, "function": function}.get(form)
        for _ in range(count):
            subscription = await self._node.subscribe(_SUBJECT, handler, payload=bytes)
            self._subscriptions.append(subscription)
            if handler is None:
                self._tasks.append(asyncio.create_task(read(subscription)))
        return {"unaware": sum(len(each.unaware) for each in self._subscriptions)}

    async def tally(self, expected: int) -> dict[str, Any]:
        return await self._tally.wait(expected)

    async def unsubscribe(self) -> dict[str, Any]:
        for subscription in self._subscriptions:
            await subscription.close()  # this also ends the subscription's reader task
        await asyncio.gather(*self._tasks)
        self._subscriptions.clear()
        self._tasks.clear()
        return {}


async def subscriber(endpoint: str, join: str, key_file: str = "") -> None:
    """Join the publisher, and subscribe on the controller's commands."""
    async with node_or_client("", endpoint, join, key_file) as node:
        readers = _Readers(node)
        await serve_commands_async({}, lambda command: getattr(readers, command.pop("order"))(**command))
        await readers.unsubscribe()


async def publisher(endpoint: str, join: str = "", key_file: str = "") -> None:
    """Publish events on the controller's commands."""
    async with node_or_client("publisher", endpoint, join, key_file) as node:
        await serve_commands_async({"endpoint": node.endpoint}, lambda command: _publish(node, **command))


async def _publish(node: Node, order: str, size: int, seconds: float, count: int | None) -> dict[str, Any]:
    data, publish, number = bytes(size), node.publish, -1
    used_s = time.process_time()
    started_at = time.monotonic()
    for number in timed_range(count or sys.maxsize, seconds, 256):  # noqa: B007 - read after the loop
        await publish(_SUBJECT, data)
    return {"sent": number + 1, "started_at": started_at, "used_s": time.process_time() - used_s}
