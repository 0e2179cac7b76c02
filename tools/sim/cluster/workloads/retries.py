"""The workload of failed waits and releases that are retried at once: a failed wait leaves no claim behind.

Each process uses names of its own, with a lease that outlasts the run. So every other claim in its wait queue is a
leftover.
"""

import asyncio
import contextlib
from typing import Any

import fdn
from tools.sim.cluster.workloads._traffic import draw_timeout, wait_errors
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Retries",)

_TTL_S = 3600.0
_PARTIES = 2
_KINDS = ("barrier", "barrier", "lock", "semaphore", "election", "queue")


class Retries(Workload):
    """A lone participant never opens a barrier of two, and a lone user always finds its lock free."""

    NAME = "retries"
    RARE = ("retries: a wait failed in an outage", "retries: a release failed in an outage")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._kinds: dict[Process, str] = {}
        self._driving: set[Process] = set()

    async def drive(self, process: Process) -> None:
        kind = self._kinds[process] = process.rng.choice(_KINDS)
        handle = _handle(process.api, kind, process)
        self._driving.add(process)
        while self.world.is_busy:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(process.rng.choice((None, None, None, 0.002, 0.02))):
                    await (self._wait if kind in ("barrier", "queue") else self._take)(process, handle)
            await asyncio.sleep(process.rng.choice((0.001, 0.3, 2.0)))
        self._driving.remove(process)

    async def _wait(self, process: Process, handle: Any) -> None:
        request = handle.acquire(timeout=draw_timeout(process))
        answer = await self.world.ask(process, f"retries.wait {handle!r}", request, wait_errors(process))
        self.world.require(not answer.is_ok, "retries: a lone participant was admitted", f"{process.id} {handle!r}")
        if isinstance(answer.error, fdn.NoQuorum | fdn.Unreachable):
            self.world.reach("retries: a wait failed in an outage")

    async def _take(self, process: Process, handle: Any) -> None:
        world = self.world
        answer = await world.ask(process, f"retries.try {handle!r}", handle.try_acquire(), wait_errors(process))
        if not answer.is_ok:
            world.reach("retries: a wait failed in an outage")
            return
        world.require(answer.value is not None, "retries: a retry met its own leftover", f"{process.id} {handle!r}")
        if (hold := answer.value) is not None:
            try:
                await asyncio.sleep(process.rng.uniform(0, 1))
            finally:
                if process.is_alive and not (await world.ask(process, "retries.release", hold.release())).is_ok:
                    world.reach("retries: a release failed in an outage")

    async def unfinished(self, process: Process) -> str:
        for owner, kind in list(self._kinds.items()):
            if not owner.is_serving:
                continue
            if owner in self._driving:
                return f"{owner.id} waits"
            answer = await self.world.ask(process, "retries.look", _handle(process.api, kind, owner).look())
            if not answer.is_ok or (answer.value is not None and answer.value.held + answer.value.waits):
                return f"the {kind} of {owner.id} has a leftover, or cannot be read"
        return ""

    def lasting_problems(self) -> list[str]:
        # The lock of a crashed process is free only after its `ttl`.
        return [f"lock_held:retries-{it.id}" for it in self._kinds if not it.is_alive and it.stops_at is None]


def _handle(api: Any, kind: str, owner: Process) -> Any:
    sizes = {"barrier": (_PARTIES,), "semaphore": (1,)}.get(kind, ())
    return getattr(api, kind)(f"retries-{owner.id}", *sizes, ttl=_TTL_S)
