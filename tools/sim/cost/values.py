"""The dimension `value-size`: the memory that a node keeps of values that have passed through it."""

import asyncio
import collections
import gc
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import fdn
from fdn.scopes.context import clock_var
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.soaks.everything.census import weigh_heap

__all__ = ("KEPT_BYTES_MAX", "VALUE_SIZE", "compare_value_sizes")

VALUE_SIZE: Final = "value-size"
KEPT_BYTES_MAX: Final = 110_000_000  # Raft's log of a small state and one size class of the watch history take 92 MB
_BYTES: Final = 100_000
_TIMES: Final = 10
_ROUNDS: Final = 150  # a table that keeps every large value of one verb passes the limit
_PAUSE_S: Final = 0.1  # without it, no virtual time passes, and no timer writes to a disk
_CALM_S: Final = 5.0
_BUSY_S_MAX: Final = 600.0
_CULPRITS: Final = 5


def compare_value_sizes(size: int = 0) -> list[dict[str, Any]]:
    """Return the row of the bytes that stay after values of N and of 10 N bytes. `size` replaces N."""
    size = size or _BYTES
    small, large = (_measure(each) for each in (size, _TIMES * size))
    is_unbounded = large.total() > KEPT_BYTES_MAX
    row = {
        "dimension": VALUE_SIZE,
        "phase": "memory",
        "n": size,
        "at_n": small.total(),
        "at_10n": large.total(),
        "ratio": round(large.total() / small.total(), 2),
        "verdict": "unbounded" if is_unbounded else "",
        "grown": dict(large.most_common(_CULPRITS)) if is_unbounded else {},
    }
    return [row]


def _app() -> tuple[fdn.App, type[Any]]:
    app = fdn.App("cost")

    @app.service("echo")
    async def echo(value: bytes) -> bytes:
        return value

    @app.service("refuse")
    async def refuse(value: bytes) -> None:
        raise ValueError(value.decode())

    @app.subscribe("news.>")
    async def hear(value: bytes) -> None:
        return

    @app.task(name="job")
    async def job(value: bytes) -> bytes:
        return value

    @app.actor("box")
    class Box:
        state: bytes

        async def swap(self, value: bytes) -> bytes:
            former, self.state = self.state, value
            return former

    app.stream("kept", ["kept.>"])
    return app, Box


def _verbs(client: fdn.Client, box: type[Any]) -> list[Callable[[bytes, str], Awaitable[object]]]:
    """Return one use of each API method that carries a value. Each gets the value and a new id."""

    async def run_task(value: bytes, id: str) -> object:
        return await (await client.submit("job", value, id=id)).result()

    async def fail(value: bytes, id: str) -> None:
        await asyncio.gather(client.call("refuse", value), return_exceptions=True)

    return [
        lambda value, id: client.kv.put("key", value),
        lambda value, id: client.call("echo", value),
        lambda value, id: client.publish(f"news.{id}", value),
        lambda value, id: client.publish(f"kept.{id}", value, id=id),
        lambda value, id: client.actor(box, 1, id=id).swap(value),
        run_task,
        fail,
    ]


def _measure(size: int) -> collections.Counter[str]:
    """Return the growth of the heap, by owner."""

    async def run() -> collections.Counter[str]:
        clock_var.set(asyncio.get_running_loop().time)
        app, box = _app()
        async with Cluster(1, app=app, preset="wan") as cluster:
            verbs = _verbs(cluster.client(), box)
            for verb in verbs:
                await verb(b"", "first")
            before = _heap()
            for number in range(_ROUNDS):
                for verb in verbs:
                    await verb(str(number).encode().ljust(size), f"n{number}")
                await asyncio.sleep(_PAUSE_S)
            await cluster.advance(_CALM_S)
            return _heap() - before

    logging.disable(logging.CRITICAL)
    try:
        with asyncio.Runner(loop_factory=lambda: VirtualLoop(_BUSY_S_MAX)) as runner:
            return runner.run(run())
    finally:
        logging.disable(logging.NOTSET)


def _heap() -> collections.Counter[str]:
    gc.collect()
    return collections.Counter(weigh_heap(["SimulatedDisk.synced"]).others)
