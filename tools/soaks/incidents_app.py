"""The apps of `soak incidents`: a shop with injectable faults, and a load generator that records outcomes."""

import asyncio
import collections
import contextlib
import itertools
import os
import resource
import time
from collections.abc import AsyncIterator
from typing import Final

import psutil

import fdn

__all__ = ("edge", "planted", "shop")

_ORDERS_PER_S: Final = 20
_EVENT_EVERY: Final = 10  # orders
_JOB_EVERY: Final = 20  # orders
_LEAK_BYTES: Final = 2 * 2**20  # a second
_LEAK_BYTES_MAX: Final = 300 * 2**20
_LEAK_DESCRIPTORS: Final = 6  # a second
_SPARE_DESCRIPTORS: Final = 600
_CACHES: Final = {"small_cache": 0.67, "large_cache": 0.85}  # shares of the memory

shop = fdn.App("shop")
edge = fdn.App("edge")
planted: set[str] = set()
_counts: collections.Counter[str] = collections.Counter()
_leaked: list[bytes] = []
_opened: list[int] = []


class Payments(fdn.Config):
    """The bad release points `bank` at a host that fails seven calls in ten."""

    bank: str = "primary"
    note: str = ""


def plant(faults: list[str]) -> None:
    """Replace this node's faults."""
    if "descriptor_leak" in set(faults) - planted:
        limit = len(os.listdir("/proc/self/fd")) + _SPARE_DESCRIPTORS
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    planted.clear()
    planted.update(faults)
    _leaked.clear()
    while _opened:
        os.close(_opened.pop())


def _memory_share() -> float:
    return int(psutil.Process().memory_info().rss) / _LEAK_BYTES_MAX


def counts() -> dict[str, int]:
    """Return this node's own count of events and jobs."""
    return dict(_counts)


for _app in (shop, edge):
    _app.service("plant")(plant)
    _app.service("counts")(counts)


@shop.service("orders")
async def orders(number: int, node: fdn.Node) -> None:
    """Reserve and pay."""
    await node.call("stock", number)
    await node.call("payments", number, retry=2 if "retry_storm" in planted else None)


@shop.service("stock")
def stock(number: int) -> None:
    """Fail every second order while the database is away."""
    if "dependency_raises" in planted and number % 2:
        raise ConnectionError("the database does not answer")


@shop.service("payments")
async def payments(number: int, node: fdn.Node) -> None:
    """Take 50 ms, or 1 s on a slow instance."""
    await asyncio.sleep(1.0 if "slow" in planted else 0.05)
    if node.config(Payments).now.bank != "primary" and number % 10 < 7:
        raise ConnectionError("the bank does not answer")
    if "retry_storm" in planted and number % 20 in (0, 2, 4, 7, 9, 11, 13, 15, 18):
        raise fdn.Overloaded("the bank is busy")


@shop.subscribe("orders.placed", durable="billing", concurrency=1)
async def bill(number: int) -> None:
    """Take 6 s an event while the consumer is slow."""
    if "consumer_behind" in planted:
        await asyncio.sleep(6)
    _counts["billed"] += 1


@shop.subscribe("orders.placed", durable="mail", retries=0)
def mail(number: int) -> None:
    """Fail every event while the template is missing."""
    if "dead_letters" in planted:
        raise KeyError("template")


@shop.every(1.0)
def leak() -> None:
    """Leak memory or descriptors, and stop just short of the limit. Or fill a cache."""
    if "memory_leak" in planted and len(_leaked) * _LEAK_BYTES < _LEAK_BYTES_MAX:
        _leaked.append(b"x" * _LEAK_BYTES)
    if (cache_share := next((_CACHES[it] for it in planted if it in _CACHES), 0)) and _memory_share() < cache_share:
        _leaked.append(b"x" * 2 * _LEAK_BYTES)
    if "descriptor_leak" in planted and len(_opened) < 0.95 * _SPARE_DESCRIPTORS:
        _opened.extend(os.open(os.devnull, os.O_RDONLY) for _ in range(_LEAK_DESCRIPTORS))


@shop.every(3.0)
def block() -> None:
    """Block the event loop for a second."""
    if "blocked_loop" in planted:
        time.sleep(1)


@shop.lifespan
async def work(node: fdn.Node) -> AsyncIterator[None]:
    """Take jobs from the queue."""

    async def take_jobs() -> None:
        while await asyncio.sleep(0.2 if "queue_grows" in planted else 0, True):
            if "queue_grows" not in planted:
                with contextlib.suppress(fdn.Error):
                    async with node.queue("invoices"):
                        _counts["invoiced"] += 1

    node.config(Payments)
    task = asyncio.create_task(take_jobs())
    yield
    task.cancel()


@edge.lifespan
async def load(node: fdn.Node) -> AsyncIterator[None]:
    """Send orders at a constant rate once `load` is planted, with events and jobs, and use a lock.

    The orders' outcomes go to a file, because calls that fetched them would be traffic that starts and stops.
    """

    async def order(number: int) -> None:
        failed = True
        with contextlib.suppress(fdn.Error):
            await node.call("orders", number)
            failed = False
        outcomes.write(f"{time.time()} {failed:d}\n")
        with contextlib.suppress(fdn.Error):
            if number % _EVENT_EVERY == 0:
                await node.publish("orders.placed", number)
                _counts["published"] += 1
            if number % _JOB_EVERY == 0:
                await node.queue("invoices").put(str(number))
                _counts["queued"] += 1

    async def send() -> None:
        began, running = time.monotonic(), set[asyncio.Task[None]]()
        for number in itertools.count():
            await asyncio.sleep(began + number / _ORDERS_PER_S - time.monotonic())
            if "load" in planted and "traffic_stops" not in planted:
                running.add(task := asyncio.create_task(order(number)))
                task.add_done_callback(running.discard)

    async def close_books() -> None:
        while await asyncio.sleep(5, True):
            with contextlib.suppress(fdn.Error):
                async with node.lock("books"):
                    while "lock_held" in planted:  # noqa: ASYNC110
                        await asyncio.sleep(0.5)

    async def add(key: str, work_s: float) -> None:
        with contextlib.suppress(fdn.Error):
            await node.actor("cart", key).add(work_s)

    async def fill_carts() -> None:
        has_begun = False  # traffic that stops is a fault of its own
        async with asyncio.TaskGroup() as calls:
            for number in itertools.count():
                await asyncio.sleep(1 / 8)
                if "hot_actor" in planted:
                    has_begun = True
                    calls.create_task(add("sale", 0.15))
                if "hot_actor" in planted or (has_begun and number % 8 == 0):
                    calls.create_task(add(str(number % 30), 0.01))

    with open("outcomes", "a", buffering=1) as outcomes:  # noqa: ASYNC230
        tasks = [asyncio.create_task(it()) for it in (send, close_books, fill_carts)]
        yield
        for task in tasks:
            task.cancel()
