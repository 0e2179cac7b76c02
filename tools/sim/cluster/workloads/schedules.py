"""Schedules that a task declares, schedules that a program stores, and singleton timers.

The promises are those of docs/how-to/run-something-regularly.md.
"""

import asyncio
import dataclasses
import datetime
import itertools
import math
from typing import Any, Final

import fdn
from tools.sim.cluster.workloads._excuses import (
    faults_of,
    is_calm,
    may_be_cut_off,
    nodes_of,
)
from tools.sim.cluster.workloads._runs import SLACK_S, Rounds, Run, Runs, insist, peak_overlap, slack_s, wait_until
from tools.sim.cluster.world import Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Schedules",)

_DECLARED: Final = "schedules.declared"
_STORED: Final = "schedules.stored"
_TIMER: Final = "timer"


@dataclasses.dataclass(kw_only=True)
class _Stored:
    """A stored schedule. `is_there` is None after a request with an unknown outcome."""

    asked_at: float
    is_there: bool | None = None
    removed_at: float = math.inf  # on the wall clock


class Schedules(Workload):
    """Runs one declared schedule and one singleton timer, and adds and removes stored schedules."""

    NAME = "schedules"
    RARE = (
        "schedules: missed runs collapsed into one",
        "schedules: the singleton timer changed its node",
        "schedules: a stored schedule ran and was removed",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rounds = Rounds(world, 8, self._round)
        self._period_s = world.rng.choice([3, 4, 5])
        self._is_cron = world.rng.random() < 0.5
        self._work_s = world.rng.choice([0.1, 1.0, 2.0])
        self._catches_up = world.rng.random() < 0.7
        self._runs = Runs(world)  # by schedule
        self._tasks: dict[Run, str] = {}
        self._stored: dict[str, _Stored] = {}

    def _times(self) -> dict[str, Any]:
        return {"cron": f"*/{self._period_s} * * * * *"} if self._is_cron else {"every": self._period_s}

    def declare(self, app: fdn.App, process: Process) -> None:
        async def work(schedule: str, task: fdn.TaskContext) -> None:
            with self._runs.record(process, schedule) as run:
                self._tasks[run] = task.id
                self._check_start(schedule, task)
                await asyncio.sleep(self._work_s)

        async def declared(task: fdn.TaskContext) -> None:
            await work(_DECLARED, task)

        async def tick() -> None:
            with self._runs.record(process, _TIMER):
                await asyncio.sleep(self._work_s)

        app.task(name=_STORED)(work)
        app.task(name=_DECLARED, **self._times())(declared)
        app.every(self._period_s, singleton=True, catch_up=self._catches_up)(tick)

    def _check_start(self, schedule: str, task: fdn.TaskContext) -> None:
        world = self.world
        due_at = datetime.datetime.fromisoformat(task.id.rpartition("@")[2]).timestamp()
        world.require(world.wall() >= due_at - 0.002, "schedules: a run began before its due time", task.id)
        if self._is_cron:
            world.require(due_at % self._period_s == 0, "schedules: a due time does not fit the cron", task.id)
        if schedule != _DECLARED:
            is_wanted = task.submitted_at <= self._stored[schedule].removed_at + 0.002
            world.require(is_wanted, "schedules: a removed schedule submitted a task", task.id)

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        await self._keep(process, process.rng.uniform(0, 12))

    async def _keep(self, process: Process, keep_s: float) -> None:
        """Store a schedule, and remove it after a while."""
        world, tasks = self.world, process.api.tasks
        id = f"s{len(self._stored)}"
        stored = self._stored[id] = _Stored(asked_at=world.now)
        added = await world.ask(process, f"tasks.schedule {id}", tasks.schedule(_STORED, [id], id=id, **self._times()))
        if not added.is_ok:
            stored.is_there = False if added.outcome is Outcome.FAIL else None
            return
        stored.is_there = True
        await asyncio.sleep(keep_s)
        listed = (await world.ask(process, "tasks.schedules", tasks.schedules(_STORED))).value
        if listed is not None:
            world.require(id in [it.id for it in listed], "schedules: a stored schedule is not listed", (id, listed))
        if world.is_busy and process.rng.random() < 0.2:
            return
        stored.is_there = None
        removed = await world.ask(process, f"tasks.unschedule {id}", tasks.unschedule(_STORED, id))
        if removed.is_ok:
            world.require(removed.value, "schedules: unschedule denied a stored schedule", id)
            stored.is_there = False
            stored.removed_at = world.wall()
            if self._runs.by_id[id]:
                world.reach("schedules: a stored schedule ran and was removed")
        elif removed.outcome is Outcome.FAIL:
            stored.is_there = True

    async def judge(self, process: Process) -> None:
        await self._rounds.ended()
        world, tasks = self.world, process.api.tasks
        since = world.now
        await self._keep(process, self._period_s + SLACK_S)
        last = list(self._stored)[-1]
        world.require(self._runs.by_id[last], "schedules: a schedule of the healed cluster did not run", last)
        listed = [
            it.id
            for it in (await insist(world, process, "tasks.schedules", lambda: tasks.schedules(_STORED))).value or ()
        ]
        for id, stored in self._stored.items():
            is_right = stored.is_there in (None, id in listed)
            world.require(is_right, "schedules: the list does not follow from the answers", (id, stored, listed))

        def silent() -> list[str]:
            names = (_DECLARED, _TIMER, *listed)
            return [name for name in names if sum(run.began_at > since for run in self._runs.by_id[name]) < 2]

        await wait_until(world, lambda: not silent(), 30)
        world.require(not silent(), "schedules: a schedule or a timer has stopped", silent())
        for name, runs in self._runs.by_id.items():
            if name == _TIMER:
                self._judge_timer(runs)
            else:
                self._judge_schedule(runs)

    def _judge_schedule(self, runs: list[Run]) -> None:
        world = self.world
        # background-tasks.md: the first run of a node that is cut off may go on beside its repetition.
        last_runs = list({self._tasks[run]: run for run in runs}.values())
        repeated = {self._tasks[run] for run in runs if run not in last_runs}
        held = [
            run
            for run in runs
            if self._tasks[run] not in repeated
            or not may_be_cut_off(world, run.began_at, run.ended_at, among=[run.process])
        ]
        world.require(len(peak_overlap(held)) <= 1, "schedules: runs of one schedule overlap", peak_overlap(held))
        self._judge_gaps(runs, "schedule")
        # A delayed task, the run that makes up for the delay, and the next due one may follow each other closely.
        for first, fourth in zip(last_runs, last_runs[3:], strict=False):
            is_spaced = fourth.began_at - first.began_at >= self._period_s - SLACK_S
            world.require(is_spaced, "schedules: missed runs were made up one by one", (first, fourth))
        if any(run.began_at - former.began_at > 3 * self._period_s for former, run in itertools.pairwise(runs)):
            world.reach("schedules: missed runs collapsed into one")

    def _judge_timer(self, runs: list[Run]) -> None:
        world = self.world
        # A paused holder may go on late. A holder that is cut off cancels its run.
        held = [
            run
            for run in runs
            if all(it.kind != "pause" for it in faults_of(world, [run.process], run.began_at, run.ended_at))
        ]
        world.require(
            len(peak_overlap(held)) <= 1, "schedules: a singleton timer ran twice at once", peak_overlap(held)
        )
        if len({run.process.name for run in runs}) > 1:
            world.reach("schedules: the singleton timer changed its node")
        self._judge_gaps(runs, "singleton timer")

    def _judge_gaps(self, runs: list[Run], what: str) -> None:
        for former, run in itertools.pairwise(runs[1:]):  # the first run may wait for the cluster's bootstrap
            if is_calm(self.world, former.began_at - 2 * self._period_s, run.began_at, among=nodes_of(self.world)):
                is_on_time = abs(run.began_at - former.began_at - self._period_s) <= slack_s(self.world)
                self.world.require(is_on_time, f"schedules: a {what} missed its period without a fault", (former, run))
