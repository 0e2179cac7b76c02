"""Bare pyzmq on asyncio: round trips between two `zmq.asyncio` DEALERs, the baseline of a lone call.

Both ends await each `send` and `recv`. Nothing is encoded, routed or timed out.
"""

import asyncio
import sys
import time
from typing import Any

import zmq
import zmq.asyncio

from fdn.bench.figures import latency
from fdn.bench.worker import exchange, orders_on_loop, until

__all__ = ("receiver", "sender")


def receiver(endpoint: str) -> None:
    """Echo every message at `endpoint` until standard input closes."""

    async def echo(socket: zmq.asyncio.Socket) -> None:
        receive, send = socket.recv, socket.send
        while True:
            await send(await receive())

    async def run() -> None:
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.bind(endpoint)
            echoing = asyncio.create_task(echo(socket))
            await asyncio.to_thread(exchange, {"endpoint": socket.getsockopt_string(zmq.LAST_ENDPOINT)})
            echoing.cancel()

    asyncio.run(run())


def sender(endpoint: str) -> None:
    """Time sequential round trips to `endpoint`, one round for each command."""

    async def one_at_a_time(socket: zmq.asyncio.Socket, order: dict[str, Any]) -> dict[str, Any]:
        payload, send, receive, clock = bytes(order["size"]), socket.send, socket.recv, time.perf_counter
        durations_s: list[float] = []
        for _ in until(order["count"] or sys.maxsize, order["seconds"], 16):
            started = clock()
            await send(payload)
            await receive()
            durations_s.append(clock() - started)
        return latency(durations_s)

    async def run() -> None:
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.connect(endpoint)
            await orders_on_loop({}, lambda order: one_at_a_time(socket, order))

    asyncio.run(run())
