"""The app of `soak actors`."""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

import fdn

__all__ = (
    "NEW_RELEASE",
    "OPENING_CENTS",
    "Account",
    "BriefCounter",
    "MemoryCounter",
    "SavedCounter",
    "StageOutput",
    "app",
    "deliver",
    "stage",
)

OPENING_CENTS: Final = 1000
NEW_RELEASE: Final = "new-release"  # a node that starts while its folder has this file runs the bank's second release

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


class _Books(msgspec.Struct):
    cents: int = OPENING_CENTS
    debited: list[str] = []
    credited: set[str] = set()


class _NewBooks(_Books):
    transfers: int = 0


_Stored = _NewBooks if Path(NEW_RELEASE).exists() else _Books


@app.actor("account")
class Account:
    """A balance, and the references of its transfers."""

    state: _Stored  # type: ignore[valid-type]
    me: fdn.ActorContext

    async def transfer(self, reference: str, target: str, cents: int) -> None:
        """Debit this account, and promise the credit. The check comes last, so a refusal must undo all of it."""
        books: _Books = self.state
        books.cents -= cents
        books.debited.append(reference)
        if isinstance(books, _NewBooks):
            books.transfers += 1
        self.me.submit(deliver, reference, target, cents)
        if books.cents < 0:
            raise ValueError("insufficient funds")

    async def credit(self, reference: str, cents: int) -> None:
        """Credit a transfer once."""
        books: _Books = self.state
        if reference not in books.credited:
            books.credited.add(reference)
            books.cents += cents

    async def books(self) -> _Books:
        """Return the state."""
        return self.state


@app.task(retries=100, backoff_max="2s")
async def deliver(reference: str, target: str, cents: int, node: fdn.Node) -> None:
    """Bring a transfer to its target."""
    await node.actor(Account, target).credit(reference, cents)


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
