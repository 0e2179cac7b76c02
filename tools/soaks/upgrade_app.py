"""The traffic of `soak upgrade`, written for the released version. Each task appends what it did to a file.

A file `pause` in the working directory ends the production of new work.
"""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import fdn

__all__ = ("app",)

_PAUSE_S: Final = 0.05

app = fdn.App("upgrade")


class Rollout(fdn.Config):
    """The configuration that the soak releases after each restart."""

    step: int = 0


@app.service("echo")
class _Echo:
    def __init__(self, node: fdn.Node) -> None:
        self._rollout = node.config(Rollout)

    @fdn.idempotent
    async def say(self, text: str) -> str:
        return text

    async def step(self) -> int:
        return self._rollout.now.step


@app.subscribe("orders.new", durable="billing")
async def _bill(name: str) -> None:
    _record("events.done", name)


@app.lifespan
async def _traffic(node: fdn.Node) -> AsyncIterator[None]:
    async def call(name: str) -> None:
        _record("calls.done", await node.call("echo.say", name))

    kinds: dict[str, Callable[[str], Awaitable[object]]] = {
        "calls": call,
        "keys": lambda name: node.kv.put(f"soak/{name}", name),
        "jobs": lambda name: node.queue("jobs").put(name),
        "events": lambda name: node.publish("orders.new", name, id=name),
    }
    tasks = [asyncio.create_task(work) for work in (_work(node), *itertools.starmap(_produce, kinds.items()))]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _produce(kind: str, send: Callable[[str], Awaitable[object]]) -> None:
    run = os.urandom(4).hex()
    for number in itertools.count():
        await asyncio.sleep(_PAUSE_S)
        if not Path("pause").exists():  # noqa: ASYNC240
            try:
                await send(f"{run}-{number}")
            except fdn.Error as error:
                _record(f"{kind}.failed", repr(error.message))
            else:
                _record(f"{kind}.acknowledged", f"{run}-{number}")


async def _work(node: fdn.Node) -> None:
    while True:
        with contextlib.suppress(fdn.Error):
            while True:
                async with node.queue("jobs") as item:
                    _record("jobs.done", item.value.decode())
        await asyncio.sleep(_PAUSE_S)


def _record(name: str, line: str) -> None:
    with open(name, "a", encoding="utf-8") as file:
        file.write(line + "\n")
