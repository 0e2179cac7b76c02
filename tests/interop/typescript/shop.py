"""The app that the tests of the TypeScript package, of `fdn schema` and of the gateway talk to."""

import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import msgspec
import numpy as np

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
    total: float
    paid_at: datetime.datetime
    image: bytes


@app.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        """Adds two numbers."""
        return a + b

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield number

    async def half(self, vector: np.ndarray) -> np.ndarray:
        return vector / 2


@app.service("kinds")
def kinds(values: dict[str, Any], context: fdn.Context) -> dict[str, Any]:
    return {"values": values, "kinds": [type(it).__name__ for it in values.values()], "headers": dict(context.headers)}


@app.task
async def count_words(text: str) -> int:
    return len(text.split())


@app.task
async def bill(lines: list[Line], due: datetime.datetime, size: Size = Size.SMALL, logo: bytes = b"") -> Receipt:
    """Writes an invoice."""
    return Receipt(sum(it.count for it in lines) * (2 if size is Size.LARGE else 1), due, logo[::-1])


@app.task
async def rank(scores: dict[int, float], order: Literal["up", "down"] = "up") -> list[int]:
    return sorted(scores, key=scores.__getitem__, reverse=order == "down")


@app.workflow
async def approve(flow: fdn.Flow, text: str) -> str:
    loud = await flow.child("shout", text)
    return f"{loud} by {await flow.signal('approved', type=str)}"


@app.workflow
async def tab(flow: fdn.Flow) -> None:
    amounts: list[int] = []
    flow.expose("total", lambda: sum(amounts))

    def add(amount: int) -> int:
        amounts.append(amount)
        return sum(amounts)

    while True:
        await flow.answer("add", add)


@app.actor("cart")
class Cart:
    state: int = 0

    async def add(self, count: int) -> int:
        self.state += count
        return self.state


@app.subscribe("orders.*.paid")
async def on_paid(line: Line) -> None:
    pass
