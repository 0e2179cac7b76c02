"""An app with every stored feature, and the ways in which a program starts its node."""

import asyncio
import signal
import sys

import fdn
import fdn.sync

app = fdn.App("shop")


class Shop(fdn.Config):
    batch: int = 0


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.workflow
async def order(number: int, flow: fdn.Flow) -> int:
    return await flow.step(double, number) + await flow.signal("paid")


@app.actor("till")
class Till:
    state: int = 0

    async def add(self, cents: int) -> int:
        self.state += cents
        return self.state


@app.service("batch")
def batch(node: fdn.Node) -> int:
    return node.config(Shop).now.batch


async def embedded(bind):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with fdn.Node(app, bind=bind):
        await stopping.wait()


def blocking(bind):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with fdn.sync.Node(app, bind=bind):
        signal.pause()


if __name__ == "__main__":
    way, bind = sys.argv[1:]
    {"run": lambda it: app.run(bind=it), "embedded": lambda it: asyncio.run(embedded(it)), "blocking": blocking}[way](
        bind
    )
