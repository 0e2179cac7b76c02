"""The workload of operators' commands on tasks: cancel, retry, pause, resume and forget.

Each command ("order" in the code) must act once, and its reply must be true. One operator at a time controls a task or
a task name, so the right reply is known. A command with an unknown outcome may act at any later time, so the operator
then leaves that task or name alone.
"""

import asyncio
import dataclasses
import functools
import itertools
import math
from collections.abc import Awaitable, Sequence
from typing import Final

import fdn
from tools.sim.cluster.workloads._excuses import (
    TASK_CRASHES_MAX,
    deaths_since,
    may_be_blamed,
    may_be_cut_off,
    nodes_of,
    with_blame_as_failure,
)
from tools.sim.cluster.workloads._runs import Planned, Rounds, Runs, insist, wait_until
from tools.sim.cluster.world import Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Orders",)

_FAILING: Final = "orders.failing"  # each run raises
_ENDLESS: Final = "orders.endless"  # each run lasts until its cancellation
_GATES: Final = ("orders.gate1", "orders.gate2", "orders.gate3")
_ACTIVE: Final = "active"  # waiting or running


@dataclasses.dataclass(eq=False, kw_only=True)
class _Batch:
    """Tasks that get the same orders.

    Attributes:
        states: The states that each task may be in; two after an order with an unknown outcome.
        starts: The number of retries that have acted, or may have.
    """

    name: str
    ids: list[str]
    asked_at: float
    states: dict[str, tuple[str, ...]]
    starts: dict[str, int]

    def certain(self) -> list[str]:
        return [id for id in self.ids if len(self.states[id]) == 1]


