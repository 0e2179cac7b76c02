"""The section and the app of these tests."""

import asyncio
import contextlib
import datetime
from typing import Annotated, Literal

import fdn


class Database(fdn.Config):
    pool: int = 4
    limit: int = 10

    def __post_init__(self):
        if self.pool > self.limit:
            raise ValueError("pool exceeds limit")


class Shop(fdn.Config):
    timeout_s: Annotated[float, fdn.option(gt=0, le=60)] = 2.0
    cache_bytes: int = 1024
    share: Annotated[float, fdn.option(ge=0, le=1)] = 0.0
    batch: Annotated[int, fdn.option(ge=1, le=5)] = 1
    open: bool = True
    mode: Literal["fast", "safe"] = "safe"
    ports: list[int] = []  # noqa: RUF012
    pause: datetime.timedelta | None = None
    banner: Annotated[str, fdn.option(eventual="latest")] = ""
    flags: Annotated[dict[str, bool], fdn.option(eventual="structural")] = {}  # noqa: RUF012
    key: fdn.Secret
    db: Database


app = fdn.App("shop")


@app.service("work")
async def work(number: int, node: fdn.Node):
    now = node.config(Shop).now
    await asyncio.sleep(0.01 * (1 + abs(now.batch - 2)))
    if number % 20 < 20 * now.share:
        raise fdn.BadRequest("no")


@contextlib.asynccontextmanager
async def started(count=3, **settings):
    async with fdn.testing.Cluster(count, app=app, expect=count, **settings) as cluster:
        configs = [node.config(Shop) for node in cluster.nodes]
        await cluster[0].kv.put("begun", "", timeout=30)
        yield cluster, configs


@contextlib.asynccontextmanager
async def loaded(nodes, service="work"):
    async def call(node):
        for number in range(10**6):
            called = node.call(f"{service}@{node.name}", number)
            await asyncio.gather(asyncio.sleep(0.05), called, return_exceptions=True)

    tasks = [asyncio.create_task(call(node)) for node in nodes]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def ask(asked, verb, **payload):
    return asked.ask(asked.name, f"fdn.config.{verb}", payload, timeout=30)


async def journal(node):
    entries = (await node.ask(node.name, "fdn.journal.read", {}, timeout=30))["entries"]
    return "\n".join(f"{it['text']}; {it['cause']}" for it in entries)


def report(config, pipe):
    """A worker process that sends its current value for each message."""
    while pipe.recv():
        pipe.send((config.now.timeout_s, config.now.key.reveal()))
