"""The workers of `fdn bench large`: two nodes that exchange large bodies."""

import asyncio
import sys
from typing import Any, Final

from fdn.app import App
from fdn.bench.node_routines import await_count, serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.worker import serve_commands_async, timed_range
from fdn.node import Node
from fdn.settings import DataSettings, Settings, SharedSettings

__all__ = ("receiver", "sender")

_IDLE_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.0005
_TIMEOUT_S: Final = 60.0
_BODY_BYTES_MAX: Final = 1024 * 1024 * 1024  # the default limit would refuse 16 MiB of data plus its encoding


def receiver(endpoint: str) -> None:
    """Count the bodies that arrive at `endpoint`, until stdin closes."""
    app = App("bench")
    received = {"count": 0, "bytes": 0}

    @app.service("bench.put")
    def put(data: memoryview) -> int:
        received["count"] += 1
        received["bytes"] += len(data)
        return len(data)

    @app.service("bench.arrived")
    async def arrived(expected: int) -> tuple[int, int, float]:
        """Wait for `expected` messages. Return the totals of messages and bytes, and the last arrival's time."""
        last_at = await await_count(lambda: received["count"], expected, _POLL_S, _IDLE_TIMEOUT_S)
        return received["count"], received["bytes"], last_at

    serve(app, settings=_settings("receiver", endpoint))


async def sender(endpoint: str, join: str, shared: bool = True) -> None:
    """Join the receiver, and send to it on the controller's commands: through shared memory if `shared`."""
    async with Node(settings=_settings("sender", endpoint, join, shared=shared)) as node:
        await serve_commands_async({}, lambda command: _send(node, **command))


def _settings(name: str, endpoint: str, *join: str, shared: bool = True) -> Settings:
    data = DataSettings(body_bytes_max=_BODY_BYTES_MAX)
    sharing = SharedSettings(enabled=shared)
    return Settings(name=name, cluster=CLUSTER, bind=endpoint, join=join, data=data, shared=sharing)


async def _send(
    node: Node, order: str, size: int, seconds: float, count: int | None, in_flight: int = 4
) -> dict[str, Any]:
    """Run one round of sequential casts, or of `in_flight` concurrent calls. `order` is "cast" or "call"."""
    data, numbers = bytes(size), timed_range(count or sys.maxsize, seconds, 1)
    before, bytes_before, started_at = await _arrived(node, 0)
    sent = 0

    async def keep_sending() -> None:
        nonlocal sent
        for _ in numbers:  # all tasks share this iterator, so together they send `count` bodies
            if order == "cast":
                await node.cast("bench.put", data)
            else:
                await node.call("bench.put", data, returns=int, timeout=_TIMEOUT_S)
            sent += 1

    async with asyncio.TaskGroup() as group:
        for _ in range(1 if order == "cast" else in_flight):
            group.create_task(keep_sending())
    number, bytes_, ended_at = await _arrived(node, before + sent)
    return {
        "sent": sent,
        "received": number - before,
        "bytes": bytes_ - bytes_before,
        "elapsed_s": ended_at - started_at,
    }


async def _arrived(node: Node, expected: int) -> tuple[int, int, float]:
    count, bytes_, at = await node.call("bench.arrived", expected, timeout=_TIMEOUT_S)
    return count, bytes_, at
