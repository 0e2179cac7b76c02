"""An app with slow and failing calls, for the tests of traces, debugging and black boxes."""

import asyncio
import logging

import fdn

ON = {"parts": {"traces": {"spans_max": 64}, "debug": {"blackboxes_max": 8}}}
front, back = fdn.App(), fdn.App()
logging.getLogger("shop").setLevel(logging.WARNING)


@front.service("order")
async def order(amount: float, node: fdn.Node) -> str:
    await node.publish("ordered", amount)
    await node.call("pay", {"amount": amount, "password": "hunter2"})
    return fdn.keep_trace() if amount == 0.001 else fdn.current_span().trace_id


@back.service("pay", concurrency=1)
async def pay(amount: float, password: str) -> float:
    if amount < 0:
        logging.getLogger("shop").warning("refusing %s", amount)
        raise ValueError(f"negative: {amount}")
    await asyncio.sleep(amount)
    return amount


@back.service("count")
async def count(upto: int):
    for number in range(upto):
        yield number
        await asyncio.sleep(1)


@back.subscribe("ordered")
def ordered(amount: float) -> None:
    pass


async def started(cluster):
    nodes = [await cluster.start(), await cluster.start("", front), await cluster.start("", back)]
    await cluster.settle()
    await cluster.advance(1)
    return nodes


async def ask(node, request, **payload):
    return await node._control.requests.handle_locally(f"fdn.{request}", payload)
