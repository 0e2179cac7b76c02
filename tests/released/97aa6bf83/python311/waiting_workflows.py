"""Workflows of many shapes, which 0.6.0 has left waiting. This module also runs with 0.6.0 on Python 3.11.

Up to 3.11, `asyncio.wait_for` starts a task, so its branch makes its calls later than on any newer Python. Each workflow
returns what it has received at each place. A recorded step has returned a number of its own, and a later one returns
"new". So a swapped result shows, and so does a repeated step.
"""

import asyncio
import collections
import contextlib
import itertools
import math
import random

import fdn
from fdn.testing import Cluster

RECORDING_S = 60
GENERATED = 40

# A shape is the name of a method of `Interpreter`, or a tuple of such a name and further shapes.
SHAPES = {
    "equal steps": ("gather", "equal", "equal", "equal"),
    "wait_for in the first branch": ("gather", ("wait_for", "equal"), "equal"),
    "wait_for in the last branch": ("gather", "equal", ("wait_for", "equal")),
    "wait_for in each branch": ("gather", ("wait_for", "equal"), ("wait_for", "equal")),
    "nested wait_for": ("gather", ("wait_for", ("wait_for", "equal")), ("wait_for", "equal"), "equal"),
    "wait_for around distinct steps": ("gather", ("wait_for", "distinct"), "distinct"),
    "wait_for in a sequence": ("sequence", ("wait_for", "equal"), "equal", ("wait_for", "equal")),
    "equal steps after wait_for": ("gather", *[("sequence", it, "equal") for it in (("wait_for", "distinct"), "now")]),
    "races": ("gather", ("race", "distinct"), ("race", "distinct")),
    "races beside wait_for": ("gather", ("wait_for", ("race", "distinct")), ("race", "distinct")),
    "races of equal steps": ("gather", ("wait_for", ("race", "equal")), ("race", "equal")),
    "open races": ("gather", *[("wait_for", ("race", ("sequence", "distinct", "hold"))), ("race", "hold")]),
    "now": ("gather", ("wait_for", ("sequence", "now", "equal")), ("sequence", "now", "equal")),
    "equal sleeps": ("gather", ("wait_for", ("sequence", "sleep", "equal")), ("sequence", "sleep", "equal")),
    "equal children": ("gather", ("wait_for", "child"), "child"),
    "equal signals": ("gather", ("wait_for", "signal"), "signal"),
    "task group": ("group", ("wait_for", "equal"), "equal", ("timeout", "equal")),
    "timeout": ("gather", ("timeout", "equal"), "equal"),
    "as_completed": ("as_completed", ("wait_for", "equal"), "equal", "distinct"),
    "wait": ("wait", ("wait_for", "equal"), "equal"),
    "lock": ("lock", ("wait_for", "equal"), "equal", "equal"),
    "expired limits": ("gather", ("sequence", "expired_wait_for", "equal"), ("sequence", "expired_timeout", "equal")),
    "asyncio.sleep": ("sequence", "equal", "pause", "equal"),
    "a failed step": ("gather", ("wait_for", "failure"), "equal", "failure"),
    "a pending wait_for": ("gather", ("wait_for", ("sequence", "equal", "hold", "equal")), "equal"),
    "a pending finally": ("gather", ("finally", ("wait_for", ("sequence", "equal", "hold"))), "distinct"),
}
LEAVES = ("equal", "equal", "equal", "distinct", "distinct", "now", "sleep", "child", "hold", "expired_wait_for")
PARALLEL = ("gather", "gather", "group", "as_completed", "wait", "sequence", "sequence")
ENCLOSING = ("wait_for", "wait_for", "wait_for", "timeout", "race", "finally")


def generate(rng, depth):
    shape = (rng.choice(PARALLEL), generate(rng, depth - 1), generate(rng, depth - 1)) if depth else rng.choice(LEAVES)
    return (rng.choice(ENCLOSING), shape) if rng.random() < 0.35 else shape


SHAPES |= {f"generated {it}": generate(random.Random(it), 2 + it % 2) for it in range(GENERATED)}


def holds_of(shape, place="0"):
    """Yield the names of the signals for which a shape waits in mid-run."""
    if shape == "hold":
        yield place
    for number, part in enumerate(() if isinstance(shape, str) else shape[1:]):
        yield from holds_of(part, f"{place}{number}")


class Provider:
    """The steps. `runs` counts them by workflow."""

    def __init__(self, *, is_recording):
        self.runs = collections.Counter()
        self._numbers = itertools.count() if is_recording else itertools.repeat("new")

    async def draw(self, id: str, place: str = ""):
        self.runs[id] += 1
        number = next(self._numbers)
        await asyncio.sleep(0 if number == "new" else number * 7 % 5 / 10)
        return number

    async def fail(self, id: str):
        raise ValueError(await self.draw(id))

    async def hang(self, id: str, place: str):
        self.runs[id] += 1
        await asyncio.sleep(RECORDING_S)


