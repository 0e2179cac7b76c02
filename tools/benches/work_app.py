"""The nodes of `bench work`."""

import fdn

__all__ = ("Counter", "add_one", "app", "three_steps")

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


@app.actor("counter")
class Counter:
    """Saves a number."""

    state: int = 0

    async def add(self) -> int:
        """Return the next number."""
        self.state += 1
        return self.state
