"""The workload of lookups: a node may reply "not found" only if it can know (docs/how-to/start-consensus.md)."""

import asyncio
from collections.abc import Awaitable

import fdn
from tools.sim.cluster.workloads._excuses import (
    may_be_in_minority,
)
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Lookups",)

_NAME = "lookups"  # of the task, its id, the stream and the key
_THINGS = ("task", "stream", "key")


class Lookups(Workload):
    """Looks up a task, a stream and a key that no app declares.

    Their stores may therefore be created late, and some node may not learn of them.
    """

    NAME = "lookups"
    RARE = ("lookups: a node said that it cannot know", "lookups: a thing was missing before its creation")
    PROBLEMS = ("task_without_node",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._creates_at = world.now + world.rng.choice((0.0, 1.0, 3.0))
        self._stored: list[str] = []

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as requests:
            while self.world.is_busy:
                thing = process.rng.choice(_THINGS)
                is_due = thing not in self._stored and self.world.now >= self._creates_at
                requests.create_task(self._create(process, thing) if is_due else self._look(process, thing))
                await asyncio.sleep(process.rng.uniform(0.2, 1.5))

    async def judge(self, process: Process) -> None:
        for thing in _THINGS:
            await self._create(process, thing)
            self.world.require(await self._look(process, thing), "lookups: the healed cluster lacks a thing", thing)

    async def _create(self, process: Process, thing: str) -> None:
        api = process.api
        request: Awaitable[object]
        if thing == "task":
            request = api.tasks.submit(_NAME, id=_NAME, after="30d")
        elif thing == "stream":
            request = api.streams.create(_NAME, f"{_NAME}.>")
        else:
            request = api.kv.put(_NAME, "stored")
        if (await self.world.ask(process, f"lookups.create {thing}", request)).is_ok:
            self._stored.append(thing)

    async def _look(self, process: Process, thing: str) -> bool:
        was_stored = thing in self._stored
        answer = await self.world.ask(process, f"lookups.find {thing}", _find(process, thing), (fdn.NotFound,))
        is_omitted = isinstance(answer.value, set) and _NAME not in answer.value
        if is_omitted and answer.value and may_be_in_minority(self.world, process, answer.began_at, answer.ended_at):
            return False  # a minority lists the streams that it knows
        if isinstance(answer.error, fdn.NotFound) or is_omitted or (answer.is_ok and not answer.value):
            self.world.require(not was_stored, "lookups: a stored thing was denied", f"{process.id}, {thing}")
            self.world.reach("lookups: a thing was missing before its creation")
        elif isinstance(answer.error, fdn.Unreachable):
            self.world.reach("lookups: a node said that it cannot know")
        return bool(answer.value) and not is_omitted


async def _find(process: Process, thing: str) -> object:
    api, by_name = process.api, process.rng.random() < 0.5
    if thing == "task":
        return await (api.tasks.get(_NAME, _NAME) if by_name else api.tasks.list(_NAME))
    if thing == "stream":
        return await api.streams.info(_NAME) if by_name else {it.name for it in await api.streams.list()}
    return await api.kv.get(_NAME)
