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


def receiver(endpoint: str, advertise: str = "", lanes: int = 1) -> None:
    """Count the bodies that arrive at `endpoint`, until stdin closes. `advertise` may name a proxy's endpoint."""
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

    serve(app, settings=_settings("receiver", endpoint, advertise, lanes))


async def sender(endpoint: str, join: str, advertise: str = "", lanes: int = 1, shared: bool = True) -> None:
    """Join the receiver, and send to it on the controller's commands: through shared memory if `shared`."""
    async with Node(settings=_settings("sender", endpoint, advertise, lanes, join, shared=shared)) as node:
        await serve_commands_async({}, lambda command: _send(node, **command))


def _settings(name: str, endpoint: str, advertise: str, lanes: int, *join: str, shared: bool = True) -> Settings:
    data = DataSettings(body_bytes_max=_BODY_BYTES_MAX, parallelism=lanes)
    return Settings(
        name=name,
        cluster=CLUSTER,
        bind=endpoint,
        advertise=advertise,
        join=join,
        data=data,
        shared=SharedSettings(enabled=shared),
    )


async def _send(
    node: Node, order: str, size: int, seconds: float, count: int | None, in_flight: int = 4, keyed: bool = False
) -> dict[str, Any]:
    """Run one round of sequential casts, or of `in_flight` concurrent calls. `order` is "cast" or "call".

    With `keyed`, each calling task has its own partition key, which spreads the calls over the lanes.
    """
    data, numbers = bytes(size), timed_range(count or sys.maxsize, seconds, 1)
    before, bytes_before, started_at = await _arrived(node, 0)
    sent = 0

    async def keep_sending(key: str | None) -> None:
        nonlocal sent
        for _ in numbers:  # all tasks share this iterator, so together they send `count` bodies
            if order == "cast":
                await node.cast("bench.put", data)
            else:
                await node.call("bench.put", data, returns=int, timeout=_TIMEOUT_S, key=key)
            sent += 1

    async with asyncio.TaskGroup() as group:
        for number in range(1 if order == "cast" else in_flight):
            group.create_task(keep_sending(f"sender-{number}" if keyed else None))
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
