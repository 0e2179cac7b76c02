"""The app behind the tests of `fdn schema` and of the gateway."""

import asyncio
import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Literal

import msgspec
import numpy as np
import pydantic

import fdn

app = fdn.App("shop")


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Line(msgspec.Struct, rename="camel"):
    """One line of an order."""

    article_id: uuid.UUID
    count: Annotated[int, msgspec.Meta(ge=1)] = 1
    parts: "list[Line]" = []


@dataclasses.dataclass
class Receipt:
    total: int
    due: datetime.datetime
    image: bytes


class Customer(pydantic.BaseModel):
    name: str
    photo: bytes | None = None


@app.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        """Adds two numbers."""
        return a + b

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield 6 // (2 - number)

    async def half(self, vector: np.ndarray) -> np.ndarray:
        return vector / 2

    async def pad(self, size: int) -> str:
        return "x" * size

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def trace(self, context: fdn.Context) -> str:
        return context.trace_id


@app.service("greet")
def greet(customer: Customer) -> str:
    return f"{customer.name} {customer.photo!r}"


@app.task
async def bill(lines: list[Line], due: datetime.datetime, size: Size = Size.SMALL, logo: bytes = b"") -> Receipt:
    """Writes an invoice."""
    return Receipt(sum(it.count for it in lines) * (2 if size is Size.LARGE else 1), due, logo[::-1])


@app.task
async def rank(scores: dict[int, float], order: Literal["up", "down"] = "up") -> list[int]:
    return sorted(scores, key=scores.__getitem__, reverse=order == "down")


@app.task
async def repeat(text: str, times: int) -> str:
    return text * times


@app.task
async def crawl(context: fdn.TaskContext) -> None:
    context.progress(1, 4)
    await asyncio.Event().wait()


@app.workflow
async def approve(flow: fdn.Flow, text: str) -> str:
    return f"{text} by {await flow.signal('approved', type=str)}"


@app.actor("cart")
class Cart:
    state: int = 0

    async def add(self, count: int) -> int:
        self.state += count
        return self.state


app.publishes("receipts.*", Receipt)


@app.subscribe("orders.*.paid")
async def on_paid(line: Line) -> None:
    pass
