"""Plays the trips of a batch of seeds on one cluster. Each seed sends one value on each carrier."""

import asyncio
import collections
import random
import sys
import types
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from tools.sim.values.carriers import CARRIERS, Send
from tools.sim.values.draws import Drawer
from tools.sim.values.parties import CLASSES, Party, meet, running
from tools.sim.values.trips import Trip, ValueFault

__all__ = ("ENDS", "play_carriers", "source_of")

ENDS: Final = (
    *(f"{name} from {it}" for name, carrier in CARRIERS.items() for it in carrier.senders),
    *(f"{name} to {it}" for name, carrier in CARRIERS.items() for it in carrier.receivers),
)
_TRIPS_AT_ONCE: Final = 16


def source_of(seed: int) -> str:
    """Return the module of a seed. It names the seed's annotation `T`."""
    drawer = Drawer(seed)
    annotation = drawer.shape().annotation
    return f"{drawer.source}T = {annotation}\n"


def play_carriers(seeds: range, reached: collections.Counter[str], *, uses_libraries: bool = False) -> list[ValueFault]:
    """Return the faults of these seeds. Count in `reached` the features, ends and outcomes that they have reached."""
    parties = {it: Party(it) for it in CLASSES}
    planned = [it for seed in seeds for it in _plan(seed, parties, reached, uses_libraries)]
    asyncio.run(_play(parties, planned))
    for seed in seeds:
        del sys.modules[f"carried_{seed}"]
    trips = [trip for trip, _ in planned]
    for trip in trips:
        reached.update([f"{trip.carrier} from {trip.sender.name}", f"{trip.carrier} to {trip.receiver.name}"])
        reached["refused" if trip.refusal else "arrived"] += 1
    return [fault for trip in trips if (fault := trip.verdict()) is not None]


def _plan(
    seed: int, parties: dict[str, Party], reached: collections.Counter[str], uses_libraries: bool
) -> list[tuple[Trip, Send]]:
    drawer = Drawer(seed, uses_libraries=uses_libraries)
    shape = drawer.shape()
    reached.update(drawer.used)
    module = sys.modules[f"carried_{seed}"] = types.ModuleType(f"carried_{seed}")
    exec(f"{drawer.source}T = {shape.annotation}", vars(module))  # noqa: S102
    planned = []
    for name, carrier in CARRIERS.items():
        rng = random.Random(f"{name} {seed}")
        drawer.may_be_large = rng.random() < 0.2
        source = shape.draw()
        trip = Trip(
            seed=seed,
            carrier=name,
            rng=rng,
            sender=parties[rng.choice(carrier.senders)],
            receiver=parties[rng.choice(carrier.receivers)],
            source=source,
            value=eval(source, vars(module)),  # noqa: S307
            kind=module.T if rng.random() < 0.6 else Any,
        )
        trip.expect()
        planned.append((trip, carrier.declare(trip)))
    return planned


async def _play(parties: dict[str, Party], planned: list[tuple[Trip, Send]]) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * _TRIPS_AT_ONCE))
    slots = asyncio.Semaphore(_TRIPS_AT_ONCE)

    async def prepare(trip: Trip) -> None:
        async with slots:
            for preparation in trip.preparations:
                await preparation()

    async def play(trip: Trip, send: Send) -> None:
        async with slots:
            await trip.play(send)

    async with running(parties):
        await asyncio.gather(*(prepare(trip) for trip, _ in planned))
        await meet(parties)
        await asyncio.gather(*(play(*it) for it in planned))
