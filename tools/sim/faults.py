"""The nemesis: a schedule of faults, drawn from the seed before the run begins.

Each fault has its own start and end, so shrinking can omit any fault without changing the others. The seed and the
indexes of the relevant faults replay a failure. The schedule's random generator is separate from those of the network,
the disks and the programs.
"""

import dataclasses
import functools
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

from tools.sim.disk import DiskConditions
from tools.sim.latency import LogNormal, Uniform
from tools.sim.network import Path
from tools.sim.simulation import Simulation

__all__ = (
    "KINDS",
    "BadDisk",
    "BadPath",
    "ClockFault",
    "Crash",
    "Cut",
    "Fault",
    "Pause",
    "plan",
    "unleash",
)


class Fault(Protocol):
    """A temporary fault. Times are seconds since `unleash` started the schedule."""

    @property
    def at_s(self) -> float: ...

    @property
    def lasts_s(self) -> float: ...

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        """Begin the fault. Return the function that ends it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Crash:
    """A process ends and is started again."""

    at_s: float
    lasts_s: float
    name: str
    power: bool = True  # the machine went down; else the process was killed, and what it has written stays

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        process = simulation.processes[self.name]
        process.crash(power=self.power)
        return process.start


@dataclasses.dataclass(frozen=True, slots=True)
class Pause:
    """A process is paused (SIGSTOP), and later resumed."""

    at_s: float
    lasts_s: float
    name: str

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        process = simulation.processes[self.name]
        process.stop()
        return process.resume


@dataclasses.dataclass(frozen=True, slots=True)
class Cut:
    """A network partition between `sources` and `targets`. With `one_way`, only traffic to `targets` is cut."""

    at_s: float
    lasts_s: float
    sources: tuple[str, ...]
    targets: tuple[str, ...]
    one_way: bool = False

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        network = simulation.network
        rules = [network.impose(self.sources, self.targets, None)]
        if not self.one_way:
            rules.append(network.impose(self.targets, self.sources, None))

        def end() -> None:
            for rule in rules:
                network.lift(rule)

        return end


@dataclasses.dataclass(frozen=True, slots=True)
class BadPath:
    """Messages from `sources` to `targets` are delayed, duplicated, reordered or lost, as `path` specifies."""

    at_s: float
    lasts_s: float
    sources: tuple[str, ...]
    targets: tuple[str, ...]
    path: Path

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        rule = simulation.network.impose(self.sources, self.targets, self.path)
        return functools.partial(simulation.network.lift, rule)


@dataclasses.dataclass(frozen=True, slots=True)
class ClockFault:
    """A clock jumps ahead, then runs too fast or too slow for a while."""

    at_s: float
    lasts_s: float
    name: str
    jump_s: float = 0.0
    rate: float = 1.0

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        process = simulation.processes[self.name]
        process.clock.jump(self.jump_s)
        process.clock.run_at(self.rate)
        process.on_clock_changed()

        def end() -> None:
            process.clock.run_at(1.0)
            process.on_clock_changed()

        return end


@dataclasses.dataclass(frozen=True, slots=True)
class BadDisk:
    """A disk is slow, full, or fails to sync."""

    at_s: float
    lasts_s: float
    name: str
    conditions: DiskConditions

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        disk = simulation.processes[self.name].disk
        disk.conditions = self.conditions

        def end() -> None:
            if disk.conditions is self.conditions:  # else a later fault has taken over
                disk.conditions = disk.usual

        return end


_Make = Callable[[random.Random, Sequence[str], float, float], Fault]


def _sides(rng: random.Random, names: Sequence[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    shuffled = rng.sample(names, len(names))
    size = rng.randint(1, max(1, len(names) - 1))
    return tuple(sorted(shuffled[:size])), tuple(sorted(shuffled[size:]))


def _bridge(rng: random.Random, names: Sequence[str], at_s: float, lasts_s: float) -> Fault:
    """Return a partition into two sides that both still reach one middle node."""
    middle = rng.choice(names)
    left, right = _sides(rng, [name for name in names if name != middle] or names)
    return Cut(at_s, lasts_s, left, right)


def _some_paths(path: Path) -> _Make:
    def make(rng: random.Random, names: Sequence[str], at_s: float, lasts_s: float) -> Fault:
        sources = tuple(sorted(rng.sample(names, rng.randint(1, len(names)))))
        return BadPath(at_s, lasts_s, sources, tuple(names), path)

    return make


# The factory of each kind of fault, by the kind's name.
KINDS: Final[Mapping[str, _Make]] = {
    "crash": lambda rng, names, at_s, lasts_s: Crash(at_s, lasts_s, rng.choice(names)),
    "kill": lambda rng, names, at_s, lasts_s: Crash(at_s, lasts_s, rng.choice(names), power=False),
    "pause": lambda rng, names, at_s, lasts_s: Pause(at_s, lasts_s, rng.choice(names)),
    "partition": lambda rng, names, at_s, lasts_s: Cut(at_s, lasts_s, *_sides(rng, names)),
    "one-way": lambda rng, names, at_s, lasts_s: Cut(at_s, lasts_s, *_sides(rng, names), one_way=True),
    "bridge": _bridge,
    "loss": _some_paths(Path(loss=0.2)),
    "slow": _some_paths(Path(latency=LogNormal(0.05, 1.0, 2.0))),
    "duplication": _some_paths(Path(duplication=0.3, latency=Uniform(0.0002, 0.05))),
    "reordering": _some_paths(Path(reordering=0.3, held_up_s=0.2, ordered=False)),
    "drift": lambda rng, names, at_s, lasts_s: ClockFault(
        at_s, lasts_s, rng.choice(names), rate=rng.uniform(0.8, 1.25)
    ),
    "jump": lambda rng, names, at_s, lasts_s: ClockFault(
        at_s, lasts_s, rng.choice(names), jump_s=rng.uniform(0.0, 5.0)
    ),
    "slow-disk": lambda rng, names, at_s, lasts_s: BadDisk(
        at_s, lasts_s, rng.choice(names), DiskConditions(latency=LogNormal(0.05, 1.0, 2.0))
    ),
    "failing-disk": lambda rng, names, at_s, lasts_s: BadDisk(
        at_s, lasts_s, rng.choice(names), DiskConditions(sync_failure=0.2)
    ),
    "full-disk": lambda rng, names, at_s, lasts_s: BadDisk(
        at_s, lasts_s, rng.choice(names), DiskConditions(bytes_max=0)
    ),
}


def plan(
    rng: random.Random,
    names: Sequence[str],
    seconds: float,
    kinds: Collection[str] = (*KINDS,),
    *,
    per_minute: float = 20.0,
    lasts_s: tuple[float, float] = (0.1, 5.0),
) -> tuple[Fault, ...]:
    """Draw a schedule of faults.

    Args:
        rng: The random generator, such as `world.rng("faults")`.
        names: The processes that faults may affect.
        seconds: The time by which all faults have ended.
        kinds: Keys of `KINDS`.
        per_minute: The mean number of faults per minute.
        lasts_s: The minimum and maximum duration of a fault.

    Raises:
        ValueError: A kind is unknown.
    """
    unknown = sorted({*kinds} - {*KINDS})
    if unknown:
        raise ValueError(f"no fault {unknown[0]!r}; there are: {', '.join(KINDS)}")
    made: list[Fault] = []
    at_s = rng.expovariate(per_minute / 60.0)
    while at_s < seconds:
        kind = rng.choice([*kinds])
        lasting = min(rng.uniform(*lasts_s), seconds - at_s)
        made.append(KINDS[kind](rng, names, at_s, lasting))
        at_s += rng.expovariate(per_minute / 60.0)
    return tuple(made)


def unleash(simulation: Simulation, faults: Sequence[Fault]) -> None:
    """Start a schedule of faults now.

    If several crashes, or several pauses, of one process overlap, the process returns when the last of them ends.
    """
    holds: dict[tuple[type[Fault], str], int] = {}

    def begin(fault: Fault) -> None:
        simulation.world.note("fault", repr(fault))
        end = fault.begin(simulation)
        key = (type(fault), getattr(fault, "name", ""))
        holds[key] = holds.get(key, 0) + 1
        simulation.world.after(fault.lasts_s, finish, fault, key, end)

    def finish(fault: Fault, key: tuple[type[Fault], str], end: Callable[[], object]) -> None:
        holds[key] -= 1
        if not (isinstance(fault, Crash | Pause) and holds[key]):
            simulation.world.note("fault is over", repr(fault))
            end()

    for fault in faults:
        simulation.world.after(fault.at_s, begin, fault)
