"""Tasks are submitted, run, retried and cancelled while nodes die, drain or are cut off, and the leader changes.

The checks read two records that the engine does not write: the runs that the functions note, and the committed rows.
"""

import asyncio
import collections
import dataclasses
import itertools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.services.tasks import messages
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.definition import TaskDefinition, define_task
from fdn.services.tasks.records import SEPARATOR, QueueRow, TaskRecord
from fdn.services.tasks.requests import ENDED, NewTask, TaskEnd
from fdn.services.tasks.values import pack_arguments
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation
from tools.sim.task_cluster import TaskCluster, TaskNode

__all__ = ("TASKS",)

_LOOSE_S: Final = 3.0
_CALM_S: Final = 90.0
_TASKS: Final = 24
_RETRIES: Final = 2
_STARTS_PER_S: Final = 4
_DETECTION_S: Final = 0.3
_OPTIONS: Final[Mapping[str, dict[str, Any]]] = {
    "plain": {"slots": 2},
    "limited": {"concurrency": 2},
    "keyed": {"concurrency": 1, "per": "user"},
    "paced": {"rate": _STARTS_PER_S, "every": 1.5},
}
_KINDS: Final = ("kill", "kill", "drain", "cut", "failover", "failover", "failover", "loss", "loss")
_decode_record = msgspec.msgpack.Decoder(TaskRecord).decode


@dataclasses.dataclass(frozen=True, slots=True)
class _TaskFault:
    """A fault of the model, which `_Story` carries out."""

    at_s: float
    lasts_s: float
    kind: str
    node: str

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        raise TypeError("the story of tasks carries out its faults itself")


@dataclasses.dataclass(eq=False)
class _NotedRun:
    id: str
    name: str
    user: str
    node: TaskNode
    deaths: int

    @property
    def counts(self) -> bool:
        """A node that was taken for dead may still run code, which the limits cannot include."""
        return self.node.is_up and self.node.deaths == self.deaths


