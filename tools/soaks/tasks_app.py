"""The nodes of `soak tasks`. They append what they did, and when, to files in their working directory."""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator
from typing import Final

import fdn
from tools.soaks.streams_app import make_freezable, record

__all__ = ("NAMES", "publisher", "store", "subscriber")

NAMES: Final = ("bill", "pack", "ship", "mail")  # the faults aim at the partition of the first name
_SUBMIT_PAUSE_S: Final = 0.1
_RUN_S: Final = 0.6  # long enough that a kill interrupts runs
_FAILS_EVERY: Final = 50
_LARGE_EVERY: Final = 200
_LARGE_BYTES: Final = 1_500_000

publisher = fdn.App("submitter")
subscriber = fdn.App("worker")


def store() -> fdn.App:
    """Return the workers' app, in a process whose disk the soak can freeze."""
    make_freezable()
    return subscriber


async def _work(number: int, data: bytes, task: fdn.TaskContext, node: fdn.Node) -> str:
    """Return a token that differs in each run."""
    token, name = os.urandom(6).hex(), f"{task.name}/{task.id}"
    record("begun", f"{name} {token} {node.name}")
    if number % _FAILS_EVERY == 0 and task.attempt == 1:
        record("failed", f"{name} {token}")
        raise ConnectionError("a planted failure")
    await asyncio.sleep(_RUN_S)
    record("handled", f"{name} {token}")
    return token if data == _data(number) else "wrong-arguments"


for _name in NAMES:
    subscriber.task(name=_name, retries=5, backoff="50ms")(_work)


@publisher.lifespan
async def _submitting(node: fdn.Node) -> AsyncIterator[None]:
    tasks: set[asyncio.Task[None]] = set()
    tasks.update(asyncio.create_task(_submit(node, name, tasks)) for name in NAMES)
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _submit(node: fdn.Node, name: str, tasks: set[asyncio.Task[None]]) -> None:
    key = os.urandom(6).hex()
    for number in itertools.count(1):
        run = None
        while run is None:
            await asyncio.sleep(_SUBMIT_PAUSE_S)
            with contextlib.suppress(fdn.Error):
                run = await node.submit(name, number, _data(number), id=f"{key}-{number}")
        record("acknowledged", f"{name}/{run.id}")
        tasks.add(reading := asyncio.create_task(_read_result(run)))
        reading.add_done_callback(tasks.discard)


async def _read_result(run: "fdn.TaskRun[str]") -> None:
    with contextlib.suppress(fdn.Error):  # the end of the soak reads every result again
        record("results", f"{run.name}/{run.id} {await run.result()}")


def _data(number: int) -> bytes:
    return bytes([number % 256]) * (100 if number % _LARGE_EVERY else _LARGE_BYTES)