class Orders(Workload):
    """Sends commands to batches of tasks and to task names, and compares the replies with a model."""

    NAME = "orders"
    RARE = (
        "orders: an order with an unknown outcome acted",
        "orders: an order was answered after a second",
        "orders: a pause held a task",
        "orders: a name was forgotten",
    )
    PROBLEMS = ("task_failures",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rounds = Rounds(world, 10, self._round)
        self._runs = Runs(world)
        self._batches: list[_Batch] = []
        self._free_gates = list(_GATES)
        self._is_paused: dict[str, bool | None] = dict.fromkeys(_GATES, False)  # None: unknown
        self._blamed: set[str] = set()
        self._count = 0

    def declare(self, app: fdn.App, process: Process) -> None:
        async def work(task: fdn.TaskContext) -> None:
            with self._runs.record(process, task.id):
                if task.name == _FAILING:
                    raise Planned(task.id)
                if task.name == _ENDLESS:
                    await asyncio.Event().wait()

        for name in (_FAILING, _ENDLESS, *_GATES):
            app.task(name=name)(work)

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        await process.rng.choices([self._steer, self._pause, self._forget], [3, 2, 1])[0](process)

    def _new_id(self) -> str:
        self._count += 1
        return f"o{self._count}"

    async def _order(
        self, process: Process, what: str, request: Awaitable[int], right: int, active: Sequence[str] = ()
    ) -> Outcome:
        """Send a command, and check its reply. The `active` tasks may have failed with their nodes meanwhile."""
        answer = await self.world.ask(process, what, request)
        if answer.is_ok and answer.value != right and (blamed := [*filter(self._has_lost_its_nodes, active)]):
            self._blamed.update(blamed)
        elif answer.is_ok:
            promise = f"orders: {what.split()[0]} gave an untrue answer"
            self.world.require(answer.value == right, promise, f"{what}: {answer.value}, expected {right}")
            if answer.ended_at - answer.began_at > 1:
                self.world.reach("orders: an order was answered after a second")
        return answer.outcome

    def _has_lost_its_nodes(self, id: str) -> bool:
        """how-to/background-tasks.md: a suspect fails if its node dies. The suspect has begun its run by then."""
        world = self.world
        runs = self._runs.by_id[id]
        is_gone = runs and runs[-1].ended_at <= world.now
        return bool(is_gone) and deaths_since(world, runs[0].began_at, among=nodes_of(world)) >= TASK_CRASHES_MAX

    async def _steer(self, process: Process) -> None:
        """Cancel and retry a batch of tasks, one by one or as a group."""
        world, tasks, rng = self.world, process.api.tasks, process.rng
        name = rng.choice([_FAILING, _ENDLESS])
        ids = [self._new_id() for _ in range(3)]
        submit = functools.partial(tasks.submit_many, name, [()] * len(ids), ids=ids, after="1d")
        if not (await insist(world, process, f"tasks.submit_many {ids}", submit)).is_ok:
            return
        batch = _Batch(
            name=name,
            ids=ids,
            asked_at=world.now,
            states=dict.fromkeys(ids, ("scheduled",)),
            starts=dict.fromkeys(ids, 0),
        )
        self._batches.append(batch)
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0, 3) if world.is_busy else 0.1)
            verb = rng.choice(["cancel", "retry"] if name == _ENDLESS else ["cancel", "retry", "retry"])
            groups = [batch.certain()] if rng.random() < 0.3 else [[id] for id in batch.certain()]
            await asyncio.gather(*(self._change(process, batch, verb, group) for group in groups if group))

    async def _change(self, process: Process, batch: _Batch, verb: str, ids: list[str]) -> None:
        tasks = process.api.tasks
        before = {id: batch.states[id][0] for id in ids}
        if verb == "cancel":
            changed = [id for id in ids if before[id] in ("scheduled", _ACTIVE)]
            after = "cancelled"
        else:
            changed = [id for id in ids if before[id] != _ACTIVE]
            after = _ACTIVE if batch.name == _ENDLESS else "failed"
        if len(ids) > 1 and (verb == "cancel" or all(before[id] == "failed" for id in ids)):
            request = getattr(tasks.group(batch.name, ids), verb)()
        elif len(ids) > 1:
            return  # the retry of a group is defined for failed tasks
        else:
            request = getattr(tasks, verb)(ids[0], batch.name)
        for id in changed:
            batch.states[id] = (before[id], after)
            batch.starts[id] += verb == "retry"
        active = [id for id in ids if before[id] == _ACTIVE]
        outcome = await self._order(process, f"tasks.{verb} {ids}", request, len(changed), active)
        if not self._blamed.isdisjoint(ids):
            batch.states |= dict.fromkeys(ids, (_ACTIVE, "scheduled", "cancelled", "failed"))
            return
        for id in changed:
            if outcome is Outcome.FAIL and len(ids) == 1:
                batch.states[id] = (before[id],)
                batch.starts[id] -= verb == "retry"
            elif outcome is Outcome.OK:
                batch.states[id] = (after, after)  # the next order must wait for the run's end
                if after != _ACTIVE:
                    await self._await_end(process, batch, id, after)
                batch.states[id] = (after,)

    async def _await_end(self, process: Process, batch: _Batch, id: str, state: str) -> None:
        run = process.api.tasks.run(batch.name, id)
        ends = (fdn.RemoteError, fdn.Cancelled)
        answer = await insist(
            self.world,
            process,
            f"tasks.result {id}",
            lambda: with_blame_as_failure(self.world, batch.asked_at, run.result(timeout=10)),
            ends,
        )
        is_right = isinstance(answer.error, fdn.Cancelled if state == "cancelled" else fdn.RemoteError)
        self.world.require(is_right, "orders: an acknowledged order has not acted", (id, state, answer.error))

    async def _pause(self, process: Process) -> None:
        """Pause a name, see that its task waits, and resume it."""
        if not self._free_gates:
            return
        world, tasks = self.world, process.api.tasks
        name = self._free_gates.pop(0)
        first, held = self._new_id(), self._new_id()
        await insist(world, process, f"tasks.submit {first}", lambda: tasks.submit(name, id=first))
        if not await self._switch(process, name, True):
            return
        await insist(world, process, f"tasks.submit {held}", lambda: tasks.submit(name, id=held))
        await asyncio.sleep(process.rng.uniform(0.5, 5))
        if process.rng.random() < 0.3 and not await self._switch(process, name, True):
            return
        world.require(not self._runs.by_id[held], "orders: a task of a paused name ran", self._runs.by_id[held])
        world.reach("orders: a pause held a task")
        if await self._switch(process, name, False):
            await insist(world, process, f"tasks.result {held}", lambda: tasks.run(name, held).result(timeout=10))
            self._free_gates.append(name)

    async def _switch(self, process: Process, name: str, is_paused: bool) -> bool:
        """Pause or resume a name, and return whether the outcome is known."""
        verb = "pause" if is_paused else "resume"
        changes = self._is_paused[name] != is_paused
        self._is_paused[name] = None
        for _ in range(20):
            outcome = await self._order(
                process, f"tasks.{verb} {name}", getattr(process.api.tasks, verb)(name), changes
            )
            if outcome is not Outcome.FAIL:
                break
            await asyncio.sleep(1)
        if outcome is Outcome.OK:
            self._is_paused[name] = is_paused
        return outcome is Outcome.OK

    async def _forget(self, process: Process) -> None:
        """Remove a name that no app declares. That must fail while its task is unfinished."""
        world, tasks = self.world, process.api.tasks
        id = self._new_id()
        name = f"orders.gone.{id}"
        if not (await world.ask(process, f"tasks.submit {id}", tasks.submit(name, id=id, after="1d"))).is_ok:
            return
        early = await world.ask(process, f"tasks.forget {name}", tasks.forget(name), (fdn.Conflict,))
        world.require(not early.is_ok, "orders: a name with an unfinished task was forgotten", name)
        if early.outcome is not Outcome.FAIL:
            return
        if await self._order(process, f"tasks.cancel {id}", tasks.cancel(id, name), True) is not Outcome.OK:
            return
        if (await world.ask(process, f"tasks.forget {name}", tasks.forget(name))).is_ok:
            found = await world.ask(process, f"tasks.get {id}", tasks.get(id, name), (fdn.NotFound,))
            world.require(not found.is_ok, "orders: a forgotten task is still stored", id)
            world.reach("orders: a name was forgotten")

    async def unfinished(self, process: Process) -> str:
        await self._rounds.ended()
        answer = await self.world.ask(process, "tasks.counts", process.api.tasks.counts(_FAILING))
        is_done = answer.value is not None and not any(it.waiting + it.running for it in answer.value)
        return "" if is_done else f"runs of {_FAILING}"

    async def judge(self, process: Process) -> None:
        world, tasks = self.world, process.api.tasks
        await self._steer(process)
        last = self._batches[-1]
        world.require(last.certain() == last.ids, "orders: the healed cluster failed an order", last)
        for batch in self._batches:
            for id in batch.ids:
                await self._judge_task(process, batch, id)
        for name, is_paused in self._is_paused.items():
            resume = functools.partial(tasks.resume, name)
            was_paused = (await insist(world, process, f"tasks.resume {name}", resume, (fdn.NotFound,))).value
            world.require(
                is_paused in (None, bool(was_paused)), "orders: a pause or its end is lost", (name, is_paused)
            )
        await insist(world, process, "tasks.cancel_all", lambda: tasks.cancel_all(_ENDLESS))
        await wait_until(world, lambda: not self._runs.running(), 20)
        world.require(not self._runs.running(), "orders: the run of a cancelled task goes on", self._runs.running())

    async def _judge_task(self, process: Process, batch: _Batch, id: str) -> None:
        world = self.world
        info = (await insist(world, process, f"tasks.get {id}", lambda: process.api.tasks.get(id, batch.name))).value
        if info is None or may_be_blamed(world, batch.asked_at, info.error):
            return
        state = _ACTIVE if info.state in ("waiting", "running") else info.state
        states = batch.states[id]
        runs = self._runs.by_id[id]
        world.require(state in states, "orders: a task's state does not follow from its orders", (id, state, states))
        if state != states[0] and state in states:
            world.reach("orders: an order with an unknown outcome acted")
        # background-tasks.md: a run is repeated if its node ends, or is cut off, before its outcome is stored.
        lasting = [
            run
            for run, following in itertools.pairwise(runs)
            if (run.process.ended_at or math.inf) > following.began_at + (15 if run.end == "interrupted" else 0)
            and not may_be_cut_off(world, run.began_at, following.began_at, among=[run.process])
        ]
        starts = len(lasting) + bool(runs)
        world.require(
            starts <= batch.starts[id], "orders: a task ran more often than ordered", (batch.starts[id], runs)
        )
        if batch.name == _FAILING:
            has_run = len(runs) >= batch.starts[id] - (len(states) > 1)
            world.require(has_run, "orders: an acknowledged retry ran nothing", (id, batch.starts[id], runs))
