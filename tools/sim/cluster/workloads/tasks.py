"""Tasks: ids, retries, delays, limits, rates, keys and order, and tasks that wait for tasks.

The promises are those of docs/how-to/background-tasks.md and docs/how-to/task-limits.md.
"""

import asyncio
import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Mapping
from typing import Any, Final

import fdn
from tools.sim.cluster.workloads._excuses import (
    is_calm,
    may_be_blamed,
    may_be_cut_off,
    nodes_of,
    state_nodes,
    with_blame_as_failure,
)
from tools.sim.cluster.workloads._runs import SLACK_S, Planned, Rounds, Run, Runs, insist, peak_overlap, slack_s
from tools.sim.cluster.workloads._traffic import LongWork, was_hit
from tools.sim.cluster.world import Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Tasks",)

_BACKOFF_S: Final = 0.5
_RATE: Final = "30/m"
_RATE_GAP_S: Final = 2.0
_FREE: Final = "tasks.free"  # has no limit
_PARENT: Final = "tasks.parent"
_KNOT: Final = "tasks.knot"
_ROLLOUT: Final = "tasks.rollout"


@dataclasses.dataclass(eq=False, kw_only=True)
class _Job:
    """One task as its submitter knows it. Its first `failures` attempts raise."""

    id: str
    name: str
    key: str
    work_s: float
    failures: int
    after_s: float
    asked_at: float
    stored_at: float = math.inf
    may_be_stored: bool = True
    may_be_cancelled: bool = False
    results: list[int] = dataclasses.field(default_factory=list)


