"""The nodes of `bench work`."""

import fdn

__all__ = ("add_one", "app")

app = fdn.App("work")


@app.task
async def add_one(value: int) -> int:
    """Return the next number."""
    return value + 1
