"""Bare pyzmq on asyncio: round trips between two `zmq.asyncio` DEALERs, the baseline of a lone call.

Both ends await each `send` and `recv`. Nothing is encoded, routed or timed out.
"""

import asyncio
import sys
import time
from typing import Any

import zmq
import zmq.asyncio

from fdn.bench.round_statistics import latency
from fdn.bench.worker import reply_and_receive, serve_commands_async, timed_range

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
            await asyncio.to_thread(reply_and_receive, {"endpoint": socket.getsockopt_string(zmq.LAST_ENDPOINT)})
            echoing.cancel()

    asyncio.run(run())


def sender(endpoint: str) -> None:
    """Time sequential round trips to `endpoint`, one round for each command."""

    async def sequential_calls(socket: zmq.asyncio.Socket, command: dict[str, Any]) -> dict[str, Any]:
        payload, send, receive, clock = bytes(command["size"]), socket.send, socket.recv, time.perf_counter
        durations_s: list[float] = []
        for _ in timed_range(command["count"] or sys.maxsize, command["seconds"], 16):
            started = clock()
            await send(payload)
            await receive()
            durations_s.append(clock() - started)
        return latency(durations_s)

    async def run() -> None:
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.connect(endpoint)
            await serve_commands_async({}, lambda command: sequential_calls(socket, command))

    asyncio.run(run())
