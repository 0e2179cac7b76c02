"""The traffic of `soak upgrade`, written for the released version. Each task appends what it did to a file.

A file `pause` in the working directory ends the production of new work. A file `no-stream` leaves out the stream.
"""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

import fdn

__all__ = ("BOOKS", "NODES", "Book", "app", "book_of", "effects", "order")

NODES: Final = ("n1", "n2", "n3")
BOOKS: Final = ("a", "b", "c", "d")  # few actors, so that calls wait in their mailboxes
_PAUSE_S: Final = 0.2
_SLOW_PAUSE_S: Final = 0.6  # for the kinds that write several rows
_BUSY_S: Final = 0.2
_HAS_STREAM: Final = not Path("no-stream").exists()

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


async def _bill(name: str) -> None:
    _record("events.done", name)


if _HAS_STREAM:
    app.subscribe("orders.new", durable="billing")(_bill)


@app.task(retries=3, backoff="500ms")
async def _note(kind: str, name: str, task: fdn.TaskContext) -> None:
    if name.endswith("3") and task.attempt == 1:
        raise ValueError("the first attempt fails")
    await asyncio.sleep(_BUSY_S)
    _record(f"{kind}.done", name)


async def _step(effect: str) -> str:
    _record("workflows.done", effect)
    return effect


async def _undo(effect: str) -> None:
    _record("workflows.done", f"{effect}/undone")


@app.workflow()
async def order(name: str, flow: fdn.Flow) -> None:
    """Wait for the signal `go`, and then read the signal `early`. An order with an odd name fails at its end."""
    before = await flow.step(_step, f"{name}/before", undo=_undo)
    word = await flow.signal("go") + await flow.signal("early")
    await flow.step(_step, f"{before}/{word}")
    await flow.sleep("1s")
    await flow.child(_note, "workflows", f"{name}/child")
    if int(name[-1]) % 2:
        raise ValueError("the order is odd")


def effects(name: str) -> set[str]:
    """Return what the order `name` must record, given the signals `af` and `ter`."""
    ends = ("before", "before/after", "child", *["before/undone"] * (int(name[-1]) % 2))
    return {f"{name}/{end}" for end in ends}


class _Entries(msgspec.Struct):
    entered: list[str] = []
    rung: list[str] = []


@app.actor("book")
class Book:
    """Lists each call and each alarm, so that a repeated one shows."""

    state: _Entries
    me: fdn.ActorContext

    async def enter(self, name: str) -> int:
        """Enter a name slowly, set its alarm, and return its place."""
        self.state.entered.append(name)
        await asyncio.sleep(_BUSY_S)
        self.me.alarm(self.ring, name, after="20s" if name.endswith("0") else "1s", name=name)
        return len(self.state.entered)

    async def ring(self, name: str) -> None:
        """Enter an alarm, and submit the task that records it."""
        self.state.rung.append(name)
        self.me.submit(_note, "actors", name)

    async def entries(self) -> _Entries:
        """Return the state."""
        return self.state


def book_of(name: str) -> str:
    """Return the key of the book for a name."""
    return BOOKS[int(name[-1]) % len(BOOKS)]


@app.lifespan
async def _traffic(node: fdn.Node) -> AsyncIterator[None]:
    async def call(name: str) -> None:
        _record("calls.done", await node.call("echo.say", name))

    async def place(name: str) -> None:
        run = await node.submit(order, name, id=name)
        await run.signal("early", "ter")
        await run.signal("go", "af")

    works = [
        _work(node),
        _produce("calls", call),
        _produce("keys", lambda name: node.kv.put(f"soak/{name}", name)),
        _produce("jobs", lambda name: node.queue("jobs").put(name)),
        _produce("sets", lambda name: node.eventual.set("soak").add(name), _SLOW_PAUSE_S),
        _produce("registers", lambda name: node.quorum("soak", NODES).write(name, name), _SLOW_PAUSE_S),
        _produce("tasks", lambda name: node.submit(_note, "tasks", name, id=name, after=int(name[-1])), _SLOW_PAUSE_S),
        _produce("workflows", place, 2 * _SLOW_PAUSE_S),
        _produce("actors", lambda name: node.actor(Book, book_of(name), id=name).enter(name), _SLOW_PAUSE_S),
    ]
    if _HAS_STREAM:
        works.append(_produce("events", lambda name: node.publish("orders.new", name, id=name)))
    tasks = [asyncio.create_task(work) for work in works]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _produce(kind: str, send: Callable[[str], Awaitable[object]], pause_s: float = _PAUSE_S) -> None:
    run = os.urandom(4).hex()
    for number in itertools.count():
        await asyncio.sleep(pause_s)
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
