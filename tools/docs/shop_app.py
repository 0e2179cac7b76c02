"""A small shop that sends itself orders, for the dashboard's screenshots and browser tests.

`orders` calls `stock` and `payments`. The app `faulty` has a version of `payments` that is slow and often fails.
"""

import asyncio
import itertools
import logging
import math
import random
import time
from collections.abc import AsyncIterator
from typing import Any

import fdn

front, back, faulty, billing, customers, whole = (fdn.App() for _ in range(6))

_log = logging.getLogger("shop")
_numbers = itertools.count(4711)


class Shop(fdn.Config):
    """The shop's live settings."""

    payment_timeout_s: float = 30.0


async def _work(median_s: float) -> None:
    await asyncio.sleep(random.lognormvariate(math.log(median_s), 0.3))


class _Orders:
    def __init__(self, node: fdn.Node) -> None:
        self._node = node
        self._config = node.config(Shop)

    async def place(self, item: str) -> int:
        node = self._node
        await asyncio.gather(node.call("stock.reserve", item), node.call("catalog.price", item))
        await node.call("payments.charge", item, timeout=self._config.now.payment_timeout_s)
        number = next(_numbers)
        await node.publish(f"orders.{random.choice(['eu', 'us'])}.created", {"order": number, "item": item})
        return number


class _Catalog:
    async def price(self, item: str) -> None:
        await _work(0.002)

    async def search(self, item: str) -> None:
        await _work(0.008)


class _Stock:
    async def reserve(self, item: str) -> None:
        await _work(0.012)


class _Payments:
    async def charge(self, item: str) -> None:
        await _work(0.025)
        if item != "tea":
            _log.warning("no price for %s", item)
            raise LookupError(item)


class _FaultyPayments:
    async def charge(self, item: str) -> None:
        await _work(0.15)
        if random.random() < 0.3:
            _log.warning("the connection pool is exhausted")
            raise ConnectionError("no free connection to the bank")


for _apps, _name, _version, _service in (
    ((front, whole), "orders", "2.1.0", _Orders),
    ((front, whole), "catalog", "3.0.2", _Catalog),
    ((back, faulty, whole), "stock", "1.8.0", _Stock),
    ((back, whole), "payments", "1.3.0", _Payments),
    ((faulty,), "payments", "1.4.0", _FaultyPayments),
):
    for _app in _apps:
        _app.service(_name, version=_version)(_service)


@billing.subscribe("orders.*.created", durable="billing", retries=1)
async def bill(order: dict[str, Any]) -> None:
    """Turn order 100 into a dead letter."""
    if order["order"] == 100:
        raise LookupError(f"order {order['order']} has no billing address")


@customers.lifespan
async def shop(node: fdn.Node) -> AsyncIterator[None]:
    """Start customers at random times, whether or not earlier ones have been served."""

    async def visit() -> None:
        calls = [node.call(target, "tea") for target in ("orders.place", "catalog.search", "catalog.search")]
        await asyncio.gather(*calls, return_exceptions=True)

    async def arrive() -> None:
        async with asyncio.TaskGroup() as visits:
            while True:
                await asyncio.sleep(random.expovariate(6 + math.sin(time.time() / 30)))
                visits.create_task(visit())

    arrivals = asyncio.create_task(arrive())
    yield
    arrivals.cancel()
