"""The app of `soak actors`."""

import asyncio

import fdn

__all__ = ("SavedCounter", "app")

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
