"""Alarms of actors: each rings once and on time, unless a committed call has replaced or cancelled it.

The actor's state lists its alarms, and commits together with them. So the state says which alarms must ring.
"""

import asyncio
import dataclasses
import functools
from typing import Final

import msgspec

import fdn
from tools.sim.cluster.workloads._excuses import (
    doubts_a_copied_directory,
    is_calm,
    nodes_of,
)
from tools.sim.cluster.workloads._runs import Planned, Rounds, Runs, insist, slack_s
from tools.sim.cluster.world import Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Alarms",)

_CLOCK: Final = "clock"
_KEYS: Final = tuple("abcdefgh")


class _Face(msgspec.Struct):
    """An actor's state: the tokens of its armed, rung and dropped alarms. `armed` is keyed by alarm name."""

    armed: dict[str, str] = {}
    rung: list[str] = []
    dropped: list[str] = []


@dataclasses.dataclass(kw_only=True)
class _Alarm:
    """One alarm. Its method raises once if `is_flaky`, and sets the alarm `follower` under its own name."""

    key: str
    name: str
    after_s: float
    is_flaky: bool = False
    follower: str = ""
    outcome: Outcome = Outcome.UNKNOWN
    set_at: list[float] = dataclasses.field(default_factory=list)


class Alarms(Workload):
    """Sets, replaces and cancels the alarms of actors, which most seeds deactivate after one idle second."""

    NAME = "alarms"
    RARE = (
        "alarms: rang after the end of the process that set it",
        "alarms: a method ran again",
        "alarms: an alarm was replaced or cancelled",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rounds = Rounds(world, 30, self._round)
        self._idle_s = world.rng.choice([1, 1, 600])
        self._alarms: dict[str, _Alarm] = {}
        self._setters: dict[str, Process] = {}
        self._rings = Runs(world)

    def declare(self, app: fdn.App, process: Process) -> None:
        world, alarms, setters, rings = self.world, self._alarms, self._setters, self._rings

        @app.actor(_CLOCK, idle=self._idle_s)
        class Clock:
            state: _Face
            me: fdn.ActorContext

            async def arm(self, token: str) -> None:
                alarm = alarms[token]
                alarm.set_at.append(world.now)
                setters[token] = process
                self._drop(alarm.name)
                self.state.armed[alarm.name] = token
                self.me.alarm(self.ring, token, after=alarm.after_s, name=alarm.name)

            async def disarm(self, name: str) -> None:
                self._drop(name)
                self.me.cancel_alarm(name)

            async def ring(self, token: str) -> None:
                alarm = alarms[token]
                with rings.record(process, token):
                    self.state.rung.append(token)
                    if self.state.armed.get(alarm.name) == token:
                        del self.state.armed[alarm.name]
                    await asyncio.sleep(0.05)
                    if alarm.is_flaky and len(rings.by_id[token]) == 1:
                        raise Planned(token)
                    if alarm.follower:
                        await self.arm(alarm.follower)

            def _drop(self, name: str) -> None:
                if name in self.state.armed:
                    self.state.dropped.append(self.state.armed.pop(name))

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        rng = process.rng
        key = rng.choice(_KEYS)
        name = rng.choice("xyz")
        if rng.random() < 0.85:
            await self._arm(process, key, name, rng.choice([0.1, 1, 3, 8, 12]))
        else:
            call = process.api.actor(_CLOCK, key, timeout=5).disarm(name)
            await self.world.ask(process, f"actor.disarm {key} {name}", call, self._refusals())

    def _refusals(self) -> tuple[type[Exception], ...]:
        """how-to/actors.md: `NotFound` means that no node has the class, and that it has no stored actor."""
        return () if any(it.outcome is Outcome.OK for it in self._alarms.values()) else (fdn.NotFound,)

    async def _arm(self, process: Process, key: str, name: str, after_s: float) -> _Alarm:
        token = f"a{len(self._alarms)}"
        alarm = self._alarms[token] = _Alarm(key=key, name=name, after_s=after_s, is_flaky=process.rng.random() < 0.1)
        if process.rng.random() < 0.2:
            alarm.follower = f"{token}.next"
            self._alarms[alarm.follower] = _Alarm(key=key, name=name, after_s=1)
        call = process.api.actor(_CLOCK, key, timeout=5).arm(token)
        what = f"actor.arm {key} {name} {token} after {after_s} s"
        alarm.outcome = (await self.world.ask(process, what, call, self._refusals())).outcome
        return alarm

    async def _show(self, process: Process, key: str) -> tuple[_Face, list[str]]:
        """Return an actor's state and the names of its alarms. A call would start the actor, and hide a lost alarm."""
        show = functools.partial(process.api.actors.show, _CLOCK, key)
        info = (await insist(self.world, process, f"actors.show {key}", show, (fdn.NotFound,))).value
        if info is None or not info.state:
            return _Face(), []
        return msgspec.convert(info.state, _Face), sorted(info.alarms)

    async def unfinished(self, process: Process) -> str:
        await self._rounds.ended()
        for key in _KEYS:
            face, names = await self._show(process, key)
            if face.armed or names:
                return f"the alarms {names} of {key}, whose state expects {face.armed}"
        return ""

    async def judge(self, process: Process) -> None:
        world = self.world
        last = await self._arm(process, _KEYS[0], "last", 2)
        world.require(last.outcome is Outcome.OK, "alarms: the healed cluster failed a call", last)
        await asyncio.sleep(6)
        left = await self.unfinished(process)
        world.require(not left, "alarms: an alarm of the healed cluster did not ring", left)
        faces = {key: (await self._show(process, key))[0] for key in _KEYS}
        for token, alarm in self._alarms.items():
            face = faces[alarm.key]
            ends = face.rung.count(token) + face.dropped.count(token)
            evidence = (token, alarm, face)
            world.require(ends <= 1, "alarms: an alarm rang twice, or after its cancellation", evidence)
            world.require(ends or alarm.outcome is not Outcome.OK, "alarms: an acknowledged alarm is lost", evidence)
            world.require(not ends or alarm.outcome is not Outcome.FAIL, "alarms: a failed call set an alarm", evidence)
            if alarm.follower and token in face.rung:
                has_followed = alarm.follower in face.rung + face.dropped
                world.require(has_followed, "alarms: an alarm that an alarm has set is lost", evidence)
            if token in face.dropped:
                world.reach("alarms: an alarm was replaced or cancelled")
            if self._rings.by_id[token]:
                self._judge_time(token, alarm)

    def _judge_time(self, token: str, alarm: _Alarm) -> None:
        world = self.world
        first, *others = self._rings.by_id[token]
        if others:
            world.reach("alarms: a method ran again")
        if (self._setters[token].ended_at or first.began_at) < first.began_at:
            world.reach("alarms: rang after the end of the process that set it")
        late_s = first.began_at - alarm.set_at[0] - alarm.after_s
        world.require(late_s >= -0.002, "alarms: an alarm rang early", (alarm, first))
        span = first.began_at - 2 * slack_s(world), first.began_at
        if is_calm(world, *span, among=nodes_of(world)) and not doubts_a_copied_directory(world, *span):
            world.require(late_s <= slack_s(world), "alarms: an alarm rang late without a fault", (alarm, first))
