"""The order system of `soak orders`. Each billing node appends its bills to a file in its working directory."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Final

import fdn

__all__ = ("billing", "orders")

_log = logging.getLogger(__name__)
_BILL_S: Final = 0.04  # slow enough that a killed subscriber has a backlog
_WORKERS: Final = 2

orders = fdn.App("orders")
billing = fdn.App("billing")


@orders.service("orders")
class Orders:
    """Takes orders. Each method returns whether the order is placed."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node

    async def events(self, order: int) -> bool:
        """Place an order as an at-least-once event."""
        return await self._node.publish("orders.placed", order, delivery="at_least_once") > 0

    async def queue(self, order: int) -> bool:
        """Place an order as a queue item."""
        return await self._node.queue("orders").put(str(order)) > 0


@billing.subscribe("orders.placed", queue="billing")
async def _on_order(order: int, context: fdn.Context) -> None:
    await asyncio.sleep(_BILL_S)
    _record("events", order, context.attempt)


@billing.lifespan
async def _workers(node: fdn.Node) -> AsyncIterator[None]:
    workers = [asyncio.create_task(_work(node)) for _ in range(_WORKERS)]
    yield
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


async def _work(node: fdn.Node) -> None:
    while True:
        try:
            async with node.queue("orders", ttl=3) as item:
                await asyncio.sleep(_BILL_S)
                _record("queue", int(item.value), item.attempt)
        except fdn.Error as error:
            _log.debug("no order was taken: %s", error)
            await asyncio.sleep(_BILL_S)


def _record(phase: str, order: int, attempt: int) -> None:
    with open(f"{phase}.bills", "a", encoding="ascii") as bills:
        bills.write(f"{order} {attempt}\n")
