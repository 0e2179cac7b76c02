"""The workers of `fdn bench shared`: two nodes on one host that pass shared memory.

The sender fills a buffer with new bytes, and the receiver reads and sums all of them.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

import numpy as np

from fdn.app import App
from fdn.bench.node_routines import serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.round_statistics import latency
from fdn.bench.worker import serve_commands_async
from fdn.node import Node
from fdn.settings import Settings

__all__ = ("fill", "read", "receiver", "sender")

_TIMEOUT_S: Final = 60.0
_IN_FLIGHT: Final = 4  # equal to the number of buffers that bare pyzmq may have in flight


def fill(buffer: Any, number: int) -> None:
    """Write every byte."""
    np.frombuffer(buffer, np.uint8)[:] = number % 251


def read(buffer: Any) -> int:
    """Read every byte, and return the sum of the 64-bit words. The size must be a multiple of eight."""
    return int(np.frombuffer(buffer, np.uint64).sum(dtype=np.uint64))


def receiver(endpoint: str) -> None:
    """Serve at `endpoint` until stdin closes."""
    app = App("bench")

    @app.service("bench.read")
    def read_all(data: memoryview) -> int:
        return read(data)

    @app.service("bench.size")
    def size_of(data: memoryview) -> int:
        return len(data)

    serve(app, settings=Settings(name="receiver", cluster=CLUSTER, bind=endpoint))


async def sender(endpoint: str, join: str) -> None:
    """Join the receiver, and pass buffers on the controller's commands."""
    async with Node(settings=Settings(name="sender", cluster=CLUSTER, bind=endpoint, join=(join,))) as node:
        work: dict[str, Callable[..., Awaitable[dict[str, Any]]]] = {"pass": _pass_buffers, "handles": _handles}
        await serve_commands_async({}, lambda command: work[command.pop("order")](node, **command))


async def _pass_buffers(node: Node, size: int, count: int, again: bool) -> dict[str, Any]:
    """Fill buffers, and call the receiver to read each. Up to `_IN_FLIGHT` calls are in flight.

    With `again`, a buffer is reused once its call has returned. Otherwise each call gets new memory, which the kernel
    must allocate and zero.
    """
    passed_before = (await node.stats()).shared.passed
    in_flight: deque[tuple[Any, asyncio.Task[int]]] = deque()
    received = 0

    async def oldest() -> Any:
        nonlocal received
        buffer, reply = in_flight.popleft()
        await reply
        received += 1
        return buffer

    started = time.perf_counter()
    for number in range(count):
        buffer = await oldest() if len(in_flight) == _IN_FLIGHT else None
        if buffer is None or not again:
            buffer = node.shared_buffer(size)
        fill(buffer, number)
        call = node.call("bench.read", buffer, returns=int, timeout=_TIMEOUT_S)
        in_flight.append((buffer, asyncio.create_task(call)))
        del buffer
        await asyncio.sleep(0)
    while in_flight:
        await oldest()
    elapsed_s = time.perf_counter() - started
    passed = (await node.stats()).shared.passed - passed_before
    return {"sent": count, "received": received, "elapsed_s": elapsed_s, "as_handles": passed}


async def _handles(node: Node, size: int, count: int) -> dict[str, Any]:
    """Time round trips that pass one filled buffer without reading it."""
    buffer = await asyncio.to_thread(node.shared_buffer, size)
    await asyncio.to_thread(fill, buffer, 1)
    durations_s = []
    for _ in range(count + 1):
        started = time.perf_counter()
        assert await node.call("bench.size", buffer, returns=int, timeout=_TIMEOUT_S) == size
        durations_s.append(time.perf_counter() - started)
    return latency(durations_s[1:])  # the first call also maps the buffer
