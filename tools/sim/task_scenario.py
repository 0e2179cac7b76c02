"""Tasks are submitted, run, retried and cancelled while nodes die, drain or are cut off, and the leader changes.

Each seed has one theme: limits, options, tasks that wait for tasks, a rollout that halts, or repeated deaths.
An operator reads the list of problems, and nothing else. Work is stuck if it stands still and no problem names it.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, NotFound
from fdn.runner.lending import with_lent_slot
from fdn.services.tasks import messages
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.face.definition import TaskDefinition, define_task
from fdn.services.tasks.face.submission import new_task
from fdn.services.tasks.requests import NewSchedule, NewTask, TaskEnd
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.values import pack_arguments
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation
from tools.sim.task_cluster import TaskCluster, TaskNode
from tools.sim.task_oracle import OPTIONS, NotedRun, TaskOracle

__all__ = ("TASKS",)

_LOOSE_S: Final = 3.0
_CALM_S: Final = 400.0
_STILL_S: Final = 35.0  # longer than a pull whose answer is lost
_LOOK_S: Final = 2.0
_TASKS: Final = 24
_RETRIES: Final = 2
_DETECTION_S: Final = 0.3
_SPOT_DEATHS: Final = 6
_CANARY: Final = "canary"
# No backlog is a problem, because that problem would excuse every task that stands still.
_SETTINGS: Final = TaskSettings(slots=3, probation_s=0.5, backlog_s=10 * _CALM_S)
_THEMES: Final = (
    ("plain", "limited", "keyed", "paced"),
    ("ordered", "lanes", "left", "right"),
    ("unique", "debounced", "expiring"),
    ("tree", "knot", "plain"),
    ("rolled", "ordered"),
    ("long", "keyed"),
)
_KINDS: Final = ("kill", "kill", "drain", "cut", "failover", "failover", "failover", "loss", "loss", "pause")


@dataclasses.dataclass(frozen=True, slots=True)
class _TaskFault:
    """A fault of the model, which `_Story` carries out."""

    at_s: float
    lasts_s: float
    kind: str
    node: str

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        raise TypeError("the story of tasks carries out its faults itself")


class _Story:
    def __init__(self, simulation: Simulation, count: int) -> None:
        self._world, self._loop = simulation.world, asyncio.get_running_loop()
        self._oracle = TaskOracle()
        self._check = self._oracle.check
        self._cluster = TaskCluster(
            self._world, self._tasks_of, lambda changes: self._oracle.on_commit(changes, self._loop.time()), _SETTINGS
        )
        self._theme = _THEMES[self._world.seed % len(_THEMES)]
        self._names = [f"n{number}" for number in range(1, count + 1)]
        self._client = TaskNode("client", 1)
        self._numbers = itertools.count()
        self._due_at: dict[str, float] = {}
        self._cancelled: set[str] = set()
        self._busy: set[str] = set()
        self._leaving: set[TaskNode] = set()
        self._waiting: set[NotedRun] = set()  # for other tasks
        self._deaths: list[asyncio.Task[None]] = []
        self._long_s = 25.0 if self._world.seed % 30 == 18 else 0.1  # outlasts a pull, and costs many events
        self._runs = self._remedies = 0
        self._loop.set_exception_handler(lambda _, fault: self._check(False, f"{fault.get('exception') or fault!r}"))

    async def play(self, faults: Sequence[_TaskFault]) -> Figures:
        self._cluster.elect()
        for name in self._names:
            self._cluster.boot(name)
        tasks = [asyncio.ensure_future(self._work(faults)), asyncio.ensure_future(self._operate())]
        try:
            done, _ = await asyncio.wait(tasks, timeout=_LOOSE_S + _CALM_S, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            unended = {name: [it.id for it in self._oracle.unfinished(name)] for name in self._theme}
            self._check(done, f"lost: the work did not end; unfinished are {unended}")
            self._oracle.check_rows(self._cluster.committed)
        finally:
            self._world.now = self._loop.time()
            violations = self._oracle.violations[:1]
            for task in (tasks := [*tasks, *self._deaths]):
                task.cancel()
            await asyncio.gather(self._cluster.close(), *tasks, return_exceptions=True)
        if violations:
            raise Violation(violations[0])
        oracle = self._oracle
        return {"tasks": len(oracle.records), "runs": self._runs, "deaths": oracle.deaths, "remedies": self._remedies}

    def _note(self, what: str, *facts: Any) -> None:
        if not self._oracle.violations:
            self._world.now = self._loop.time()
            self._world.note(what, *facts)

    async def _ask(self, message: messages.ToTaskLeader) -> Any:
        return msgspec.msgpack.decode(await self._cluster.ask(self._client, message))

    # -- users

    async def _work(self, faults: Sequence[_TaskFault]) -> None:
        rng = self._world.rng("tasks")
        uses = [self._use(f"t{number}", rng.random()) for number in range(_TASKS)]
        await asyncio.gather(*uses, *map(self._strike, faults), self._use_schedule(), self._roll_out())
        if "rolled" in self._theme:
            await self._halt_rollout()
            await asyncio.sleep(_STILL_S / 3)
            policy = self._oracle.rows["rolled"].policy
            self._check(policy.concurrency and policy.every_s, "stuck: the options of a halted rollout stay")
        if "long" in self._theme:
            await self._die_repeatedly()

    async def _use(self, task_id: str, chance: float) -> None:
        rng = self._world.rng(task_id)
        name, errors, after_s = rng.choice(self._theme), rng.choice((0, 0, 0, 1, 2, 3)), rng.choice((0, 0, 0, 0.7))
        seconds = rng.choice((0.0, 0.05, 0.3, 0.3, 0.8, self._long_s if name == "plain" else 0.1))
        keywords: dict[str, Any] = {"depth": rng.choice((0, 1, 1, 2))} if name in ("tree", "knot") else {}
        if "rolled" in self._theme and rng.random() < 0.4:
            keywords["note"] = "new"
        errors *= "unique" not in OPTIONS[name]  # a merged task has the arguments of another submission
        await asyncio.sleep(rng.randrange(2) * _LOOSE_S / 2 + rng.random() / 10)  # bursts fill the limits
        self._due_at[task_id] = (began := self._loop.time()) + after_s * ("debounce" not in OPTIONS[name])
        definition, arguments = self._define(name, self._client, is_new="note" in keywords), (rng.choice("ab"), seconds)
        options: dict[str, Any] = {"id": task_id, "after": after_s, "priority": rng.randrange(2)}
        task = new_task(name, definition, (*arguments, errors), keywords, self._loop.time, **options)
        task_id = (await self._ask(messages.AddTasks(name, [task])) or {}).get(task_id, task_id)
        self._note("stored", name, task.id, task_id)
        if chance < 0.2:
            await asyncio.sleep(rng.random() / 2)
            await self._cancel(name, [task_id])
        elif chance < 0.3:
            await asyncio.sleep(2 * rng.random())
            await self._ask(messages.AddTasks(name, [task]))
        self._judge(await self._end_of(self._client, name, task_id), errors)
        if name == "debounced" and (record := self._oracle.records[task_id][1]).state == "succeeded":
            self._check(record.started_at >= began, f"lost: no run has begun after the submission {task.id}")

    def _judge(self, end: TaskEnd, errors: int) -> None:
        self._note("ended", end.id, end.state)
        if end.state == "unknown" or end.id not in self._oracle.records:
            self._check(False, f"lost: {end.id} was acknowledged, and is not stored")
            return
        record, expected = self._oracle.records[end.id][1], "failed" if errors > _RETRIES else "succeeded"
        self._check(end.packed == record.result, f"two results: {end.id} told an uncommitted one")
        if end.state == "cancelled":
            has_expired = 0 < record.expires_at <= record.finished_at + 1e-5
            self._check(end.id in self._cancelled or has_expired, f"{end.id} is cancelled without a cause")
        elif record.strikes < _SETTINGS.crashes_max:  # otherwise the faults have looked like a task that kills
            self._check(end.state == expected, f"{end.id} is {end.state}; expected {expected}")
            self._check(record.runs == min(errors, _RETRIES) + 1, f"{end.id} has {record.runs} runs, {errors} errors")

    async def _end_of(self, node: TaskNode, name: str, task_id: str) -> TaskEnd:
        ends: list[TaskEnd] = []
        while not ends:
            answer = await self._insist(node, messages.AwaitEnds(name, [task_id], 10.0))
            ends = msgspec.msgpack.decode(answer, type=list[TaskEnd])
        return ends[0]

    async def _insist(self, node: TaskNode, message: messages.ToTaskLeader) -> bytes:
        while True:
            with contextlib.suppress(DeadlineExceeded):  # the node was taken for dead
                return await self._cluster.ask(node, message)

    async def _cancel(self, name: str, ids: list[str]) -> None:
        self._cancelled.update(ids)
        await self._ask(messages.SteerTasks(name, "cancel", ids))

    async def _use_schedule(self) -> None:
        """Store a schedule, wait for its second task, and delete it."""
        name = self._world.rng("schedule").choice(self._theme)
        schedule = NewSchedule("s", pack_arguments(name, ("c",), {}), every_s=0.7)
        await self._ask(messages.ChangeSchedule(name, schedule.id, schedule))
        while sum(it.startswith("s@") for it in self._oracle.records) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        await self._ask(messages.ChangeSchedule(name, schedule.id, None))

    # -- the operator

    async def _operate(self) -> None:
        """Remove the cause of each problem that has lasted for two looks. Return if work is stuck."""
        oracle, former, lively_at = self._oracle, set[tuple[str, str]](), dict.fromkeys(self._theme, 0.0)
        while not oracle.violations:
            await asyncio.sleep(_LOOK_S)
            problems, now = {(it.kind, it.subject) for it in self._cluster.problems()}, self._loop.time()
            for name in self._theme:
                is_working = any(it.name == name and it.counts and it not in self._waiting for it in oracle.running)
                still = [it.id for it in oracle.unfinished(name) if "@" not in it.id]
                if not still or (is_working and "every" not in OPTIONS[name]):
                    lively_at[name] = now
                still_s = now - max(lively_at[name], oracle.changed_at.get(name, 0.0))
                self._check(still_s < _STILL_S, f"stuck: {still} of {name} stand still; the problems are {problems}")
            for kind, name in sorted(problems & former):
                await self._remedy(kind, name)
            former = problems

    async def _remedy(self, kind: str, name: str) -> None:
        if kind == "task_paused":
            await self._ask(messages.SetPause(name, False))
        elif kind == "task_deadlock":
            self._check(name == "knot", f"{name} lends its slots, and is said to be deadlocked")
            await self._cancel(name, [it.id for it in self._oracle.unfinished(name) if it.holder][:1])
        elif kind == "task_misfit" and _CANARY not in self._busy:
            self._begin_rollout()
        else:
            return
        self._note("remedy", kind, name)
        self._remedies += 1

    # -- faults

    async def _roll_out(self) -> None:
        if "rolled" in self._theme:
            rng = self._world.rng("rollout")
            await asyncio.sleep(rng.uniform(0.01, _LOOSE_S / 2))
            self._begin_rollout()
            await asyncio.sleep(rng.uniform(0.1, _LOOSE_S / 2))
            await self._halt_rollout()

    def _begin_rollout(self) -> None:
        self._busy.add(_CANARY)
        self._cluster.boot(_CANARY)

    async def _halt_rollout(self) -> None:
        if _CANARY in self._busy:
            await self._stop(self._cluster.nodes[_CANARY], "drain" if self._world.seed // len(_THEMES) % 2 else "kill")
            self._cluster.declare(_CANARY, is_alive=False)
            self._busy.discard(_CANARY)

    async def _die_repeatedly(self) -> None:
        """End each node that gets a healthy task, as spot machines end. Then submit a task that kills its nodes."""
        healthy = NewTask("spot", packed=pack_arguments("long", ("", 4 * _SETTINGS.probation_s), {}))
        await self._ask(messages.AddTasks("long", [healthy]))
        for _ in range(_SPOT_DEATHS):
            while not (runs := [it for it in self._oracle.running if it.id == "spot" and it.counts]):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await asyncio.sleep(2 * _SETTINGS.probation_s)
            self._kill(runs[0].node)
            await asyncio.sleep(0.1)
        self._check((await self._end_of(self._client, "long", "spot")).state == "succeeded", "a healthy task fails")
        await asyncio.gather(*self._deaths)
        tasks = [NewTask(it, packed=healthy.packed) for it in ("a1", "a2", "a3", "poison", "z1", "z2", "z3")]
        await self._ask(messages.AddTasks("long", tasks))
        for task in tasks:
            state = (await self._end_of(self._client, "long", task.id)).state
            self._check(state == ("failed" if task.id == "poison" else "succeeded"), f"{task.id} is {state}")

    def _kill(self, node: TaskNode) -> None:
        self._note("kill", node.name)
        self._deaths.append(asyncio.ensure_future(self._remove(node, _TaskFault(0.0, 0.5, "kill", node.name))))

    async def _strike(self, fault: _TaskFault) -> None:
        await asyncio.sleep(fault.at_s)
        cluster, node = self._cluster, self._cluster.nodes[fault.node]
        subject = fault.kind if fault.kind in ("failover", "loss", "pause") else fault.node
        if subject in self._busy:
            return
        self._busy.add(subject)
        self._note(fault.kind, subject)
        if fault.kind == "failover":
            cluster.depose()
            await asyncio.sleep(fault.lasts_s / 4)
            cluster.elect()
        elif fault.kind == "loss":
            cluster.loss = 0.25
            await asyncio.sleep(2 * fault.lasts_s)
            cluster.loss = 0.0
        elif fault.kind == "pause":  # only the problem reminds the operator to resume
            with contextlib.suppress(NotFound):
                await self._ask(messages.SetPause(self._theme[int(1000 * fault.lasts_s) % len(self._theme)], True))
        else:
            await self._remove(node, fault)
        self._busy.discard(subject)

    async def _stop(self, node: TaskNode, kind: str) -> None:
        if kind == "drain":
            self._leaving.add(node)
            await asyncio.gather(*(runner.leave(_STILL_S) for runner in node.runners))
        else:
            self._oracle.deaths += 1
        if kind == "cut":
            node.is_cut = True
        else:
            self._cluster.kill(node)

    async def _remove(self, node: TaskNode, fault: _TaskFault) -> None:
        cluster = self._cluster
        await self._stop(node, fault.kind)
        await asyncio.sleep(min(_DETECTION_S, fault.lasts_s))
        if fault.lasts_s > _DETECTION_S:
            cluster.declare(node.name, is_alive=False)
            await asyncio.sleep(fault.lasts_s - _DETECTION_S)
        if fault.kind == "cut":
            node.is_cut = False
            cluster.declare(node.name, is_alive=True)
        else:
            cluster.boot(node.name)

    # -- what the functions see

    def _tasks_of(self, node: TaskNode) -> list[TaskDefinition]:
        return [self._define(name, node, is_new=node.name == _CANARY) for name in self._theme]

    def _define(self, name: str, node: TaskNode, *, is_new: bool) -> TaskDefinition:
        async def old(
            user: str = "", seconds: float = 0.4, errors: int = 0, depth: int = 0, *, task: TaskContext
        ) -> int:
            return await self._run(NotedRun(task.id, name, user, node, node.deaths), task, seconds, errors, depth)

        async def new(
            user: str = "", seconds: float = 0.4, errors: int = 0, note: str = "", *, task: TaskContext
        ) -> int:
            return await old(user, seconds, errors, task=task)

        new.__qualname__ = old.__qualname__
        options = {} if is_new and name == "rolled" else OPTIONS[name]
        return define_task(new if is_new else old, name=name, retries=_RETRIES, backoff=0.1, **options)

    async def _run(self, run: NotedRun, task: TaskContext, seconds: float, errors: int, depth: int) -> int:
        self._note("run", run.id, run.node.name)
        self._check(self._loop.time() >= self._due_at.get(run.id, 0.0), f"{run.id} starts before it is due")
        self._runs += 1
        self._oracle.on_run(run)
        try:
            if seconds > 0.5:
                task.progress(0)
            if run.id == "poison":
                await asyncio.sleep(0.05)
                self._kill(run.node)
            if depth:
                await self._await_children(run, depth)
            await asyncio.sleep(seconds if task.attempt > errors else min(seconds, 0.2))
        except asyncio.CancelledError:
            has_cause = run.id in self._cancelled or run.node in self._leaving or not run.counts
            self._check(has_cause, f"{run.id} was taken from the live node {run.node.name}")
            if run.counts:
                await asyncio.sleep(0.2)  # cleans up, and still counts towards the limits
            raise
        finally:
            self._oracle.running.remove(run)
            self._waiting.discard(run)
        if task.attempt <= errors:
            raise ValueError("planned")
        self._oracle.returned[number := next(self._numbers)] = run.id
        return number

    async def _await_children(self, run: NotedRun, depth: int) -> None:
        packed = pack_arguments(run.name, (run.user, 0.1, 0, depth - 1), {})
        children = [NewTask(f"{run.id}/{number}", packed=packed) for number in range(2)]
        self._waiting.add(run)
        await self._insist(run.node, messages.AddTasks(run.name, children))
        for child in children:
            await with_lent_slot(self._end_of(run.node, run.name, child.id), (run.name, child.id))


def _plan(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    faults = (
        _TaskFault(rng.uniform(0.02, _LOOSE_S), rng.uniform(0.1, 1.5), rng.choice(_KINDS), f"n{rng.randint(1, count)}")
        for _ in range(rng.randint(4, 10))
    )
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _play(simulation: Simulation, count: int, faults: Sequence[Fault]) -> Figures:
    async def story() -> Figures:
        return await _Story(simulation, count).play([fault for fault in faults if isinstance(fault, _TaskFault)])

    log = logging.getLogger("fdn.services.tasks.runner")
    was_disabled, log.disabled = log.disabled, True  # the planned failures
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(story())
    finally:
        log.disabled = was_disabled


TASKS: Final = Scenario(
    name="tasks",
    summary="tasks with all their options, over deaths, drains, failovers, lost messages and halted rollouts",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={"lost": "lost:", "two_results": "two results:", "limits_exceeded": "limit:", "stuck": "stuck:"},
)
