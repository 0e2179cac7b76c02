"""Workflows: steps, undos, signals, races, children and sleeps, and their cancellation and retry.

Each workflow interprets a drawn plan. Every call of a step returns a new number, and the workflow's code reports
each outcome that it sees. So a replay that sees anything else than the first run is caught at once.
The promises are those of docs/how-to/workflows.md.
"""

import asyncio
import contextlib
import dataclasses
import functools
import math
from collections.abc import Awaitable, Mapping
from typing import Any, Final

import fdn
from tools.sim.cluster.workloads._excuses import (
    may_be_blamed,
    may_be_cut_off,
    with_blame_as_failure,
)
from tools.sim.cluster.workloads._runs import Planned, Run, Runs, insist, paced
from tools.sim.cluster.workloads._traffic import LongWork
from tools.sim.cluster.world import RESTARTS, Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Workflows",)

_FLOW: Final = "workflows.plan"
_CHILD: Final = "workflows.child"
_SLEEP_S: Final = 1.5
_RETRIES: Final = 2
_WITH_UNDO: Final = ("step", "flaky", "child")
_REPEATABLE: Final = ("step", "step", "flaky", "sleep")  # the operations of a workflow that gets a retry
_OPERATIONS: Final = (*_REPEATABLE, "child", "signal", "signal", "race", "gather", "gather")


@dataclasses.dataclass(eq=False, kw_only=True)
class _Story:
    """One workflow, what its operator does to it, and what its code has seen.

    Attributes:
        fate: `succeed`, `fail` or `cancel`.
        is_retried: Whether the operator retries the workflow after that end.
        chores: What the operator has still to do. Another process goes on when the `operator` has ended.
        ends: The states in which the workflow may end.
        long_s: The time that its first step takes.
        undo_failures: How often each of its undos raises. Beyond the retries, the workflow waits for `resume`.
        seen: The outcome of each position of the plan, and when the code first saw it.
    """

    id: str
    plan: list[str]
    fate: str
    is_retried: bool
    chores: list[str]
    operator: Process | None = dataclasses.field(default=None, repr=False)
    ends: tuple[str, ...]
    asked_at: float
    long_s: float = 0.0
    undo_failures: int = 0
    has_doubt: bool = False
    cancels: int = 0
    retried_at: float = math.inf
    reached_at: dict[int, float] = dataclasses.field(default_factory=dict, repr=False)
    seen: dict[int, tuple[Any, float]] = dataclasses.field(default_factory=dict)


