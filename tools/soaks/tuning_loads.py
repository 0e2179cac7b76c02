"""The loads of `soak tuning`, and its two processes: a server with all handlers, and a driver that counts its work."""

import asyncio
import contextlib
import itertools
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, NamedTuple

import fdn
from fdn.bench.worker import serve_commands_async
from fdn.system_requests.typed import plain

__all__ = ("DEVELOPMENT", "HELD_OUT", "TuningLoad")

_ROWS: Final = bytes(128 * 1024)
_PAGE_ITEMS: Final = 32
app = fdn.App("loads")
_connections = asyncio.Semaphore(16)
_seen = {"readings": 0, "queries": 0}


@app.service("lookup")
async def _lookup() -> None:
    await asyncio.sleep(0.1)


@app.service("echo")
def _echo(number: int) -> int:
    return number


@app.task(name="poll")
async def _poll() -> None:
    await asyncio.sleep(1.0)


@app.service("price")
async def _price(item: int) -> int:
    await asyncio.sleep(random.lognormvariate(-3.2, 0.6))
    return item


@app.service("checkout")
async def _checkout(items: list[int], node: fdn.Node) -> int:
    total = sum(await asyncio.gather(*(node.call("price", item, returns=int) for item in items)))
    await asyncio.sleep(random.uniform(0.03, 0.09))
    return total


@app.task(name="mail")
def _mail() -> None:
    time.sleep(random.uniform(0.05, 0.25))


@app.service("export")
async def _export(pages: int) -> AsyncIterator[bytes]:
    for _ in range(pages):
        await asyncio.sleep(0.03)  # the next page of a query
        for _ in range(_PAGE_ITEMS):
            yield _ROWS


@app.subscribe("readings")
def _reading(value: int) -> None:
    _seen["readings"] += 1


@app.service("seen")
def _count() -> int:
    return _seen["readings"]


@app.service("query")
async def _query() -> None:
    _seen["queries"] += 1
    try:
        async with _connections:
            await asyncio.sleep(0.02 + 0.0001 * _seen["queries"])  # each waiting session slows the database
    finally:
        _seen["queries"] -= 1


async def _run_task(node: fdn.Node, task: Any) -> int:
    await (await node.submit(task)).result()
    return 1


async def _call(node: fdn.Node, *arguments: Any) -> int:
    await node.call(*arguments)
    return 1


async def _download(node: fdn.Node) -> int:
    places = itertools.count(1)
    async for _ in node.stream("export", 4):
        if next(places) % (2 * _PAGE_ITEMS) == 0:
            await asyncio.sleep(0.06)  # a batch goes to the disk
    return 4 * _PAGE_ITEMS


async def _report(node: fdn.Node) -> int:
    """Publish a burst, and wait until it has been handled. Returns the events that the server has counted."""
    for number in range(4000):
        await node.publish("readings", number)
    before, _seen["readings"] = _seen["readings"], await node.call("seen", returns=int)
    return _seen["readings"] - before


class TuningLoad(NamedTuple):
    """`users` loops that each repeat `work`, which returns the units that it has finished."""

    about: str
    users: int
    work: Callable[[fdn.Node], Awaitable[int]]


DEVELOPMENT: Final = {
    "lookup": TuningLoad("200 callers of a handler that waits 100 ms", 200, lambda node: _call(node, "lookup")),
    "echo": TuningLoad("4 callers of a plain def", 4, lambda node: _call(node, "echo", 1)),
    "poll": TuningLoad("400 async tasks that wait 1 s", 400, lambda node: _run_task(node, _poll)),
}
HELD_OUT: Final = {
    "checkout": TuningLoad(
        "250 callers of a service that calls another twice", 250, lambda node: _call(node, "checkout", [1, 2])
    ),
    "mail": TuningLoad("100 stored def tasks that block for 50 to 250 ms", 100, lambda node: _run_task(node, _mail)),
    "export": TuningLoad("2 streams of 128 KiB items, read and written in batches", 2, _download),
    "telemetry": TuningLoad("a flood of small events", 1, _report),
    "database": TuningLoad("200 callers of a database that waiting slows", 200, lambda node: _call(node, "query")),
}


def _node(name: str, folder: str, sample_s: float, *apps: fdn.App, **settings: Any) -> fdn.Node:
    parts = {"tuning": {"enabled": True, "sample_s": sample_s}}
    settings |= {"bind": "tcp://127.0.0.1:0", "data_dir": f"{folder}/{name}", "preset": "wan"}
    return fdn.Node(*apps, name=name, parts=parts, **settings)


async def _server(folder: str, sample_s: float) -> None:
    async def on_order(order: dict[str, Any]) -> dict[str, Any]:
        return {}

    async with _node("server", folder, sample_s, app, expect=1) as node:
        await node.tuning.off()
        await serve_commands_async({"endpoint": node.endpoint}, on_order)


async def _driver(folder: str, sample_s: float, join: str, load: str) -> None:
    chosen, counts = (DEVELOPMENT | HELD_OUT)[load], {"done": 0, "failed": 0}

    async def repeat() -> None:
        while True:
            try:
                units = await chosen.work(node)
                counts["done"] += units
            except fdn.Error:
                counts["failed"] += 1
                await asyncio.sleep(0.1)

    async def on_order(order: dict[str, Any]) -> dict[str, Any]:
        if order["order"] == "count":
            return {**counts, "at": time.monotonic()}
        async with asyncio.timeout(50):
            while True:
                with contextlib.suppress(fdn.NoQuorum, fdn.DeadlineExceeded):  # a busy machine delays elections
                    return dict(plain(await getattr(node.tuning, order["order"])()))

    async with _node("driver", folder, sample_s, join=[join]) as node:
        users = [asyncio.create_task(repeat()) for _ in range(chosen.users)]
        await serve_commands_async({}, on_order)
        for user in users:
            user.cancel()
        await asyncio.wait(users)


if __name__ == "__main__":
    asyncio.run((_server if sys.argv[1] == "server" else _driver)(**json.loads(sys.argv[2])))
