"""An actor, a task and a failing workflow for the dashboard's pages."""

import msgspec

import fdn

app = fdn.App("work")


class Basket(msgspec.Struct):
    items: list[str] = []
    password: str = "hunter2"


@app.actor(name="cart")
class Cart:
    state: Basket
    me: fdn.ActorContext

    async def add(self, item: str) -> None:
        self.state.items.append(item)
        self.me.alarm(self.clear, after="2d")

    async def clear(self) -> None:
        self.me.delete()


@app.task
async def mail(user: str) -> None:
    pass


async def reserve_the_stock_of_the_order(order: str) -> str:
    return f"reservation of {order}"


async def charge(order: str) -> None:
    raise ConnectionError(f"the bank has refused the card of {order}, because its gateway did not answer in time")


@app.workflow
async def fulfil(order: str, flow: fdn.Flow) -> None:
    await flow.step(reserve_the_stock_of_the_order, order)
    await flow.step(charge, order, retries=0)
