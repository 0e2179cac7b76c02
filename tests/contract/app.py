"""The app of every node in the contract's clusters. It uses only released names, so earlier releases run it too."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from typing import Any

import fdn

app = fdn.App("contract")


@dataclasses.dataclass
class Point:
    x: int = 0
    y: bytes = b""


class Shop(fdn.Config):
    batch: int = 16


class Shapes:
    def __init__(self, node: fdn.Node):
        self._node = node

    async def tell(self, subject: str) -> None:
        await self._node.publish(subject, self._node.name)

    async def point(self, x: int) -> Point:
        return Point(x)

    async def points(self, n: int) -> AsyncIterator[Point]:
        for x in range(n):
            yield Point(x)

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def about(self, context: fdn.Context) -> list:
        return [context.node_name, dict(context.headers)]

    async def echo(self, value: Any, unused: None = None) -> Any:
        return value

    async def fail(self) -> None:
        raise KeyError("planted")

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def version(self) -> str:
        return fdn.__version__

    async def batch(self) -> int:
        return self._node.config(Shop).now.batch


@app.lifespan
async def serve_shapes(node: fdn.Node):
    node.serve("shapes", Shapes, labels={"zone": node.name})
    yield


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.actor("walker")
class Walker:
    state: Point

    async def step(self) -> int:
        self.state.x += 1
        return self.state.x


@app.child
async def idle() -> None:
    await asyncio.Event().wait()
