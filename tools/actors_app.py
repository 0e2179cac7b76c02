"""The app of `soak actors`, and of the actors in `bench work`."""

import asyncio

import fdn

__all__ = ("BriefCounter", "MemoryCounter", "SavedCounter", "app")

app = fdn.App("counters")


@app.actor("counter")
class SavedCounter:
    """A saved number."""

    state: int
    me: fdn.ActorContext

    def add(self) -> int:
        """Add 1, and return the new value."""
        self.state += 1
        return self.state

    def value(self) -> int:
        """Return the value."""
        return self.state

    async def work(self, seconds: float) -> str:
        """Be busy, and return the node's name. The nodes share one machine, so the work is a wait."""
        await asyncio.sleep(seconds)
        return self.me.node


@app.actor("brief", idle="1s")
class BriefCounter(SavedCounter):
    """A saved number that soon leaves memory."""


@app.actor("memory")
class MemoryCounter:
    """A number that is not saved."""

    count = 0

    def add(self) -> int:
        """Add 1, and return the new value."""
        self.count += 1
        return self.count
