"""The workflows of the scenario `actors`: steps, branches, children, races, signals and undos under the same faults.

Each call of a step returns a number of its own, and later steps take it as an argument. A replay that gets another
result, or takes its branches in another order, therefore parks the workflow or changes its result.
"""

import asyncio
import itertools
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from fdn.services.tasks import messages
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.face.definition import TaskDefinition, define_task
from fdn.services.tasks.records import SEPARATOR, StepRow
from fdn.services.tasks.requests import NewTask, TaskEnd
from fdn.services.tasks.values import pack_arguments
from fdn.services.workflows.decorator import define_workflow
from fdn.services.workflows.flow import Flow
from tools.sim import faults
from tools.sim.actor_world import LEADER
from tools.sim.report import Figures, Violation
from tools.sim.task_cluster import TaskCluster, TaskNode
from tools.sim.world import World

__all__ = ("WorkflowStory",)

_NAME: Final = "order"
_WORKFLOWS: Final = 4
_LOSSY_S: Final = 5.0
_LIMIT_S: Final = 90.0
_DETECTION_S: Final = 0.2
_decode_step = msgspec.msgpack.Decoder(StepRow).decode


class WorkflowStory:
    """One run. The checks compare the calls that the steps note with the committed rows."""

    def __init__(self, world: World, names: Sequence[str]) -> None:
        self._world, self._names, self._rng = world, names, world.rng("steps")
        self._cluster = TaskCluster(world, self._tasks_of, self._on_commit)
        self._client = TaskNode("client", 1)
        self._numbers = itertools.count(1)
        self._calls: dict[int, tuple[str, str]] = {}  # the stable key and the label of each call, by its result
        self._finished: set[str] = set()  # the stable keys of the steps whose result is committed
        self._rows: dict[str, dict[str, StepRow]] = {}  # the ended steps by workflow and key
        self._away: set[str] = set()
        self._violations: list[str] = []

    async def play(self, schedule: Sequence[faults.Fault]) -> Figures:
        """Run the workflows to their ends.

        Raises:
            Violation: A finished step has run again, a workflow has not ended, or its history is wrong.
        """
        loop, cluster = asyncio.get_running_loop(), self._cluster
        loop.set_exception_handler(lambda _, fault: self._check(False, f"{fault.get('exception') or fault!r}"))
        cluster.elect()
        for name in self._names:
            cluster.boot(name)
        cluster.loss = self._rng.choice((0.0, 0.02, 0.1))
        loop.call_later(_LOSSY_S, setattr, cluster, "loss", 0.0)
        users = {f"w{number}": asyncio.ensure_future(self._use(f"w{number}")) for number in range(_WORKFLOWS)}
        tasks = [*users.values(), *(asyncio.ensure_future(self._suffer(fault)) for fault in schedule)]
        done, _ = await asyncio.wait(tasks, timeout=_LIMIT_S, return_when=asyncio.FIRST_EXCEPTION)
        for name, user in users.items():
            self._check(user in done, f"lost: the workflow {name} did not end")
        violations = self._violations[:1]
        for task in tasks:
            task.cancel()
        await asyncio.gather(cluster.close(), *tasks, return_exceptions=True)
        for task in done:
            task.result()
        if violations:
            raise Violation(violations[0])
        return {"workflows": _WORKFLOWS, "steps": len(self._finished), "step_calls": len(self._calls)}

    def _check(self, holds: bool, violation: str) -> None:
        if not holds:
            self._violations.append(violation)

    def _note(self, what: str, *facts: object) -> None:
        if not self._violations:
            self._world.now = asyncio.get_running_loop().time()
            self._world.note(what, *facts)

    async def _use(self, task_id: str) -> None:
        rng, ask = self._world.rng(task_id), self._cluster.ask
        fails = rng.random() < 0.3
        await asyncio.sleep(3 * rng.random())
        task = NewTask(task_id, packed=pack_arguments(_NAME, (fails,), {}))
        await ask(self._client, messages.AddTasks(_NAME, [task]))
        for number, signal in enumerate(("hurry", "go", "go")):
            await asyncio.sleep(rng.random())
            packed = msgspec.msgpack.encode(number)
            await ask(self._client, messages.DeliverSignal(_NAME, task_id, signal, str(number), packed))
        ends: list[TaskEnd] = []
        while not ends:
            answer = await ask(self._client, messages.AwaitEnds(_NAME, [task_id], 10.0))
            ends = msgspec.msgpack.decode(answer, type=list[TaskEnd])
        self._note("ended", task_id, ends[0].state)
        self._check(ends[0].state == ("failed" if fails else "succeeded"), f"the workflow {task_id} is {ends[0].state}")
        rows = sorted(self._rows[task_id].values(), key=lambda it: it.sequence)
        results = [msgspec.msgpack.decode(it.packed) for it in rows if _has_result(it)]
        labels = [self._calls[number][1] for number in results]
        expected = ["pay", "slow", *["ticket", "use"] * 3, "book", "[1, 2]", *["undo book", "undo pay"] * fails]
        is_whole = sorted(labels) == sorted(expected) and labels[-3:] == expected[-3:]
        self._check(is_whole, f"step repeated or lost: the history of {task_id} is {labels}")

    async def _suffer(self, fault: faults.Fault) -> None:
        assert isinstance(fault, faults.Crash | faults.Pause)
        await asyncio.sleep(fault.at_s)
        cluster, name = self._cluster, fault.name
        if name in self._away:
            return
        self._away.add(name)
        self._note("fault", fault)
        if name == LEADER:
            cluster.depose()
            await asyncio.sleep(fault.lasts_s / 4)
            cluster.elect()
        else:
            node = cluster.nodes[name]
            node.is_cut = True
            if isinstance(fault, faults.Crash):
                cluster.kill(node)
            await asyncio.sleep(min(_DETECTION_S, fault.lasts_s))
            if fault.lasts_s > _DETECTION_S:
                cluster.declare(name, is_alive=False)
                await asyncio.sleep(fault.lasts_s - _DETECTION_S)
            node.is_cut = False
            if node.is_up:
                cluster.declare(name, is_alive=True)
            else:
                cluster.boot(name)
        self._away.discard(name)

    def _tasks_of(self, node: TaskNode) -> list[TaskDefinition]:
        async def work(task: TaskContext, label: str, given: object = None) -> int:
            self._note("step", label, node.name)
            # A node that was taken for dead may run code with an outdated history. It cannot commit.
            is_stale = node.deaths > 0 or not node.is_up
            self._check(task.id not in self._finished or is_stale, f"step repeated: {label} runs on {node.name}")
            self._calls[number := next(self._numbers)] = task.id, label
            await asyncio.sleep(self._rng.uniform(0.0, 0.4 if label == "slow" else 0.05))
            if label == "fail" or (label == "book" and task.attempt == 1):
                raise ValueError("planned")
            return number

        async def undo(number: int, task: TaskContext) -> int:
            return await work(task, f"undo {self._calls[number][1]}")

        async def part() -> None:
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))

        async def order(fails: bool, flow: Flow) -> None:
            async def branch(place: int) -> None:
                await (flow.child("part") if place == 0 else flow.sleep(0.2) if place == 1 else flow.step(work, "slow"))
                await flow.step(work, "use", (place, await flow.step(work, "ticket")))

            paid = await flow.step(work, "pay", undo=undo)
            await asyncio.gather(*map(branch, range(3)))
            winner = await flow.race(flow.signal("hurry"), flow.sleep(0.2))
            await flow.step(work, "book", (paid, winner), retries=1, backoff=0.1, undo=undo)
            await flow.step(work, str([await flow.signal("go"), await flow.signal("go")]))
            if fails:
                await flow.step(work, "fail")

        return [define_workflow(order, name=_NAME), define_task(part, name="part")]

    def _on_commit(self, changes: Mapping[str, bytes | None]) -> None:
        for key, value in changes.items():
            self._check(value is None or not key.startswith("p/"), f"replay: {key.split(SEPARATOR)[-1]} is parked")
            if key.startswith("s/") and value is not None and (step := _decode_step(value)).state != "waiting":
                rows = self._rows.setdefault(key.split(SEPARATOR)[1], {})
                is_kept = rows.get(step.key, step).packed == step.packed
                self._check(is_kept, f"step repeated: {step.name} has committed a second result")
                rows[step.key] = step
                if _has_result(step):
                    self._finished.add(self._calls[msgspec.msgpack.decode(step.packed)][0])


def _has_result(step: StepRow) -> bool:
    return step.kind in ("step", "undo") and step.state == "succeeded"