class Interpreter:
    """One pass through a shape. Each method takes the coroutines of its parts, or a leaf's place."""

    def __init__(self, flow, provider, recorded_until):
        self.seen = {}
        self._flow = flow
        self._provider = provider
        self._recorded_until = recorded_until

    async def run(self, shape, place="0"):
        if isinstance(shape, str):
            self.seen[place] = await getattr(self, f"_{shape}")(place)
        else:
            parts = [self.run(it, f"{place}{number}") for number, it in enumerate(shape[1:])]
            await getattr(self, f"_{shape[0]}")(*parts)

    async def _equal(self, place):
        return await self._flow.step(self._provider.draw, self._flow.id)

    async def _distinct(self, place):
        return await self._flow.step(self._provider.draw, self._flow.id, place)

    async def _failure(self, place):
        try:
            await self._flow.step(self._provider.fail, self._flow.id, raises=ValueError)
        except ValueError as error:
            return str(error)

    async def _child(self, place):
        return await self._flow.child("child", self._flow.id)

    async def _now(self, place):
        now = (await self._flow.now()).timestamp()
        return now if now < self._recorded_until else "new"

    async def _sleep(self, place):
        await self._flow.sleep(1)

    async def _pause(self, place):
        await asyncio.sleep(1)

    async def _signal(self, place):
        return await self._flow.signal("number")

    async def _hold(self, place):
        await self._flow.signal(place)

    async def _expired_wait_for(self, place):
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._flow.step(self._provider.hang, self._flow.id, place), 0.75)
        return "expired"

    async def _expired_timeout(self, place):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.25):
                return await self._flow.step(self._provider.hang, self._flow.id, place)
        return "expired"

    async def _wait_for(self, part):
        await asyncio.wait_for(part, 3600)

    async def _timeout(self, part):
        async with asyncio.timeout(3600):
            await part

    async def _race(self, part):
        await self._flow.race(part, self._flow.sleep("1h"))

    async def _finally(self, part):
        try:
            await part
        finally:
            await self._distinct("clean-up")

    async def _sequence(self, *parts):
        for part in parts:
            await part

    async def _gather(self, *parts):
        await asyncio.gather(*parts)

    async def _group(self, *parts):
        async with asyncio.TaskGroup() as group:
            for part in parts:
                group.create_task(part)

    async def _as_completed(self, *parts):
        for ending in asyncio.as_completed([*parts]):
            await ending

    async def _wait(self, *parts):
        await asyncio.wait([asyncio.create_task(it) for it in parts])

    async def _lock(self, *parts):
        lock = asyncio.Lock()

        async def guarded(part):
            async with lock:
                await part

        await asyncio.gather(*map(guarded, parts))


def make_app(provider, recorded_until):
    app = fdn.App("shapes")

    @app.task
    async def child(id: str):
        return await provider.draw(id)

    @app.workflow(slots=len(SHAPES))
    async def shape(flow: fdn.Flow):
        interpreter = Interpreter(flow, provider, recorded_until)
        flow.expose("seen", interpreter.seen)
        await interpreter.run(SHAPES[flow.id])
        await flow.signal("end")
        return interpreter.seen

    return app


async def record(folder):
    """Run each shape until it waits, on a node that stores in `folder`. Return what each workflow has received."""
    async with Cluster() as cluster:
        node = await cluster.start("n1", make_app(Provider(is_recording=True), math.inf), data_dir=str(folder))
        runs = {name: await node.submit("shape", id=name) for name in SHAPES}
        for number in range(2):
            await runs["equal signals"].signal("number", number)
        await cluster.advance(RECORDING_S)
        return {name: await run.query("seen") for name, run in runs.items()}


async def resume(folder):
    """Let the recorded workflows end. Return each one's result or error, and the number of steps that it has run."""
    provider = Provider(is_recording=False)
    async with Cluster() as cluster:
        await cluster.advance(2 * RECORDING_S)
        node = await cluster.start("n1", make_app(provider, cluster.now.timestamp()), data_dir=str(folder))
        for name, shape in SHAPES.items():
            for signal in (*holds_of(shape), "end"):
                await node.tasks.run("shape", name).signal(signal)
        await cluster.advance(RECORDING_S)
        infos = {name: await node.tasks.run("shape", name).info() for name in SHAPES}
    return {name: {"end": it.result or it.error, "runs": provider.runs[name]} for name, it in infos.items()}