class Tasks(Workload):
    """Submits bursts of tasks under drawn limits, and compares their runs with the stored outcomes."""

    NAME = "tasks"
    RARE = (
        "tasks: ran again after its process ended",
        "tasks: a submission with an unknown outcome was stored",
        "tasks: a running task was cancelled",
        "tasks: a deadlock was reported",
        "tasks: the strictest declaration has gone",
    )
    PROBLEMS = ("task_failures", "task_options_differ")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world)
        self._rounds = Rounds(world, 12, self._round)
        rng = world.rng
        shared = {"shared": "tasks.pool", "concurrency": rng.randint(1, 2)}
        choices: list[dict[str, dict[str, Any]]] = [
            {"tasks.limited": {"concurrency": rng.randint(1, 2)}},
            {"tasks.keyed": {"per": "key", "concurrency": rng.randint(1, 2), "fair": rng.random() < 0.5}},
            {"tasks.ordered": {"per": "key", "ordered": True}},
            {"tasks.rated": rng.choice([{"rate": _RATE}, {"rate": _RATE}, {"per": "key", "key_rate": _RATE}])},
            {"tasks.left": shared, "tasks.right": shared},
            {_PARENT: {}},
        ]
        self._options: dict[str, dict[str, Any]] = {_FREE: {}}
        for choice in rng.sample(choices, 2):
            self._options |= choice
        self._retries = rng.randint(1, 2)
        self._has_knot = rng.random() < 0.3
        self._jobs: dict[str, _Job] = {}
        self._runs = Runs(world)
        self._declarers: list[Process] = []

    def declare(self, app: fdn.App, process: Process) -> None:
        async def work(key: str, task: fdn.TaskContext) -> int:
            job = self._jobs[task.id]
            with self._runs.record(process, job.id, task.attempt) as run:
                try:
                    await asyncio.sleep(job.work_s)
                except asyncio.CancelledError:
                    if process.is_alive:
                        await asyncio.sleep(0.5)  # a slow clean-up, which still counts towards the limits
                    raise
                if task.attempt <= job.failures:
                    raise Planned(job.id)
                if job.name == _PARENT:
                    await self._await_child(process, job)
                return run.number

        async def knot(depth: int, node: fdn.Node) -> None:
            if depth:
                await (await node.tasks.submit(_KNOT, [0], id="inner")).result()

        async def rolled_out() -> None:
            """Each node declares this task with another limit."""

        for name, options in self._options.items():
            app.task(name=name, retries=self._retries, backoff=_BACKOFF_S, **options)(work)
        if self._has_knot:
            app.task(name=_KNOT, concurrency=1)(knot)
        if process.rng.random() < 0.6:
            self._declarers.append(process)
            app.task(name=_ROLLOUT, concurrency=len(self._declarers))(rolled_out)

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        await self._burst(process, process.rng.choice(list(self._options)))

    async def _burst(self, process: Process, name: str) -> None:
        rng = process.rng
        pool = [it for it, options in self._options.items() if options == self._options[name] and options] or [name]
        jobs = []
        for _ in range(3):
            job = self._add(
                id=f"t{len(self._jobs)}",
                name=rng.choice(pool),
                key=rng.choice("aab"),
                work_s=rng.choice([0.0, 0.2, 1.0, 4.0] if self.world.is_busy else [1.0, 1.5]),
                failures=rng.choice([0, 0, 0, 0, 1, 1, 3]),
                after_s=rng.choice([0, 0, 0, 0, 2.0]),
            )
            if not job.failures:
                job.work_s = self._long.draw_s(process) or job.work_s
            if await self._submit(process, job):
                jobs.append(job)
        if not jobs:
            return
        await asyncio.sleep(rng.uniform(0, 1))
        if rng.random() < 0.4 or not self.world.is_busy:
            running = [job for job in jobs if any(it.ended_at == math.inf for it in self._runs.by_id[job.id])]
            for job in running[:1]:
                job.may_be_cancelled = True
                if (await self._ask_cancel(process, job)) is True:
                    self.world.reach("tasks: a running task was cancelled")
        job = rng.choice(jobs)
        ends = (fdn.RemoteError, fdn.Cancelled)
        answer = await self.world.ask(process, f"tasks.result {job.id}", self._result(process, job, 10), ends)
        if answer.value is not None:
            job.results.append(answer.value)
        await self._submit(process, job)  # a repetition changes nothing

    async def _result(self, process: Process, job: _Job, timeout_s: float | None) -> Any:
        result = process.api.tasks.run(job.name, job.id).result(timeout_s)
        return await with_blame_as_failure(self.world, job.asked_at, result)

    async def _ask_cancel(self, process: Process, job: _Job) -> bool | None:
        cancel = process.api.tasks.cancel(job.id, job.name)
        return (await self.world.ask(process, f"tasks.cancel {job.id}", cancel)).value

    def _add(self, **fields: Any) -> _Job:
        job = _Job(asked_at=self.world.now, **fields)
        return self._jobs.setdefault(job.id, job)

    async def _submit(self, process: Process, job: _Job) -> bool:
        refusals = (fdn.Conflict,) if job.may_be_cancelled else ()  # a cancelled task's id takes no submission
        request = process.api.tasks.submit(job.name, [job.key], id=job.id, after=job.after_s or None)
        answer = await self.world.ask(process, f"tasks.submit {job.id} of {job.name}, key {job.key}", request, refusals)
        if answer.is_ok:
            job.stored_at = min(job.stored_at, self.world.now)
        elif answer.outcome is Outcome.FAIL and job.stored_at == math.inf:
            job.may_be_stored = False
        return answer.is_ok

    async def _await_child(self, process: Process, parent: _Job) -> None:
        child = self._add(id=f"{parent.id}.child", name=_FREE, key="a", work_s=0.5, failures=0, after_s=0)
        tasks = process.api.tasks
        await insist(
            self.world, process, f"tasks.submit {child.id}", lambda: tasks.submit(_FREE, [child.key], id=child.id)
        )
        child.stored_at = min(child.stored_at, self.world.now)
        result = functools.partial(self._result, process, child, None)
        answer = await insist(self.world, process, f"tasks.result {child.id}", result, (fdn.RemoteError,))
        if answer.value is not None:
            child.results.append(answer.value)

    async def unfinished(self, process: Process) -> str:
        await self._rounds.ended()
        answer = await self.world.ask(process, "tasks.counts", process.api.tasks.counts())
        if answer.value is None:
            return "the counts of the tasks"
        busy = [it for it in answer.value if it.name in self._options and it.scheduled + it.waiting + it.running]
        return ", ".join(f"{it.name}: {it.scheduled} scheduled, {it.waiting} waiting, {it.running} run" for it in busy)

    async def judge(self, process: Process) -> None:
        world = self.world
        before = len(self._jobs)
        await asyncio.gather(*(self._burst(process, name) for name in self._options))
        own = [job for job in list(self._jobs.values())[before:] if not job.id.endswith(".child")]
        refused = [job.id for job in own if job.stored_at == math.inf]
        world.require(not refused, "tasks: the healed cluster refused a task", refused)
        for _ in range(60):
            if not (left := await self.unfinished(process)):
                break
            await asyncio.sleep(1)
        world.require(not left, "tasks: work of the healed cluster did not end", left)
        stored: dict[str, fdn.TaskInfo] = {}
        for job in list(self._jobs.values()):
            get = functools.partial(process.api.tasks.get, job.id, job.name)
            info = (await insist(world, process, f"tasks.get {job.id}", get, (fdn.NotFound,))).value
            if info is None:
                world.require(job.stored_at == math.inf, "tasks: an acknowledged task is lost", job)
                world.require(not self._runs.by_id[job.id], "tasks: a task ran, and is not stored", job)
                continue
            stored[job.id] = info
            self._judge_outcome(job, info)
            self._judge_runs(job, info)
        self._judge_limits(stored)
        await self._judge_declarations(process)
        if self._has_knot:
            await self._judge_deadlock(process)

    def _judge_outcome(self, job: _Job, info: fdn.TaskInfo) -> None:
        world = self.world
        runs = self._runs.by_id[job.id]
        evidence = (job, info.state, info.attempts, info.error, runs)
        world.require(job.may_be_stored, "tasks: a submission with a retryable error was stored", evidence)
        if job.stored_at == math.inf:
            world.reach("tasks: a submission with an unknown outcome was stored")
        results = {*job.results, *([info.result] if info.state == "succeeded" else [])}
        returned = {run.number for run in runs if run.end == "returned"}
        world.require(len(results) <= 1 and results <= returned, "tasks: a task has not one true result", evidence)
        if job.may_be_cancelled and info.state == "cancelled" and not job.results:
            return
        if info.state == "failed" and may_be_blamed(world, job.asked_at, info.error):
            return
        state = "failed" if job.failures > self._retries else "succeeded"
        attempts = min(job.failures, self._retries) + 1
        world.require((info.state, info.attempts) == (state, attempts), "tasks: wrong state or attempts", evidence)
        has_all = {run.attempt for run in runs} == set(range(1, attempts + 1))
        world.require(has_all, "tasks: the runs do not match the attempts", evidence)

    def _judge_runs(self, job: _Job, info: fdn.TaskInfo) -> None:
        world = self.world
        runs = self._runs.by_id[job.id]
        if runs:
            due_at = job.asked_at + job.after_s
            world.require(runs[0].began_at >= due_at - 0.001, "tasks: a delayed task began early", (job, runs))
            if job.name == _FREE and is_calm(world, job.asked_at, runs[0].began_at, among=nodes_of(world)):
                is_prompt = runs[0].began_at <= job.stored_at + job.after_s + slack_s(self.world)
                world.require(is_prompt, "tasks: a task began late without a fault", (job, runs))
        for former, run in itertools.pairwise(runs):
            if may_be_cut_off(world, former.began_at, run.began_at, among=[former.process, run.process]):
                continue  # background-tasks.md: the first run of a node that is cut off may go on
            if run.attempt > former.attempt:
                has_paused = run.began_at >= former.ended_at + _BACKOFF_S / 2
                world.require(has_paused, "tasks: a retry began without its pause", runs)
            else:
                world.reach("tasks: ran again after its process ended")
                world.require(self._was_ending(former, run.began_at), "tasks: a living node lost its task", runs)
        ended_at = max([job.stored_at, *(run.began_at for run in runs)]) + SLACK_S
        if info.state == "failed" and may_be_blamed(world, job.asked_at, info.error):
            ended_at = world.now
        # Any node may have had a grant that it never began.
        if not job.may_be_cancelled and not may_be_cut_off(world, job.asked_at, ended_at, among=nodes_of(world)):
            ends = [it for it in world.processes if it.kind != "client" and job.asked_at - 15 <= (it.ended_at or -1e9)]
            deaths = sum((it.ended_at or 0) <= ended_at for it in ends)
            # A node that returns with an older copy of its directory may seem to have paused.
            crashed = [it for it in runs if not it.end and not was_hit(world, it.process, ("older_copy",), it.began_at)]
            is_true = len(crashed) <= info.crashes <= deaths
            world.require(is_true, "tasks: the count of crashes is untrue", (job, info.crashes, runs))

    def _was_ending(self, run: Run, at: float) -> bool:
        """Return whether the run's process had ended at that time, or was stopping."""
        ended_at = run.process.ended_at or math.inf
        return ended_at <= at or (run.end == "interrupted" and ended_at <= at + 15)

    def _held(self, job: _Job) -> list[Run]:
        """Return the runs that surely held their share of the limits: all but those that a cut may have disowned."""
        runs = self._runs.by_id[job.id]
        return [it for it in runs if not may_be_cut_off(self.world, it.began_at, it.ended_at, among=[it.process])]

    def _judge_limits(self, stored: Mapping[str, fdn.TaskInfo]) -> None:
        groups: dict[tuple[str, str], list[_Job]] = collections.defaultdict(list)
        for id in stored:
            job = self._jobs[id]
            options = self._options[job.name]
            groups[options.get("shared", job.name), job.key if "per" in options else ""].append(job)
        for group, jobs in groups.items():
            options = self._options[jobs[0].name]
            held = {job: self._held(job) for job in jobs}
            runs = sorted(itertools.chain(*held.values()), key=lambda it: it.number)
            if "concurrency" in options:
                together = peak_overlap(runs)
                is_within = len(together) <= options["concurrency"]
                self.world.require(is_within, f"tasks: {group[0]} passed its concurrency", (options, together))
            if "ordered" in options:
                self._judge_order(held)
            if "rate" in options or "key_rate" in options:
                self._judge_rate(runs, [stored[job.id] for job in jobs])

    def _judge_order(self, held: Mapping[_Job, list[Run]]) -> None:
        for one, other in itertools.permutations([job for job in held if held[job]], 2):
            began_first = held[one][0].number < held[other][0].number
            was_ready_first = not one.after_s and one.stored_at < other.asked_at
            if began_first or was_ready_first:
                has_ended = held[one][-1].ended_at <= held[other][0].began_at
                self.world.require(has_ended, "tasks: a key's tasks ran out of order", (held[one], held[other]))

    def _judge_rate(self, runs: list[Run], infos: list[fdn.TaskInfo]) -> None:
        gap_s = _RATE_GAP_S - 0.1  # after an outage, a tenth of a second's share starts at once
        for former, run in itertools.pairwise(runs):
            # A fault may delay a start that was granted.
            if is_calm(self.world, former.began_at, former.began_at, among=[former.process, *state_nodes(self.world)]):
                transit_s = 0.1 + 3 * self.world.round_trip_s  # of a granted start, through a commit to its worker
                is_spaced = run.began_at - former.began_at >= gap_s - transit_s
                self.world.require(is_spaced, "tasks: runs began faster than their rate", (former, run))
        starts = sorted((it.started_at, it.id) for it in infos if it.started_at)
        for earlier, later in itertools.pairwise(starts):
            is_spaced = later[0] - earlier[0] >= gap_s - 0.001
            self.world.require(is_spaced, "tasks: stored starts are faster than their rate", (earlier, later))

    async def _judge_declarations(self, process: Process) -> None:
        """Check that the strictest running limit holds (how-to/upgrade.md)."""
        living = [limit for limit, it in enumerate(self._declarers, 1) if it.is_alive]
        if not living:
            return
        if not self._declarers[0].is_alive:
            self.world.reach("tasks: the strictest declaration has gone")
        answer = await insist(self.world, process, "tasks.counts", lambda: process.api.tasks.counts(_ROLLOUT))
        limits = [it.concurrency for it in answer.value or ()]
        self.world.require(
            limits == [min(living)], "tasks: the strictest running limit does not hold", (limits, living)
        )

    async def _judge_deadlock(self, process: Process) -> None:
        """Let a task wait for a task that needs its share of the limit. The list of problems must say so."""
        world, api = self.world, process.api
        await insist(world, process, "tasks.submit outer", lambda: api.tasks.submit(_KNOT, [1], id="outer"))
        await asyncio.sleep(16)  # reference/problems.md: after 10 s
        problems = (await insist(world, process, "problems.ls", api.problems.ls)).value
        ids = [it.id for it in problems or ()]
        world.require(f"task_deadlock:{_KNOT}" in ids, "tasks: a deadlock is not in the list of problems", ids)
        world.reach("tasks: a deadlock was reported")
        await insist(world, process, "tasks.cancel outer", lambda: api.tasks.cancel("outer", _KNOT))
        await insist(world, process, "tasks.result inner", lambda: api.tasks.run(_KNOT, "inner").result(timeout=10))
