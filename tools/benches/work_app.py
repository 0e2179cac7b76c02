"""The nodes of `bench work`."""

import fdn

__all__ = ("Counter", "add_one", "app", "nap", "poll", "three_steps")

app = fdn.App("work")


@app.task
async def add_one(value: int) -> int:
    """Return the next number."""
    return value + 1


async def _next(value: int) -> int:
    return value + 1


@app.workflow
async def three_steps(value: int, flow: fdn.Flow) -> int:
    """Return the next number, after three stored steps."""
    return await flow.step(_next, await flow.step(_next, await flow.step(_next, value - 2)))


@app.workflow
async def nap(flow: fdn.Flow) -> str:
    """Sleep for a day."""
    await flow.sleep("1d")
    return "rested"


@app.workflow
async def poll(count: int, flow: fdn.Flow) -> int:
    """Take turns at a step and a sleep, and return the number of turns."""
    done = 0
    while (done := await flow.step(_next, done)) < count:
        await flow.sleep("5ms")
    return done


@app.actor("counter")
class Counter:
    """Saves a number."""

    state: int = 0

    async def add(self) -> int:
        """Return the next number."""
        self.state += 1
        return self.state
