"""The publishers and subscribers of `soak streams`. They append what they did to files in their working directory."""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator
from typing import Final

import fdn

__all__ = ("publisher", "subscriber")

_KEYS: Final = 8  # for each publisher, with one event under way each
_PUBLISH_PAUSE_S: Final = 0.05
_HANDLE_S: Final = 0.02  # long enough that a kill interrupts handlers
_FAILS_EVERY: Final = 50

publisher = fdn.App("publisher")
subscriber = fdn.App("subscriber")


@publisher.lifespan
async def _publishing(node: fdn.Node) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(_publish(node, os.urandom(6).hex())) for _ in range(_KEYS)]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def _publish(node: fdn.Node, key: str) -> None:
    for number in itertools.count(1):
        while True:
            await asyncio.sleep(_PUBLISH_PAUSE_S)
            with contextlib.suppress(fdn.Error):  # the id makes the next try harmless
                await node.publish("orders.eu.created", [key, number], key=key, id=f"{key}-{number}")
                break
        _record("acknowledged", f"{key} {number}")


@subscriber.subscribe("orders.*.created", durable="billing", retries=5, backoff="50ms", concurrency=8)
async def _bill(key: str, number: int, context: fdn.Context) -> None:
    if number % _FAILS_EVERY == 0 and not context.redelivered:
        raise ConnectionError("a planted failure")
    await asyncio.sleep(_HANDLE_S)
    _record("handled", f"{key} {number} {context.attempt}")


def _record(name: str, line: str) -> None:
    with open(f"{name}.txt", "a", encoding="ascii") as file:
        file.write(line + "\n")
