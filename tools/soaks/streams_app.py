"""The nodes of `soak streams`. They append what they did, and when, to files in their working directory."""

import asyncio
import os
import sqlite3
import time
import urllib.parse
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import fdn

__all__ = ("FROZEN", "Soak", "make_freezable", "publisher", "record", "store", "subscriber")

FROZEN: Final = ".frozen"  # while DATA_DIR.frozen exists, every SQLite statement in DATA_DIR blocks
_KEYS: Final = 8  # for each publisher, with one event under way each
_PUBLISH_PAUSE_S: Final = 0.05
_HANDLE_S: Final = 0.02  # long enough that a kill interrupts handlers
_FAILS_EVERY: Final = 50

publisher = fdn.App("publisher")
subscriber = fdn.App("subscriber")


class Soak(fdn.Config):
    """A section whose release makes each storing node write `config.json`."""

    step: int = 0


def store() -> fdn.App:
    """Return an empty app, in a process whose disk the soak can freeze."""
    make_freezable()
    return fdn.App("store")


def make_freezable() -> None:
    """Let the soak freeze this process's databases without privileges."""
    connect = sqlite3.connect

    def connect_freezable(name: Path | str, **options: Any) -> sqlite3.Connection:
        path = Path(urllib.parse.unquote(urllib.parse.urlsplit(str(name)).path) if options.get("uri") else name)
        switch = f"{next(it for it in path.parents if it.suffix == '.data')}{FROZEN}"

        def wait_while_frozen(statement: str) -> None:
            while os.path.exists(switch):
                time.sleep(0.05)

        database: sqlite3.Connection = connect(name, **options)
        database.set_trace_callback(wait_while_frozen)
        return database

    sqlite3.connect = connect_freezable  # type: ignore[assignment]


@publisher.lifespan
async def _publishing(node: fdn.Node) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(_publish(node, has_ids=number % 2 == 0)) for number in range(_KEYS)]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _publish(node: fdn.Node, has_ids: bool) -> None:
    key, number = os.urandom(6).hex(), 1
    while True:
        await asyncio.sleep(_PUBLISH_PAUSE_S)
        try:
            await node.publish("orders.eu.created", [key, number], key=key, id=f"{key}-{number}" if has_ids else None)
        except fdn.Error:
            if not has_ids:  # only an id makes the next try harmless
                key, number = os.urandom(6).hex(), 1
        else:
            record("acknowledged", f"{key} {number}")
            number += 1


@subscriber.subscribe("orders.*.created", durable="billing", retries=5, backoff="50ms", concurrency=8)
async def _bill(key: str, number: int, context: fdn.Context) -> None:
    record("begun", f"{key} {number} {context.attempt}")
    if number % _FAILS_EVERY == 0 and not context.redelivered:
        raise ConnectionError("a planted failure")
    await asyncio.sleep(_HANDLE_S)
    record("handled", f"{key} {number} {context.attempt}")


def record(name: str, line: str) -> None:
    """Append a line and the time to the file NAME.txt."""
    with open(f"{name}.txt", "a", encoding="ascii") as file:
        file.write(f"{line} {time.monotonic():.3f}\n")
