"""The tutorial's shop: a service, an actor, a task, and a workflow that joins them."""

import asyncio

import fdn

app = fdn.App("shop")
CENTS = {"chair": 4900, "lamp": 2500}


@app.service("price")
async def price(article: str, pieces: int) -> int:
    if article not in CENTS:
        raise fdn.NotFound(f"there is no article {article!r}")
    return CENTS[article] * pieces


@app.actor("shelf")
class Shelf:
    state: int = 10_000

    async def take(self, pieces: int) -> None:
        if pieces > self.state:
            raise fdn.Conflict(f"only {self.state} left")
        self.state -= pieces

    async def put(self, pieces: int) -> None:
        self.state += pieces

    async def count(self) -> int:
        return self.state


@app.task(retries=5)
async def send_receipt(user: str, cents: int) -> str:
    print(f"writes the receipt for {user}")
    await asyncio.sleep(3)  # the time for your kill
    return f"{user} paid {cents} cents"


async def quote(article: str, pieces: int, node: fdn.Node) -> int:
    return await node.call("price", [article, pieces], returns=int, retry=3)


async def reserve(article: str, pieces: int, node: fdn.Node, task: fdn.TaskContext) -> tuple[str, int]:
    await node.actor(Shelf, article, id=task.id).take(pieces)  # with `id=`, a repeated step takes them once
    return article, pieces


async def release(reserved: tuple[str, int], node: fdn.Node, task: fdn.TaskContext) -> None:
    article, pieces = reserved
    await node.actor(Shelf, article, id=task.id).put(pieces)
    print(f"puts {pieces} back on the shelf")


@app.workflow
async def order(user: str, article: str, pieces: int, flow: fdn.Flow) -> str:
    cents = await flow.step(quote, article, pieces, retries=5, no_retry=fdn.NotFound)
    await flow.step(reserve, article, pieces, retries=5, no_retry=fdn.Conflict, undo=release)
    await flow.signal("paid", timeout="1d")
    return await flow.child(send_receipt, user, cents)
