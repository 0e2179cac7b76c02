"""The app of the runbooks: a service, tasks, a workflow that waits, an actor, a stream and live configuration."""

import asyncio
from pathlib import Path

import msgspec

import fdn

app = fdn.App("shop")
app.stream("orders", ["orders.>"])
RELEASE = Path("release").read_text(encoding="utf-8").strip() if Path("release").exists() else "1.4"


class Shop(fdn.Config):
    currency: str = "EUR"


class Basket(msgspec.Struct):
    items: list[int] = []


async def prices(item: str, node: fdn.Node) -> int:
    if Path("slow").exists():  # noqa: ASYNC240
        await asyncio.sleep(0.3)
    return {"EUR": 3, "USD": 4}[node.config(Shop).now.currency]


if RELEASE != "broken":
    app.service("prices", version=RELEASE)(prices)


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.task(retries=0)
async def send_mail(user: str) -> str:
    if Path("no-mail").exists():  # noqa: ASYNC240
        raise ConnectionError("the mail server does not answer")
    return user


@app.workflow
async def fulfil(number: int, flow: fdn.Flow) -> str:
    return f"{number} {await flow.signal('picked_up')}"


@app.actor("cart")
class Cart:
    state: Basket

    async def add(self, item: int) -> list[int]:
        if item not in self.state.items:
            self.state.items.append(item)
        return self.state.items
