"""The services of the contract's scenarios. A gate is open when its file exists in the working directory."""

import asyncio
import collections
from collections.abc import AsyncIterator
from pathlib import Path

import fdn

app = fdn.App("contract")
_recorded: dict[str, list[int]] = collections.defaultdict(list)


def _is_open(number: int) -> bool:
    Path(f"reached-{number}").touch()
    return Path(f"open-{number}").exists()


@app.service("gate")
async def gate(number: int) -> int:
    while not _is_open(number):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return number


@app.service("echo")
async def echo(number: int) -> int:
    return number


@app.service("text")
async def text(value: str) -> str:
    return value


@app.service("divide")
async def divide(number: int) -> int:
    return 1 // number


@app.service("refuse")
async def refuse(number: int) -> None:
    raise fdn.Conflict(f"{number} is taken")


@app.service("tenant")
async def tenant(number: int, context: fdn.Context) -> int:
    return int(context.headers.get("tenant", number))


@app.service("ticks")
async def ticks(count: int) -> AsyncIterator[int]:
    for tick in range(count):
        await asyncio.sleep(0.25)
        yield tick


@app.service("stalling")
async def stalling(number: int) -> AsyncIterator[int]:
    yield number
    yield await gate(number)


@app.service("slow", concurrency=1)
async def slow(padding: bytes) -> None:
    await gate(len(padding))


@app.subscribe("record.>")
async def record(number: int, context: fdn.Context) -> None:
    _recorded[context.target].append(number)


@app.service("recorded")
async def recorded(subject: str) -> list[int]:
    return _recorded[subject]
