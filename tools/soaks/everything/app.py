"""The workers' app. Its handlers append what they did to files in the working directory."""

import asyncio
import os
from typing import Final

import fdn
from tools.soaks.everything import census
from tools.soaks.streams_app import record

__all__ = ("SLOW", "Endurance", "Tally", "app", "chain", "echo", "stamp")

SLOW: Final = ".slow"  # while NODE.slow exists, that node's `echo` is slow
_SLOW_S: Final = 0.25
_KEEP: Final = "5m"  # short, so that the stores stop growing during the warm-up

app = fdn.App("endurance")
app.service("census")(census.take)
app.service("malloc")(census.malloc_mb)
app.stream("orders", ["orders.>"], keep=_KEEP, dedup_window="2m")


class Endurance(fdn.Config):
    """The section that the traffic changes."""

    step: int = 0


@app.service("echo")
async def echo(number: int, node: fdn.Node) -> tuple[int, int]:
    """Return the number, and the configured step."""
    if os.path.exists(node.name + SLOW):  # noqa: ASYNC240  # one stat of a local folder
        await asyncio.sleep(_SLOW_S)
    return number, node.config(Endurance).now.step


@app.subscribe("orders.created", durable="billing", concurrency=8)
async def _bill(number: int, context: fdn.Context) -> None:
    record("effects", f"event/{number} {context.sequence}")


@app.task(retries=5, keep=_KEEP)
async def stamp(number: int) -> str:
    """Return a token that differs in each run."""
    await asyncio.sleep(0.2)
    return os.urandom(6).hex()


async def _link(name: str, before: str) -> str:
    """Record the result of the step before, and return a token that differs in each run."""
    record("effects", f"{name} {before}")
    await asyncio.sleep(0.1)
    return os.urandom(6).hex()


@app.workflow(keep=_KEEP)
async def chain(number: int, flow: fdn.Flow) -> list[str]:
    """Run three steps with a sleep before the last, and return their tokens."""
    first = await flow.step(_link, f"workflow/{number}", "begun", name="first")
    second = await flow.step(_link, f"workflow/{number}/first", first, name="second")
    await flow.sleep("1s")
    third = await flow.step(_link, f"workflow/{number}/second", second, name="third")
    return [first, second, third]


@app.actor("tally", idle="20s")
class Tally:
    """A saved number."""

    state: int

    async def add(self) -> int:
        """Add 1, and return the new value."""
        self.state += 1
        return self.state
