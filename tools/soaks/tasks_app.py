"""The nodes of `soak tasks`. They append what they did, and when, to files in their working directory."""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

import fdn
from tools.soaks.streams_app import make_freezable, record

__all__ = ("LONG_ENDS", "NAMES", "OPTIONS", "canary", "publisher", "ship", "store", "subscriber")

NAMES: Final = ("bill", "pack", "ship", "mail")  # the faults aim at the partition of the first name
_SUBMIT_PAUSE_S: Final = 0.1
OPTIONS: Final[Mapping[str, Mapping[str, Any]]] = {
    **{name: {} for name in NAMES},
    "book": {"per": "user", "ordered": True},
    "text": {"per": "user", "key_rate": "5/s", "rate": "50/s", "shared": "gateway"},
    "ring": {"per": "user", "fair": True, "rate": "50/s", "shared": "gateway", "expires": "1h"},
    "index": {"unique": "user", "debounce": "200ms"},
    "batch": {},  # a task of this name waits for another one
}
LONG_ENDS: Final = "long.ends"  # the task `long` runs until this file exists
_OPTIONS_PAUSE_S: Final = 0.5  # between the submissions of the further names
_USERS: Final = 4
_RUN_S: Final = 0.6  # long enough that a kill interrupts runs
_FAILS_EVERY: Final = 50
_LARGE_EVERY: Final = 200
_LARGE_BYTES: Final = 1_500_000

publisher = fdn.App("submitter")
subscriber = fdn.App("worker")
canary = fdn.App("worker")


def store() -> fdn.App:
    """Return the workers' app, in a process whose disk the soak can freeze."""
    make_freezable()
    return subscriber


async def _work(number: int, data: bytes, user: str = "", *, task: fdn.TaskContext, node: fdn.Node) -> str:
    """Return a token that differs in each run."""
    token, name = os.urandom(6).hex(), f"{task.name}/{task.id}"
    record("begun", f"{name} {token} {node.name}")
    if task.name == "book":
        record("ordered", f"{user} {number}")
    if number % _FAILS_EVERY == 0 and task.attempt == 1:
        record("failed", f"{name} {token}")
        raise ConnectionError("a planted failure")
    while task.name == "long" and not os.path.exists(LONG_ENDS):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(_RUN_S)
    while task.name == "batch" and user:
        with contextlib.suppress(fdn.Error):  # an outage; the end of the soak finds a child that has failed
            await (await node.submit("batch", number, data, id=f"{task.id}-child")).result()
            break
        await asyncio.sleep(_RUN_S)
    await asyncio.sleep(_RUN_S)
    record("handled", f"{name} {token}")
    return token if data == _data(number) else "wrong-arguments"


for _name, _options in {**OPTIONS, "long": {}}.items():
    subscriber.task(name=_name, retries=5, backoff="50ms", **_options)(_work)


@canary.task(rate="2/s")
async def ship(
    number: int, data: bytes, user: str = "", note: str = "", *, task: fdn.TaskContext, node: fdn.Node
) -> str:
    """The next version of `ship` has a further parameter, and a rate that is too low for the traffic."""
    return await _work(number, data, user, task=task, node=node)


@publisher.lifespan
async def _submitting(node: fdn.Node) -> AsyncIterator[None]:
    tasks: set[asyncio.Task[None]] = set()
    tasks.update(asyncio.create_task(_submit(node, name, tasks)) for name in OPTIONS)
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _submit(node: fdn.Node, name: str, tasks: set[asyncio.Task[None]]) -> None:
    key = os.urandom(6).hex()
    for number in itertools.count(1):
        run = None
        while run is None:
            await asyncio.sleep(_SUBMIT_PAUSE_S if name in NAMES else _OPTIONS_PAUSE_S)
            with contextlib.suppress(fdn.Error):
                run = await node.submit(name, number, _data(number), f"{key}{number % _USERS}", id=f"{key}-{number}")
        record("acknowledged", f"{name}/{run.id}")
        tasks.add(reading := asyncio.create_task(_read_result(run)))
        reading.add_done_callback(tasks.discard)


async def _read_result(run: "fdn.TaskRun[str]") -> None:
    with contextlib.suppress(fdn.Error):  # the end of the soak reads every result again
        record("results", f"{run.name}/{run.id} {await run.result()}")


def _data(number: int) -> bytes:
    return bytes([number % 256]) * (100 if number % _LARGE_EVERY else _LARGE_BYTES)
