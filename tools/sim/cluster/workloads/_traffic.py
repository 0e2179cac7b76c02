"""Shared code for workloads: pacing of requests, long handlers, and predicates about processes and replies."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import fdn
from tools.sim.cluster.world import Answer, Process, World
from tools.sim.history import Outcome

__all__ = (
    "Bursts",
    "LongWork",
    "draw_timeout",
    "had_no_effect",
    "hold_through_fault",
    "is_warned_in_time",
    "living",
    "living_nodes",
    "wait_errors",
    "was_hit",
)

_BURST_SIZES = (1, 1, 2, 4)
# The seconds of a long handler, with the weight of each. They outlast the default timeout of a call (5 s), the drain
# (10 s), a consumer's timeout and a session (15 s), and an idle link and the wait for a member (60 s).
_LONG_S = {6.0: 45, 12.0: 30, 17.0: 24, 62.0: 1}
_LONG_HANDLERS_MAX = 2
_THAW_S = 0.1  # for the timers that became due during a pause


def living(world: World) -> list[Process]:
    """Return the processes that run now."""
    return [process for process in world.processes if process.is_alive]


def living_nodes(world: World) -> list[Process]:
    """Return the processes of state nodes and workers that run now."""
    return [process for process in living(world) if process.kind != "client"]


def draw_timeout(process: Process) -> float:
    """Return a timeout that a short outage exceeds, or one that outlasts a failover."""
    return process.rng.choice((2.0, 5.0, 15.0))


def had_no_effect(answer: Answer[Any]) -> bool:
    """Return whether the request's error promises that the request had no effect."""
    is_denied = isinstance(answer.error, fdn.Error) and answer.error.facts.get("maybe_carried_out") is False
    return answer.outcome is Outcome.FAIL or is_denied


def wait_errors(process: Process) -> tuple[type[Exception], ...]:
    """Return the errors that may end a wait for a hold: a client's lease may expire (docs/how-to/take-a-lock.md)."""
    return (fdn.Conflict,) if process.kind == "client" else ()


def was_hit(world: World, process: Process, kinds: tuple[str, ...], since: float) -> bool:
    """Return whether a fault of these kinds has touched the process's node at any time from `since` on."""
    faults = [it for it in world.faults if it.kind in kinds and process.name in it.names]
    return any(it.ended_at is None or it.ended_at >= since for it in faults)


async def hold_through_fault(world: World, process: Process) -> None:
    """Sometimes wait for the end of the faults that hit a holder, so that its lease may expire."""
    is_patient = process.rng.random() < 0.7
    while is_patient and any(it.ended_at is None and {process.name, process.id} & {*it.names} for it in world.faults):
        await asyncio.sleep(0.25)
        is_patient = world.is_busy


def is_warned_in_time(world: World, holder: Process) -> bool:
    """Return whether a holder is alive and not paused, so that it would notice its lease's expiry.

    A paused holder may miss the expiry (docs/how-to/take-a-lock.md).
    """
    return holder.is_alive and not was_hit(world, holder, ("pause",), world.now - _THAW_S)


class LongWork:
    """Makes a few handlers of a workload long. They begin early, so that they meet the faults and prolong no run."""

    def __init__(self, world: World, share: float = 0.2) -> None:
        self._world = world
        self._share = share
        self._left = _LONG_HANDLERS_MAX if world.is_faultless or world.draws(world.rng, 0.5) else 0

    def draw_s(self, process: Process) -> float:
        """Return the seconds of a long handler, or 0 for a usual one."""
        if not self._left or not self._world.is_busy or process.rng.random() >= self._share:
            return 0.0
        work_s = process.rng.choices([*_LONG_S], [*_LONG_S.values()])[0]
        self._left = 0 if work_s == max(_LONG_S) else self._left - 1
        return work_s


class Bursts:
    """Runs `act` in concurrent bursts while the faults last. All processes together run it `per_s` times a second."""

    def __init__(self, world: World, act: Callable[[Process], Coroutine[Any, Any, None]], per_s: float) -> None:
        self._world = world
        self._act = act
        self._per_s = per_s
        self._open: list[Process] = []

    @property
    def unfinished(self) -> str:
        """The processes whose requests have not ended. An oracle waits for them before it reads the final state."""
        return ", ".join(f"a request of {process.id} is open" for process in self._open if process.is_alive)

    async def drive(self, process: Process) -> None:
        burst_mean = sum(_BURST_SIZES) / len(_BURST_SIZES)
        async with asyncio.TaskGroup() as acts:
            while self._world.is_busy:
                for _ in range(process.rng.choice(_BURST_SIZES)):
                    acts.create_task(self.act_once(process))
                pause_s = burst_mean * len(living(self._world)) / self._per_s
                await asyncio.sleep(process.rng.uniform(0, 2 * pause_s))

    async def act_once(self, process: Process) -> None:
        self._open.append(process)
        try:
            await self._act(process)
        finally:
            self._open.remove(process)
