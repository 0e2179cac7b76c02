"""Callers append to actors that move, idle and set alarms, while nodes crash or are cut off and the leader fails over.

Each call appends its own number and returns its position, so the final state shows what was lost or doubled.
Workflows then meet the same faults; see `tools.sim.workflow_story`.
"""

import asyncio
import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final

import msgspec

from fdn.app import App
from fdn.errors import Error, RemoteError
from fdn.services.actors.api import actor
from fdn.services.actors.context import ActorContext
from fdn.services.actors.requests import DirectActor
from fdn.testing.clock import VirtualLoop
from tools.sim import faults
from tools.sim.actor_world import LEADER, ActorWorld
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation
from tools.sim.workflow_story import WorkflowStory

__all__ = ("ACTORS",)

_LOOSE_S: Final = 5.0
_CALM_S: Final = 8.0
_CALLERS: Final = 5
_KEYS: Final = ("a", "b")
_ACTS: Final = (*["add"] * 6, "repeat", "fail", "waver", "count", "count", "later", "move", "stop")


_APP: Final = App("simulation")


@_APP.actor("numbers", idle=0.25)
class _Numbers:
    state: list[int]
    me: ActorContext
    tried: ClassVar[set[int]] = set()

    async def add(self, number: int) -> int:
        self.state.append(number)
        await asyncio.sleep(number % 3 * 0.01)
        return len(self.state)

    def fail(self, number: int) -> None:
        self.state.append(number)
        self.me.alarm(self.add, number, after=0.1, name=str(number))
        raise ValueError(number)

    def waver(self, number: int) -> int:
        """Raise at the first run, as a withdrawal does before a deposit."""
        if number not in self.tried:
            self.tried.add(number)
            raise ValueError(number)
        self.state.append(number)
        return len(self.state)

    def count(self) -> int:
        return len(self.state)

    def later(self, number: int) -> None:
        self.me.alarm(self.add, number, after=0.3, name=str(number))


class _ActorStory:
    def __init__(self, simulation: Simulation, count: int) -> None:
        self._notes, self._rng, self._numbers = simulation.world, simulation.world.rng("callers"), itertools.count(1)
        self.world = ActorWorld(_APP.actors[0], _names(count), simulation.world.rng("network"), self._on_commit)
        self.acknowledged: dict[str, dict[int, int]] = {key: {} for key in _KEYS}  # positions by number; 0: an alarm
        self.failed: set[int] = set()
        self.violations: list[str] = []
        self.moves = self.unknown = 0
        _Numbers.tried.clear()

    async def call_until(self, ends_at: float) -> None:
        while self.world.loop.time() < ends_at:
            await asyncio.sleep(self._rng.expovariate(12.0))
            act, key, number = self._rng.choice(_ACTS), self._rng.choice(_KEYS), next(self._numbers)
            try:
                await self._act(act, key, number)
            except Error as error:
                self.unknown += act != "fail"
                self.note(act, key, number, type(error).__name__)

    async def _act(self, act: str, key: str, number: int) -> None:
        numbers, acknowledged = actor(self.world.port, "numbers", key), self.acknowledged[key]
        if act == "add":
            acknowledged[number] = await numbers.add(number)
        elif act == "repeat":
            once = actor(self.world.port, "numbers", key, id=f"call-{number}")
            acknowledged[number] = await once.add(number)
            await asyncio.sleep(self._rng.uniform(0.0, 0.4))
            if (again := await once.add(number)) != acknowledged[number]:
                self.violations.append(f"doubled: call {number} got position {acknowledged[number]}, then {again}")
        elif act == "fail":
            self.failed.add(number)
            await numbers.fail(number)
        elif act == "waver":
            try:
                once = actor(self.world.port, "numbers", key, id=f"call-{number}" if number % 2 else "")
                acknowledged[number] = await once.waver(number)
            except RemoteError:
                self.failed.add(number)
        elif act == "count":
            least = max(acknowledged.values(), default=0)
            if (seen := await numbers.count()) < least:
                self.violations.append(f"stale read: {key} has {seen} numbers after position {least} was acknowledged")
        elif act == "later":
            await numbers.later(number)
            acknowledged[number] = 0
        else:
            await self.world.direct(DirectActor("numbers", key, "move" if act == "move" else "stop"))
            self.moves += act == "move"
        self.note(act, key, number, acknowledged.get(number))

    async def suffer(self, fault: faults.Fault) -> None:
        await asyncio.sleep(fault.at_s)
        assert isinstance(fault, faults.Crash | faults.Pause)
        self.note("fault", fault)
        await self.world.take_away(fault.name, fault.lasts_s, crashes=isinstance(fault, faults.Crash))

    def note(self, what: str, *facts: object) -> None:
        self._notes.now, self._notes.event_count = self.world.loop.time(), self.world.messages
        self._notes.note(what, *facts)

    def _on_commit(self, rows: Mapping[str, bytes], changes: Mapping[str, bytes | None]) -> None:
        for key in _KEYS:
            if f"s/numbers/{key}" in changes:
                before, after = _stored(rows, key), _stored(changes, key)
                if after[: len(before)] != before:
                    self.violations.append(
                        f"two holders: a commit replaces ...{before[-4:]} of {key} by ...{after[-4:]}"
                    )

    def check(self) -> None:
        for key, acknowledged in self.acknowledged.items():
            final = _stored(self.world.table.committed, key)
            for number in final:
                if final.count(number) > 1:
                    self.violations.append(f"doubled: {key} holds {number} twice")
                if number in self.failed:
                    self.violations.append(f"not restored: {key} holds {number}, whose call has raised")
            for number, position in acknowledged.items():
                if number not in (final[position - 1 : position] if position else final):
                    self.violations.append(
                        f"lost: {key} lacks {number} {f'at {position}' if position else 'of an alarm'}"
                    )
        if self.violations:
            raise Violation(self.violations[0])


