"""Routines that the benchmarks' worker processes share: serving an app, awaiting a count, a closed loop."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from fdn.app import App
from fdn.bench.worker import reply_and_receive, run_loop
from fdn.node import Node
from fdn.settings import Settings

__all__ = ("await_count", "closed_loop", "serve")


def serve(*apps: App, settings: Settings) -> None:
    """Run a node, report its endpoint to the controller, and return when stdin closes."""

    async def main() -> None:
        async with Node(*apps, settings=settings) as node:
            await asyncio.to_thread(reply_and_receive, {"endpoint": node.endpoint})

    run_loop(main)


async def await_count(
    count: Callable[[], int],
    expected: int,
    poll_s: float,
    idle_timeout_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> float:
    """Poll `count` every `poll_s` until it reaches `expected`, or has not changed for `idle_timeout_s`.

    Returns:
        The time at which the count last changed, by `clock`.
    """
    last, last_at = count(), clock()
    while last < expected and clock() - last_at < idle_timeout_s:
        await asyncio.sleep(poll_s)
        if count() != last:
            last, last_at = count(), clock()
    return last_at


async def closed_loop(
    call: Callable[[int], Awaitable[object]], numbers: Iterator[int], in_flight: int
) -> dict[str, Any]:
    """Keep a constant number of calls in flight, and count the replies. `call` gets each of `numbers` once."""
    replied = 0

    async def keep_calling() -> None:
        nonlocal replied
        for number in numbers:
            await call(number)
            replied += 1

    started = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for _ in range(in_flight):
            group.create_task(keep_calling())
    return {"answered": replied, "elapsed_s": time.perf_counter() - started}
