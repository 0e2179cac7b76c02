"""A cluster with the stream `orders`, for tests in virtual time."""

import asyncio
import contextlib

from fdn.testing import Cluster


@contextlib.asynccontextmanager
async def ordering(count=1, events=(), *, consumers=None, **stream):
    async with Cluster(count, parts={"consumers": consumers or {}}) as cluster:
        await cluster[0].streams.create("orders", ["orders.>"], **stream)
        await asyncio.gather(*(cluster[0].publish("orders.new", each) for each in events))
        yield cluster


async def ask(node, verb, **fields):
    return await node._port.send(f"fdn.stream.{verb}", {"stream": "orders", **fields}, 30)


async def group(node, *names):
    (row,) = await ask(node, "groups")
    return [row[name] for name in names]


def collect(seen):
    return lambda payload: seen.append(payload)


def refuse(payload):
    raise ValueError(f"no card for {payload!s:.20}")