def _stored(rows: Mapping[str, bytes | None], key: str) -> list[int]:
    return msgspec.msgpack.decode(rows.get(f"s/numbers/{key}") or b"\x90", type=list[int])


def _names(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def _plan(simulation: Simulation, count: int) -> tuple[faults.Fault, ...]:
    names, rng = [*_names(count), LEADER, LEADER], simulation.world.rng("faults")
    return faults.plan(rng, names, _LOOSE_S, ("crash", "pause"), per_minute=100.0, lasts_s=(0.05, 1.2))


async def _tell(simulation: Simulation, count: int, schedule: Sequence[faults.Fault]) -> Figures:
    story = _ActorStory(simulation, count)
    world, loop = story.world, asyncio.get_running_loop()
    loop.set_exception_handler(
        lambda _, fault: story.violations.append(f"{fault['message']}: {fault.get('exception')!r}")
    )
    world.loss = simulation.world.rng("loss").choice((0.0, 0.01, 0.04))
    callers = [story.call_until(loop.time() + _LOOSE_S) for _ in range(_CALLERS)]
    await asyncio.gather(*map(story.suffer, schedule), *callers)
    world.loss = 0.0
    await asyncio.sleep(_CALM_S)
    for key in _KEYS:
        for node in world.nodes.values():  # raises unless every node finds the holder
            await node.answer(DirectActor("numbers", key, "start"))
        story.acknowledged[key][0] = await actor(world.port, "numbers", key).add(0)
    story.note("end")
    await world.close()
    story.check()
    acknowledged = sum(map(len, story.acknowledged.values()))
    return {"acknowledged": acknowledged, "unknown": story.unknown, "moves": story.moves, "faults": len(schedule)}


def _play(simulation: Simulation, count: int, schedule: Sequence[faults.Fault]) -> Figures:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        figures = runner.run(_tell(simulation, count, schedule))

    async def workflows() -> Figures:
        await asyncio.sleep(simulation.world.now)  # the notes of both stories share one clock
        return await WorkflowStory(simulation.world, _names(count)).play(schedule)

    log = logging.getLogger("fdn.services.tasks.runner")
    was_disabled, log.disabled = log.disabled, True  # the planned failures
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return {**figures, **runner.run(workflows())}
    finally:
        log.disabled = was_disabled


ACTORS: Final = Scenario(
    name="actors",
    summary="actors and workflows under crashes: one holder commits, no change is lost or doubled, no step repeats",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={
        "two_holders": "two holders",
        "lost": "lost",
        "doubled": "doubled",
        "stale_reads": "stale read",
        "steps_repeated": "step repeated",
    },
)