class Workflows(Workload):
    """Runs workflows with drawn plans, and signals, cancels and retries them."""

    NAME = "workflows"
    RARE = (
        "workflows: a step ran again after an interruption",
        "workflows: a cancellation ran undos",
        "workflows: a retry repeated an undone step",
        "workflows: a signal came after it had lost its race",
        "workflows: another process went on with a workflow",
        "workflows: a failed undo parked its workflow",
    )
    PROBLEMS = ("task_failures", "workflow_undo_skipped")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world)
        self._has_cache = world.rng.random() < 0.4
        self._needs_workers = world.workers > 0 and world.rng.random() < 0.7  # no state node has the code
        self._undo_s = world.rng.choice((0.3, 3.0))
        self._stories: dict[str, _Story] = {}
        self._steps = Runs(world)  # by "WORKFLOW/POSITION"
        self._undos = Runs(world)  # by "undo NUMBER", with the number of the step's run
        self._keys: dict[str, str] = {}
        self._hosts: dict[str, Process] = {}

    def settings(self) -> Mapping[str, Any]:
        cache = {} if self._has_cache else {"cache_bytes_max": 0}  # without a cache, each wait ends with a replay
        return {"parts": {"tasks": cache}}

    def declare(self, app: fdn.App, process: Process) -> None:
        async def act(place: str, work_s: float, is_flaky: bool, task: fdn.TaskContext) -> int:
            with self._steps.record(process, place, task.attempt) as run:
                self._check_step(run, task.id)
                await asyncio.sleep(work_s)
                if is_flaky and len(self._steps.by_id[place]) == 1:
                    raise Planned(place)
                return run.number

        async def undo(number: int) -> None:
            with self._undos.record(process, f"undo {number}") as run:
                self._check_undo(run, self._steps.all[number])
                story = self._stories[self._steps.all[number].id.partition("/")[0]]
                if len(self._undos.by_id[run.id]) <= story.undo_failures:
                    raise Planned(run.id)
                await asyncio.sleep(self._undo_s)

        async def verdict(id: str) -> None:
            if self._stories[id].retried_at == math.inf:
                raise Planned(id)

        async def perform(flow: fdn.Flow, operation: str, position: int) -> Any:
            place = f"{flow.id}/{position}"
            if operation in ("step", "flaky"):
                work_s = 0.4 * (position % 3) if position else self._stories[flow.id].long_s
                return await flow.step(
                    act, place, work_s, operation == "flaky", retries=_RETRIES, backoff=0.5, undo=undo
                )
            if operation == "child":
                return await flow.child(_CHILD, place, 0.5, False, undo=undo)
            if operation == "sleep":
                return await flow.sleep(_SLEEP_S)
            if operation == "signal":
                return await flow.signal("next")
            if operation == "race":
                return await flow.race(flow.signal(f"go{position}"), flow.sleep(_SLEEP_S))
            order: list[tuple[str, Any]] = []

            async def branch(name: str, outcome: Awaitable[Any]) -> None:
                order.append((name, await outcome))

            # A very short step ends after the child, but before the workflow is notified of the child's end.
            short_s = 0.4 if self.world.is_plain or position % 2 == 0 else 0.2
            await asyncio.gather(
                branch("child", flow.child(_CHILD, f"{place}/child", 0.1, False)),
                branch("short", flow.step(act, f"{place}/short", short_s, False)),
                branch("long", flow.step(act, f"{place}/long", 0.8, False)),
            )
            return order

        async def interpret(flow: fdn.Flow) -> int:
            story = self._stories[flow.id]
            if self._hosts.setdefault(story.id, process) is not process:
                self.world.reach("workflows: another process went on with a workflow")
            for position, operation in enumerate(story.plan):
                story.reached_at.setdefault(position, self.world.now)
                outcome = await perform(flow, operation, position)
                if process.is_alive:
                    self._see(story, position, outcome)
            await flow.sleep(0.2)  # causes a replay of the whole plan
            if story.fate == "fail":
                await flow.step(verdict, story.id)
            return len(story.plan)

        if process.kind == "worker" or not self._needs_workers:
            app.task(name=_CHILD)(act)
            app.workflow(name=_FLOW)(interpret)

    def _check_step(self, run: Run, key: str) -> None:
        world = self.world
        id, position, *_ = run.id.split("/")
        story = self._stories[id]
        if any(it.end in ("", "interrupted") for it in self._steps.by_id[run.id][:-1]):
            world.reach("workflows: a step ran again after an interruption")
        if story.retried_at == math.inf:
            world.require(self._keys.setdefault(run.id, key) == key, "workflows: a step's stable key changed", run)
        if int(position) in story.seen and not self._is_undone(story.seen[int(position)][0]):
            # background-tasks.md: the run of a node that is cut off may go on.
            is_excused = may_be_cut_off(world, story.reached_at[int(position)], world.now, among=[run.process])
            world.require(is_excused, "workflows: a stored step ran again", (story, self._steps.by_id[run.id]))

    def _check_undo(self, run: Run, step: Run) -> None:
        id, position = step.id.split("/")
        story = self._stories[id]
        if len(self._undos.by_id[run.id]) == 1:
            owed = [it for it in self._undoable(story, int(position) + 1) if not self._is_undone(it)]
            self.world.require(not owed, "workflows: undos ran out of order", (story, step, owed))

    def _undoable(self, story: _Story, first: int = 0) -> list[int]:
        """Return the seen results that have an undo, from the position `first` on."""
        return [
            it for position, (it, _) in story.seen.items() if position >= first and story.plan[position] in _WITH_UNDO
        ]

    def _is_undone(self, outcome: Any) -> bool:
        return any(run.end == "returned" for run in self._undos.by_id.get(f"undo {outcome}", ()))

    def _see(self, story: _Story, position: int, outcome: Any) -> None:
        world = self.world
        operation = story.plan[position]
        world.note(f"{story.id} sees {outcome} at {position}")
        former = story.seen.setdefault(position, (outcome, world.now))[0]
        if former != outcome and story.retried_at <= world.now and self._is_undone(former):
            world.reach("workflows: a retry repeated an undone step")
            story.seen[position] = (outcome, world.now)
        elif former != outcome and not (story.retried_at <= world.now and self._is_undone(outcome)):
            world.require(
                False, f"workflows: a replay saw another outcome of a {operation}", (story, position, outcome)
            )
        if operation in _WITH_UNDO:
            step = self._steps.all[outcome]
            is_own = step.id == f"{story.id}/{position}" and step.end == "returned"
            world.require(is_own, "workflows: a step gave a result that it never returned", (story, position, step))
        elif operation == "signal":
            world.require(
                outcome == position, "workflows: signals came twice or out of order", (story, position, outcome)
            )
        elif operation == "sleep" or outcome == (1, None):
            slept_s = world.now - story.reached_at[position]
            world.require(slept_s >= _SLEEP_S - 0.002, "workflows: a sleep ended early", (story, position, slept_s))

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as group:
            while self.world.is_busy:
                for story in (self._draw(process), *self._orphans()):
                    story.operator = process
                    group.create_task(self._operate(process, story))
                await paced(self.world, process, rounds=8)

    def _orphans(self) -> list[_Story]:
        return [it for it in self._stories.values() if it.chores and it.operator and not it.operator.is_alive]

    def _draw(self, process: Process) -> _Story:
        rng = process.rng
        fate = rng.choice(["succeed", "succeed", "fail", "cancel", "cancel"])
        is_retried = fate != "succeed" and rng.random() < 0.3
        plan = ["step", *rng.choices(_REPEATABLE if is_retried else _OPERATIONS, k=rng.randint(2, 4))]
        if not self.world.is_busy:
            fate = "succeed"
            is_retried = False
            plan = ["step", "gather", "signal", "gather", "race"]
        signals = [
            f"{operation} {position}" for position, operation in enumerate(plan) if operation in ("signal", "race")
        ]
        chores = ["submit", *signals]
        if fate == "cancel":
            chores = [*chores[: rng.randint(1, len(chores))], "cancel"]
        story = _Story(
            id=f"f{len(self._stories)}",
            plan=plan,
            fate=fate,
            is_retried=is_retried,
            chores=[*chores, *(["retry"] if is_retried else [])],
            ends=("failed",) if fate == "fail" else ("succeeded",),
            asked_at=self.world.now,
            long_s=0.0 if is_retried else self._long.draw_s(process),
        )
        if fate != "succeed" and self.world.draws(rng, 0.4):
            story.undo_failures = 1 if is_retried else rng.choice((1, _RETRIES + 1))
        self._stories[story.id] = story
        return story

    async def _operate(self, process: Process, story: _Story) -> None:
        world, tasks = self.world, process.api.tasks
        while story.chores:
            chore, _, position = story.chores[0].partition(" ")
            if chore == "submit":
                what = f"tasks.submit {story.id} {story.plan} to {story.fate}"
                await insist(world, process, what, lambda: tasks.submit(_FLOW, id=story.id))
            elif chore == "cancel":
                await self._cancel(process, story)
            elif chore == "repeat":
                await self._cancel_again(process, story)
            elif chore == "retry":
                await self._retry(process, story)
            else:
                await self._signal(process, story, chore, int(position))
            story.chores.pop(0)
            await asyncio.sleep(process.rng.uniform(0, 4) if story.chores not in ([], ["repeat"]) else 0)

    async def _signal(self, process: Process, story: _Story, operation: str, position: int) -> None:
        run = process.api.tasks.run(_FLOW, story.id)
        name = "next" if operation == "signal" else f"go{position}"
        send = functools.partial(run.signal, name, position, id=f"s{position}")
        for _ in range(process.rng.randint(1, 2)):
            answer = await insist(self.world, process, f"run.signal {story.id} {position}", send, (fdn.Conflict,))
            has_passed = len(story.seen) == len(story.plan)
            is_right = answer.is_ok or has_passed or self._is_blamed(story, await self._info(process, story))
            self.world.require(is_right, "workflows: a living workflow refused a signal", story)
        if answer.is_ok and story.seen.get(position, (None,))[0] == (1, None):
            self.world.reach("workflows: a signal came after it had lost its race")

    async def _cancel(self, process: Process, story: _Story) -> None:
        """Cancel until a reply comes. Only the reply to a first request must say whether it acted."""
        while True:
            had_doubt = story.has_doubt
            story.has_doubt = True
            story.ends = ("succeeded", "cancelled")
            story.cancels += 1
            answer = await self.world.ask(process, f"run.cancel {story.id}", process.api.tasks.cancel(story.id, _FLOW))
            story.has_doubt = had_doubt or answer.outcome is Outcome.UNKNOWN
            if answer.is_ok:
                break
            await asyncio.sleep(1)
        if answer.value or not had_doubt:
            story.ends = ("cancelled",) if answer.value else ("succeeded",)
        if answer.value and not story.is_retried:
            story.chores.append("repeat")

    async def _cancel_again(self, process: Process, story: _Story) -> None:
        """Repeat a cancellation while a fault has just begun, so that it meets a new leader."""
        world = self.world
        while world.is_busy and not all(map(self._is_undone, self._undoable(story))):
            await asyncio.sleep(0.1)
            if world.faults and world.faults[-1].began_at > world.now - 0.5:
                story.cancels += 1
                await world.ask(process, f"run.cancel {story.id}", process.api.tasks.cancel(story.id, _FLOW))

    async def _retry(self, process: Process, story: _Story) -> None:
        world = self.world
        run = process.api.tasks.run(_FLOW, story.id)
        if story.has_doubt:
            return  # an earlier request may still arrive
        await insist(
            world,
            process,
            f"run.result {story.id}",
            lambda: with_blame_as_failure(world, story.asked_at, run.result(10)),
            (fdn.RemoteError, fdn.Cancelled),
        )
        await self._judge_end(process, story)
        before = story.ends
        story.has_doubt = True
        story.retried_at = world.now
        story.ends = (*before, "succeeded")
        answer = await world.ask(process, f"run.retry {story.id}", run.retry())
        if answer.is_ok:
            world.require(answer.value == (before != ("succeeded",)), "workflows: retry gave an untrue answer", story)
            story.ends = ("succeeded",)
        elif answer.outcome is Outcome.FAIL:
            story.ends = before

    async def unfinished(self, process: Process) -> str:
        orphans = self._orphans()
        for story in orphans:
            story.operator = process
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(120):
                await asyncio.gather(*(self._operate(process, story) for story in orphans))
        for name in (_FLOW, _CHILD):
            request = process.api.tasks.list(name, state=["scheduled", "waiting", "running"])
            answer = await self.world.ask(process, f"tasks.list {name}", request)
            for info in answer.value or ():
                if str(info.error).startswith("Error: parked"):
                    await self._resume(process, self._stories[info.id], info)
            if answer.value != []:
                return f"{name}: {[(it.id, it.state, it.waits_for, it.error) for it in answer.value or ()]}"
        return ", ".join(f"{it.chores[0]} of {it.id}" for it in self._stories.values() if it.chores)

    async def _resume(self, process: Process, story: _Story, info: fdn.TaskInfo) -> None:
        """Remove the cause for which a workflow is parked, and let the workflow go on."""
        if self._has_failed_undo(story):
            self.world.reach("workflows: a failed undo parked its workflow")
        else:
            self.world.require(self._is_blamed(story, info), "workflows: parked without a cause", (story, info.error))
        story.undo_failures = 0
        await self.world.ask(process, f"run.resume {story.id}", process.api.tasks.run(_FLOW, story.id).resume())

    def _has_failed_undo(self, story: _Story) -> bool:
        steps = [it for it in self._steps.all if it.id.startswith(f"{story.id}/")]
        return any(run.end == "raised" for it in steps for run in self._undos.by_id.get(f"undo {it.number}", ()))

    def _is_blamed(self, story: _Story, info: fdn.TaskInfo | None) -> bool:
        return info is not None and may_be_blamed(self.world, story.asked_at, info.error)

    async def _info(self, process: Process, story: _Story) -> fdn.TaskInfo | None:
        get = functools.partial(process.api.tasks.get, story.id, _FLOW)
        return (await insist(self.world, process, f"tasks.get {story.id}", get)).value

    async def judge(self, process: Process) -> None:
        last = self._draw(process)
        await self._operate(process, last)
        run = process.api.tasks.run(_FLOW, last.id)
        await insist(self.world, process, "run.result", lambda: run.result(15), (fdn.RemoteError, fdn.Cancelled))
        for story in self._stories.values():
            await self._judge_end(process, story)

    def _may_skip_undos(self, story: _Story, info: fdn.TaskInfo) -> bool:
        """reference/workflows.md: a second cancellation skips the undos while no node has the code.

        The cancellation of a parked workflow skips them too. In both cases, the workflow's error must say so.
        """
        world = self.world
        if info.state != "cancelled" or "undo" not in str(info.error):
            return False
        if story.cancels > 1 and self._has_failed_undo(story):
            return True
        at = world.now - (world.wall() - (info.finished_at or 0))
        acting = [it for it in world.faults if it.began_at <= at <= (it.ended_at or math.inf)]
        absent = {name for it in acting if it.kind.startswith((*RESTARTS, "crash")) for name in it.names}
        living = {it.name for it in world.processes if it.kind != "client" and at <= (it.ended_at or math.inf)}
        if story.cancels < 2 or not (self._needs_workers or living <= absent):
            return False
        hits = [(name, it.ended_at or math.inf) for it in world.faults if it.began_at <= at for name in it.names]
        unharmed = (
            run
            for run in self._steps.all
            if run.began_at < at <= (run.process.ended_at or math.inf)
            and not any(run.process.name == name and run.began_at < ended_at for name, ended_at in hits)
        )
        return all(may_be_cut_off(world, at, at, among=[run.process]) for run in unharmed)

    async def _judge_end(self, process: Process, story: _Story) -> None:
        world = self.world
        info = await self._info(process, story)
        if info is None:
            return
        evidence = (story, info.state, info.error)
        if info.state == "failed" and self._is_blamed(story, info):
            story.ends = ("failed",)
        world.require(info.state in story.ends, "workflows: the end does not follow from the orders", evidence)
        results = self._undoable(story)
        undone = [it for it in results if self._is_undone(it)]
        if info.state == "succeeded":
            world.require(len(story.seen) == len(story.plan), "workflows: succeeded before its plan's end", evidence)
            world.require(not undone, "workflows: a workflow succeeded with an undone step", (undone, evidence))
        else:
            is_whole = undone == results or self._may_skip_undos(story, info)
            world.require(is_whole, "workflows: an undo was skipped", (undone, evidence))
            if undone and info.state == "cancelled":
                world.reach("workflows: a cancellation ran undos")
