"""The app of `soak cluster --features` and `--workers`: 50 task names, a section of configuration, and a service."""

import asyncio
from typing import Final

import fdn

__all__ = ("TASK_NAMES", "Crowd", "app", "level", "stuck")

TASK_NAMES: Final = tuple(f"square{number}" for number in range(50))
_TASK_S: Final = 0.2

app = fdn.App("crowd")
stuck: set[int] = set()  # the numbers whose runs never end in this process


class Crowd(fdn.Config):
    """The configuration that the soak changes."""

    level: int = 0


def _declare(name: str) -> None:
    """Give each name a function of its own, because `Client.work` finds the name by the function."""

    @app.task(name=name)
    async def square(number: int) -> int:
        await asyncio.sleep(_TASK_S)  # so that a kill interrupts some runs
        if number in stuck:
            await asyncio.Future()
        return number * number


for _name in TASK_NAMES:
    _declare(_name)


@app.service("level")
async def level(node: fdn.Node) -> int:
    """Return the configured level, as this node sees it."""
    return node.config(Crowd).now.level
