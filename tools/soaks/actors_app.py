"""The app of `soak actors`, and of the actors in `bench work`."""

import asyncio

import msgspec

import fdn

__all__ = ("BriefCounter", "MemoryCounter", "SavedCounter", "StageOutput", "app", "stage")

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


class _Written(msgspec.Struct):
    run: int = 0
    values: list[int] = []


@app.actor("output")
class StageOutput:
    """The values that one stage of a pipeline has written. Only the stage's latest run may add to them."""

    state: _Written

    async def begin(self, run: int) -> list[int]:
        """Fence the earlier runs, and return what they have written."""
        self.state.run = max(self.state.run, run)
        return self.state.values

    async def append(self, run: int, values: list[int]) -> None:
        """Add values."""
        if run != self.state.run:
            raise fdn.Conflict(f"run {run} has a successor")
        self.state.values += values

    async def read(self, start: int) -> list[int]:
        """Return the values from a position on."""
        return self.state.values[start:]


@app.child
async def stage(name: str, place: int, count: int, pause_s: float, me: fdn.ChildContext, node: fdn.Node) -> None:
    """Write a running checksum of the previous stage's output. The first stage counts."""
    source, output = (node.actor(StageOutput, f"{name}/{it}", timeout=60) for it in (place - 1, place))
    written = await output.begin(me.run)
    while len(written) < count:
        start = len(written)
        for value in await source.read(start) if place else range(start, min(count, start + 4)):
            written.append((31 * sum(written[-1:]) + value + place) % 1_000_003)
        if len(written) > start:
            await output.append(me.run, written[start:])
        await asyncio.sleep(0.1 if place else pause_s)
    await asyncio.Future()  # a return would restart the later stages
