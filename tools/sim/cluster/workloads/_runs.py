"""Shared code for the workloads of tasks, actors and workflows: a record of handler runs, pacing and retries."""

import asyncio
import collections
import contextlib
import dataclasses
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, Literal, TypeVar

from tools.sim.cluster.world import FINISH_S, Answer, Process, World
from tools.sim.history import Outcome

__all__ = (
    "SLACK_S",
    "Planned",
    "Rounds",
    "Run",
    "Runs",
    "insist",
    "paced",
    "peak_overlap",
    "slack_s",
    "wait_until",
)

_T = TypeVar("_T")
SLACK_S: Final = 0.5  # for the messages and commits between a due time and its run
_FAULTS_S: Final = 25.0  # the usual length of the faults
_TIMEOUT_S: Final = 60.0  # the longest wait for a healed cluster
_AIM_S: Final = 0.1


class Planned(Exception):
    """The error that a handler raises on purpose."""


@dataclasses.dataclass(eq=False, kw_only=True)
class Run:
    """One call of a handler.

    Attributes:
        number: Unique in the ledger, and higher in each later run.
        id: The piece of work, such as a task's id.
        attempt: The attempt that fdn has named.
        end: How the handler has ended; empty while it runs, and after a crash.
    """

    number: int
    id: str
    attempt: int
    process: Process = dataclasses.field(repr=False)
    began_at: float
    left_at: float | None = None
    end: Literal["", "returned", "raised", "interrupted"] = ""

    def __repr__(self) -> str:
        span = f"{self.began_at:.3f} to {self.ended_at:.3f}"
        return f"<run {self.number} of {self.id}, attempt {self.attempt}, {self.process.id}, {span}, {self.end}>"

    @property
    def ended_at(self) -> float:
        """The end of the handler or of its process; infinite while it runs."""
        return self.left_at or self.process.ended_at or math.inf


class Runs:
    """A record of handler runs, in the order of their starts."""

    def __init__(self, world: World) -> None:
        self.all: list[Run] = []
        self.by_id: collections.defaultdict[str, list[Run]] = collections.defaultdict(list)
        self._world = world

    def running(self) -> list[Run]:
        return [run for run in self.all if run.ended_at == math.inf]

    @contextlib.contextmanager
    def record(self, process: Process, id: str, attempt: int = 1) -> Iterator[Run]:
        """Record the body as one run. A crashed process begins none."""
        if not process.is_alive:
            raise Planned("the process has ended")
        run = Run(number=len(self.all), id=id, attempt=attempt, process=process, began_at=self._world.now)
        self.all.append(run)
        self.by_id[id].append(run)
        self._world.note(f"{process.id} begins {id}, attempt {attempt}")
        end: Literal["returned", "raised", "interrupted"] = "interrupted"
        try:
            yield run
            end = "returned"
        except Exception:
            end = "raised"
            raise
        finally:
            if process.is_alive:
                run.end = end
                run.left_at = self._world.now
                self._world.note(f"{process.id} ends {id}: {end}")


class Rounds:
    """Starts about `count` rounds of requests in a run, spread over its processes.

    Half of them start right after a fault has begun, most often in a process that the fault has hit.
    """

    def __init__(self, world: World, count: int, play: Callable[[Process], Awaitable[object]]) -> None:
        self._in_flight = 0
        self._world = world
        self._count = count
        self._aims_left = count
        self._play = play

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._aim(process, group))
            while await paced(self._world, process, self._count // 2):
                group.create_task(self._counted(process))

    async def _aim(self, process: Process, group: asyncio.TaskGroup) -> None:
        world = self._world
        known = len(world.faults)
        while world.is_busy:
            for fault in world.faults[known:]:
                is_hit = process.name in fault.names or process.id in fault.names
                if self._aims_left and process.rng.random() < (0.8 if is_hit else 0.15):
                    self._aims_left -= 1
                    group.create_task(self._counted(process))
            known = len(world.faults)
            await asyncio.sleep(_AIM_S)

    async def ended(self) -> None:
        """Wait for the rounds that began during the faults."""
        await wait_until(self._world, lambda: not self._in_flight, 5 * _TIMEOUT_S)
        self._world.require(not self._in_flight, "liveness: a request does not end in the healed cluster")

    async def _counted(self, process: Process) -> None:
        self._in_flight += 1
        try:
            await self._play(process)
        finally:
            self._in_flight -= 1


def peak_overlap(runs: Iterable[Run]) -> list[Run]:
    """Return the largest group of `runs` that ran at the same time."""
    largest: list[Run] = []
    running: list[Run] = []
    for run in sorted(runs, key=lambda it: it.number):
        running = [*(it for it in running if it.ended_at > run.began_at), run]
        largest = max(largest, running, key=len)
    return largest


async def paced(world: World, process: Process, rounds: int) -> bool:
    """Sleep so that all processes together wake about `rounds` times, and return whether the faults still last."""
    living = sum(it.is_alive for it in world.processes)
    await asyncio.sleep(process.rng.uniform(0, 2 * living * _FAULTS_S / rounds))
    return world.is_busy


async def insist(
    world: World,
    process: Process,
    what: str,
    request: Callable[[], Awaitable[_T]],
    expected: tuple[type[Exception], ...] = (),
) -> Answer[_T]:
    """Retry an idempotent request until it returns or raises an `expected` error.

    The seed fails if the request keeps failing in the healed cluster.
    """
    gives_up_at, timeout_s = math.inf, FINISH_S if ".result" in what else _TIMEOUT_S
    while True:
        answer = await world.ask(process, what, request(), expected)
        if answer.outcome is Outcome.OK or isinstance(answer.error, expected):
            return answer
        if not world.is_busy:
            gives_up_at = min(gives_up_at, world.now + timeout_s)
        if world.now > gives_up_at:
            world.require(False, f"liveness: {what.split()[0]} fails in the healed cluster", f"{what}: {answer.error}")
            return answer
        await asyncio.sleep(1)


async def wait_until(world: World, condition: Callable[[], object], limit_s: float = _TIMEOUT_S) -> bool:
    """Wait for a condition of a workload's own record, and return whether it came within `limit_s`."""
    ends_at = world.now + limit_s
    while not condition() and world.now < ends_at:  # noqa: ASYNC110
        await asyncio.sleep(0.25)
    return bool(condition())


def slack_s(world: World) -> float:
    """Return `SLACK_S`, plus the time of a few commits and handshakes between far regions."""
    return SLACK_S + 16 * world.round_trip_s