class _Story:
    def __init__(self, simulation: Simulation, count: int) -> None:
        self._world, self._loop = simulation.world, asyncio.get_running_loop()
        self._cluster = TaskCluster(self._world, self._tasks_of, self._on_commit)
        self._names = [f"n{number}" for number in range(1, count + 1)]
        self._client = TaskNode("client", 1)
        self._numbers = itertools.count()
        self._running: list[_NotedRun] = []
        self._returned: dict[int, str] = {}  # the task of each result
        self._results: dict[str, bytes] = {}  # committed
        self._records: dict[str, tuple[str, TaskRecord]] = {}
        self._starts: dict[int, float] = {}  # of `paced`, by token
        self._due_at: dict[str, float] = {}
        self._cancelled: set[str] = set()
        self._busy: set[str] = set()
        self._leaving: set[TaskNode] = set()
        self._unended: set[str] = set()
        self._long_s = 25.0 if self._world.seed % 20 == 19 else 0.1  # outlasts a pull, and costs many events
        self._deaths = self._runs = 0
        self._violations: list[str] = []
        self._loop.set_exception_handler(lambda _, fault: self._check(False, f"{fault.get('exception') or fault!r}"))

    async def play(self, faults: Sequence[_TaskFault]) -> Figures:
        self._cluster.elect()
        for name in self._names:
            self._cluster.boot(name)
        rng = self._world.rng("tasks")
        work = [self._use(f"t{number}", rng.random()) for number in range(_TASKS)] + [*map(self._strike, faults)]
        tasks = [asyncio.ensure_future(each) for each in work]
        try:
            await asyncio.wait(tasks, timeout=_LOOSE_S + _CALM_S, return_when=asyncio.FIRST_EXCEPTION)
            for task in tasks:
                if task.done():
                    task.result()
            self._check(not self._unended, f"lost: {sorted(self._unended)} did not end")
            self._check_rows()
        finally:
            self._world.now = self._loop.time()
            violations = self._violations[:1]
            for task in tasks:
                task.cancel()
            await asyncio.gather(self._cluster.close(), *tasks, return_exceptions=True)
        if violations:
            raise Violation(violations[0])
        return {"tasks": len(self._records), "runs": self._runs, "deaths": self._deaths}

    def _note(self, what: str, *facts: Any) -> None:
        if not self._violations:
            self._world.now = self._loop.time()
            self._world.note(what, *facts)

    def _check(self, holds: bool, violation: str) -> None:
        if not holds:
            self._violations.append(violation)

    # -- users and faults

    async def _use(self, task_id: str, chance: float) -> None:
        rng, ask = self._world.rng(task_id), self._cluster.ask
        name, errors, after_s = rng.choice([*_OPTIONS]), rng.choice((0, 0, 0, 1, 2, 3)), rng.choice((0, 0, 0, 0.7))
        arguments = (
            rng.choice("ab"),
            rng.choice((0.0, 0.05, 0.3, 0.3, 0.8, self._long_s if name == "plain" else 0.1)),
            errors,
        )
        await asyncio.sleep(rng.randrange(2) * _LOOSE_S / 2 + rng.random() / 10)  # bursts fill the limits
        self._due_at[task_id] = self._loop.time() + after_s
        task = NewTask(task_id, packed=pack_arguments(name, arguments, {}), after_s=after_s, priority=rng.randrange(2))
        self._unended.add(task_id)
        await ask(self._client, messages.AddTasks(name, [task]))
        self._note("stored", name, task_id)
        if chance < 0.2:
            await asyncio.sleep(rng.random() / 2)
            self._cancelled.add(task_id)
            await ask(self._client, messages.SteerTasks(name, "cancel", [task_id]))
        elif chance < 0.3:
            await asyncio.sleep(2 * rng.random())
            await ask(self._client, messages.AddTasks(name, [task]))
        ends: list[TaskEnd] = []
        while not ends:
            answer = await ask(self._client, messages.AwaitEnds(name, [task_id], 10.0))
            ends = msgspec.msgpack.decode(answer, type=list[TaskEnd])
        end, expected = ends[0], "failed" if errors > _RETRIES else "succeeded"
        self._note("ended", task_id, end.state)
        self._check(end.state != "unknown", f"lost: {task_id} was acknowledged, and is not stored")
        is_cancelled = end.state == "cancelled" and task_id in self._cancelled
        self._check(end.state == expected or is_cancelled, f"{task_id} is {end.state}; expected {expected}")
        self._check(end.packed == self._results.get(task_id, b""), f"two results: {task_id} told an uncommitted one")
        if end.state == expected and task_id in self._records:
            runs = self._records[task_id][1].runs
            self._check(runs == min(errors, _RETRIES) + 1, f"{task_id} counts {runs} runs for {errors} errors")
        self._unended.discard(task_id)

    async def _strike(self, fault: _TaskFault) -> None:
        await asyncio.sleep(fault.at_s)
        cluster, node = self._cluster, self._cluster.nodes[fault.node]
        subject = fault.kind if fault.kind in ("failover", "loss") else fault.node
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
        else:
            await self._remove(node, fault)
        self._busy.discard(subject)

    async def _remove(self, node: TaskNode, fault: _TaskFault) -> None:
        cluster = self._cluster
        if fault.kind == "drain":
            self._leaving.add(node)
            await asyncio.gather(*(runner.leave(_CALM_S / 3) for runner in node.runners))
        else:
            self._deaths += 1
        if fault.kind == "cut":
            node.is_cut = True
        else:
            cluster.kill(node)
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
        def define(name: str, options: dict[str, Any]) -> TaskDefinition:
            async def work(user: str = "", seconds: float = 0.4, errors: int = 0, *, task: TaskContext) -> int:
                return await self._run(_NotedRun(task.id, name, user, node, node.deaths), task, seconds, errors)

            return define_task(work, name=name, retries=_RETRIES, backoff=0.1, **options)

        return [define(name, options) for name, options in _OPTIONS.items()]

    async def _run(self, run: _NotedRun, task: TaskContext, seconds: float, errors: int) -> int:
        self._note("run", run.id, run.node.name)
        others = [other for other in self._running if other.counts and other.name == run.name and run.counts]
        is_scheduled = "@" in run.id
        self._check(all(it.id != run.id for it in others), f"limit: {run.id} runs twice at once")
        self._check(run.name != "limited" or len(others) < 2, f"limit: {run.id} is a third run of limited")
        self._check(run.name != "keyed" or all(it.user != run.user for it in others), f"limit: {run.id} shares its key")
        self._check(not is_scheduled or all("@" not in it.id for it in others), f"limit: {run.id} overlaps")
        self._check(self._loop.time() >= self._due_at.get(run.id, 0.0), f"{run.id} starts before it is due")
        self._runs += 1
        self._running.append(run)
        try:
            if seconds > 0.5:
                task.progress(0)
            await asyncio.sleep(seconds if task.attempt > errors else min(seconds, 0.2))
        except asyncio.CancelledError:
            has_cause = run.id in self._cancelled or run.node in self._leaving or not run.counts
            self._check(has_cause, f"{run.id} was taken from the live node {run.node.name}")
            if run.counts:
                await asyncio.sleep(0.2)  # cleans up, and still counts towards the limits
            raise
        finally:
            self._running.remove(run)
        if task.attempt <= errors:
            raise ValueError("planned")
        self._returned[number := next(self._numbers)] = run.id
        return number

    # -- what the disks see

    def _on_commit(self, changes: Mapping[str, bytes | None]) -> None:
        for key, value in changes.items():
            if key.startswith("r/") and value is not None:
                self._on_record(key.partition(SEPARATOR)[2], _decode_record(value))

    def _on_record(self, name: str, record: TaskRecord) -> None:
        former = self._records.get(record.id, (name, record))[1]
        self._records[record.id] = name, record
        is_kept = (former.state, former.result) == (record.state, record.result)
        self._check(former.state not in ENDED or is_kept, f"two results: {record.id} changed after {former.state}")
        self._check(record.crashes <= self._deaths, f"{record.id} counts {record.crashes} of {self._deaths} deaths")
        if record.state == "succeeded":
            self._results[record.id] = record.result
            is_own = self._returned.get(msgspec.msgpack.decode(record.result)) == record.id
            self._check(is_own, f"two results: no run of {record.id} returned its result")
        if name == "paced" and record.holder and record.stamp not in self._starts:
            self._starts[record.stamp] = record.started_at
            recent = sum(at > record.started_at - 1 for at in self._starts.values())
            self._check(recent <= _STARTS_PER_S, f"limit: {recent} starts of paced in one second")

    def _check_rows(self) -> None:
        """The counts and indexes agree with the records."""
        rows = self._cluster.committed
        indexed = sum(key.startswith("i/") for key in rows)
        self._check(indexed == len(self._records), f"{indexed} index rows for {len(self._records)} records")
        for name in _OPTIONS:
            states = collections.Counter(it.state for of, it in self._records.values() if of == name)
            counts = msgspec.msgpack.decode(rows[f"n/{name}"], type=QueueRow).counts
            self._check(+collections.Counter(counts) == states, f"{name} counts {counts}, and has {dict(states)}")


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
    summary="tasks with limits, retries and cancellations, over deaths, drains, failovers and lost messages",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={"lost": "lost:", "two_results": "two results:", "limits_exceeded": "limit:"},
)
