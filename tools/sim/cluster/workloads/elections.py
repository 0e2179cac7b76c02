"""Elections: one leader at a time, and observers that see the leaders and their values in order."""

import asyncio
import contextlib
from typing import Any

import fdn
from tools.sim.cluster.workloads._leases import Leases, Tenure
from tools.sim.cluster.workloads._traffic import Bursts
from tools.sim.cluster.world import Process, World

__all__ = ("Elections",)

_PROCLAIMED = " proclaims"
# A client's `observe` polls, which costs too much for a whole run.
_CLIENT_OBSERVES_S = 5.0


class Elections(Leases):
    """A candidate's value is the id of its tenure, so every answer names the request that leads."""

    NAME = "elections"
    RARE = (
        "elections: a process restarted during a wait",
        "elections: a running holder lost its lease",
        "elections: a release had no answer",
        "elections: an observer saw a proclaimed value",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._read_leader, per_s=0.5)
        self._candidates: dict[str, Tenure] = {}
        self._proclaimed_at: dict[Tenure, float] = {}
        self._observed: dict[Process, fdn.Leader | None] = {}

    def handle(self, tenure: Tenure) -> Any:
        self._candidates[tenure.id] = tenure
        return tenure.process.api.election(tenure.name, value=tenure.id, ttl=self.ttl_s)

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(super().drive(process))
            tasks.create_task(self._bursts.drive(process))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CLIENT_OBSERVES_S if process.kind == "client" else None):
                    await self._observe(process, process.rng.choice(self.names))

    async def use(self, tenure: Tenure) -> None:
        if tenure.process.rng.random() < 0.5:
            return
        request = tenure.hold.proclaim(tenure.id + _PROCLAIMED)
        answer = await self.world.ask(tenure.process, f"elections.proclaim {tenure.id}", request, (fdn.Conflict,))
        if answer.is_ok:
            self._proclaimed_at[tenure] = self.world.now
            await asyncio.sleep(0.5)
        elif isinstance(answer.error, fdn.Conflict):
            self.world.require(not tenure.is_held, "elections: a valid leader could not proclaim", tenure)

    def _candidate_of(self, name: str, leader: fdn.Leader) -> Tenure | None:
        tenure = self._candidates.get(leader.value.decode().removesuffix(_PROCLAIMED))
        is_known = tenure is not None and tenure.name == name and _may_have_token(tenure, leader)
        self.world.require(is_known, "elections: the leader is no candidate", f"{name}: {leader}, {tenure}")
        return tenure

    async def _read_leader(self, process: Process) -> None:
        world = self.world
        name = process.rng.choice(self.names)
        answer = await world.ask(process, f"elections.leader {name}", process.api.election(name).leader())
        if not answer.is_ok:
            return
        leader = answer.value
        tenure = None if leader is None else self._candidate_of(name, leader)
        for holder in self.held_since(name, answer.began_at):
            is_shown = holder is tenure and leader is not None and leader.token == holder.token
            world.require(is_shown, "elections: a read missed the leader", f"{holder}: {leader}")
        if leader is not None and tenure is not None:
            has_resigned = tenure.released_at is not None and tenure.released_at < answer.began_at
            is_outdated = self._proclaimed_at.get(tenure, world.now) < answer.began_at and not _is_proclaimed(leader)
            world.require(not has_resigned and not is_outdated, "elections: a read is stale", f"{tenure}: {leader}")

    async def _observe(self, process: Process, name: str) -> None:
        latest = (0, False)
        async for leader in process.api.election(name).observe():
            if process.kind != "client":
                self._observed[process] = leader
            if leader is None or not process.is_alive:
                continue
            self._candidate_of(name, leader)
            seen = (leader.token, _is_proclaimed(leader))
            self.world.require(seen >= latest, "elections: an observer went back", f"{process.id}: {latest}, {leader}")
            latest = seen
            if _is_proclaimed(leader):
                self.world.reach("elections: an observer saw a proclaimed value")

    async def unfinished(self, process: Process) -> str:
        for observer, leader in self._observed.items():
            if observer.is_alive and leader is not None:
                return f"{observer.id} still observes {leader}"
        return await super().unfinished(process)


def _may_have_token(tenure: Tenure, leader: fdn.Leader) -> bool:
    """A node whose lease expires during its wait leaves a former place behind (docs/how-to/take-a-lock.md)."""
    may_wait_twice = tenure.process.kind != "client" and tenure.may_expire(tenure.granted_at)
    is_former = may_wait_twice and leader.token < tenure.token and not _is_proclaimed(leader)
    return tenure.token in (0, leader.token) or is_former


def _is_proclaimed(leader: fdn.Leader) -> bool:
    return leader.value.decode().endswith(_PROCLAIMED)
