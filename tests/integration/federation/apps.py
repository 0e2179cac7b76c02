"""Services of clusters that are linked."""

import asyncio
from collections.abc import AsyncIterator

import fdn

app = fdn.App("linked")
_heard: list[object] = []


@app.service("stock")
class Stock:
    """Tells where it is, and what came with the call."""

    async def where(self, context: fdn.Context) -> dict[str, object]:
        return {
            "node": context.node,
            "trace": context.trace_id,
            "w3c": fdn.current_span()[3:],
            "headers": dict(context.headers),
            "left_s": context.remaining_s(),
        }

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield number

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def fail(self, how: str) -> None:
        if how == "crash":
            raise ValueError("no stock")
        raise fdn.NotFound("no such shelf", hint="look elsewhere")

    async def slow(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "done"


@app.service("afar")
async def afar(node: fdn.Node, context: fdn.Context) -> list[str]:
    """The trace here, and the one over there."""
    there = await node.call("west.stock.where")
    return [context.trace_id, there["trace"]]


@app.service("secret")
def secret() -> str:
    return "nobody's business"


@app.subscribe("orders.>")
def on_order(order: object) -> None:
    _heard.append(order)


@app.service("heard")
def heard() -> list[object]:
    return _heard
