"""`sim cancels`: a cancelled workflow runs its clean-up steps, and undoes its effects.

A seed draws steps with `undo=`, and what cancels them: an operator, a parent, a race, a time limit of `asyncio` or of
the workflow, or a sibling's error in a task group or a `gather`. It runs one workflow for each *point*: the start, the
middle and the end of each attempt, and a long wait after the last step. Some seeds also kill or stop the node, or
cancel the workflow during an undo. An outside service, which knows effects by their stable keys, is the oracle:

- An effect is undone. A result that a succeeded workflow has received is never undone.
- The effect of an interrupted step is unknown, so a problem names that step. Without a fault, only a step that hangs is
  interrupted, and no undo runs twice.
- The steps of a `finally` block run, before the undos of the finished steps. So does a step that no code awaits.
- Without a fault, a lock of the cluster is held until the code leaves its block, and is free afterwards.
- Without a crash, no short step and no undo is interrupted and repeated.
- No attempt begins after a cancellation, and the winner of a race goes on at once.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
import math
import random
from collections.abc import Sequence
from typing import Any, Final

import fdn
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("CANCELS",)

_CAUSES: Final = ("operator", "parent", "race", "limit", "timeout", "sibling", "gather")
_HANG_S: Final = 40.0
_WAIT_S: Final = 20.0  # a waiting workflow is unloaded long before
_CLEANUPS: Final = ("stop", "release")
_WAIT: Final = (-1, 0, "wait")
_PATIENCE_S: Final = 100.0
_LATENCY_S: Final = 0.2  # more than a few commits take


@dataclasses.dataclass(frozen=True, slots=True)
class _Step:
    seconds: float
    failures: int
    timeout_s: float | None


@dataclasses.dataclass
class _Story:
    """One workflow. `effects` has the number of the step, and `undos` counts the undos, by stable key."""

    point: tuple[int, int, str]  # a step, an attempt and a moment
    iterations: int  # of the event loop, between the point and the cancellation
    reached: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    begun: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    undoing: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    starts: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)  # of succeeding attempts
    effects: dict[str, int] = dataclasses.field(default_factory=dict)
    undos: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    timed_out: set[int] = dataclasses.field(default_factory=set)  # the steps whose timeout the code has received
    received: set[str] = dataclasses.field(default_factory=set)  # the keys of the results that the code has got
    chores: dict[str, float] = dataclasses.field(default_factory=dict)  # the end of each step without an undo
    undone_at: dict[str, float] = dataclasses.field(default_factory=dict)
    rival_at: float = math.inf  # when another program has got the workflow's lock
    cancelled_at: float = 0.0
    last_start_at: float = 0.0
    continued_at: float = 0.0


class _Cancellations:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._now = asyncio.get_running_loop().time
        self._cause = rng.choice(_CAUSES)
        self._fault = rng.choice(("", "", "", "kill", "stop"))
        self._is_parallel = rng.random() < 0.3
        self._ending = rng.choice(("return", "sleep", "raise"))
        self._undo_failures = rng.choice((0, 0, 1))
        self._steps = [_Step(rng.choice((0, 0.5, 1)), rng.choice((0, 0, 1)), None) for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.3:
            self._steps[-1] = _Step(_HANG_S, 0, rng.choice((None, 2.0, 2.0)))
        self._stories = [
            _Story((number, attempt + 1, moment), rng.choice((0, 0, 1, 2, 3, 5, 8, 13)))
            for number, step in enumerate(self._steps)
            for attempt in range(step.failures + 1)
            for moment in (("start", "middle") if step.seconds == _HANG_S else ("start", "middle", "end"))
        ]
        self._stories.append(_Story(_WAIT, 0))
        self._cancels_undo = self._ending == "raise" and rng.random() < 0.5
        self._has_finally = not self._cancels_undo and rng.random() < 0.7  # a second cancellation may end a clean-up
        self._has_lock = rng.random() < 0.3
        self._hides_arguments = rng.random() < 0.3

    def __str__(self) -> str:
        drawn = {"parallel": self._is_parallel, "finally": self._has_finally, "lock": self._has_lock}
        habits = [name for name, is_drawn in drawn.items() if is_drawn]
        return f"{self._cause}, {self._fault or 'no fault'}, {self._ending}, {habits}, {self._steps}"

    async def _act(self, index: int, number: int, task: fdn.TaskContext) -> tuple[int, str]:
        story, step = self._stories[index], self._steps[number]
        story.last_start_at = self._now()
        story.begun.set()
        if task.attempt > step.failures:
            story.effects[task.id] = number
            story.starts[task.id] += step.seconds != _HANG_S
        first_s = min(step.seconds / 2, 0.5)
        for moment, seconds in (("start", first_s), ("middle", step.seconds - first_s), ("end", 0)):
            if story.point == (number, task.attempt, moment):
                story.reached.set()
            await asyncio.sleep(seconds)
        if task.attempt <= step.failures:
            raise ConnectionRefusedError
        return index, task.id

    async def _undo(self, effect: tuple[int, str], task: fdn.TaskContext) -> None:
        if task.attempt > self._undo_failures:
            self._stories[effect[0]].starts[task.id] += 1
            self._stories[effect[0]].undoing.set()
        await asyncio.sleep(0.3)
        if task.attempt <= self._undo_failures:
            raise ConnectionRefusedError
        self._stories[effect[0]].undos[effect[1]] += 1
        self._stories[effect[0]].undone_at[effect[1]] = self._now()

    async def _chore(self, index: int, what: str, task: fdn.TaskContext) -> None:
        self._stories[index].starts[task.id] += 1
        await asyncio.sleep(0.3)
        self._stories[index].chores[what] = self._now()

    async def _await_point(self, index: int) -> None:
        story = self._stories[index]
        with contextlib.suppress(TimeoutError):  # a step's timeout may end the branch before its point
            await asyncio.wait_for(story.reached.wait(), _WAIT_S if story.point == _WAIT else _PATIENCE_S)
        for _ in range(story.iterations):
            await asyncio.sleep(0)
        story.cancelled_at = self._now()
        if self._cause in ("sibling", "gather"):
            raise LookupError

    async def _continue(self, index: int) -> None:
        self._stories[index].continued_at = self._now()

    def _limit_s(self, index: int) -> float:
        return _WAIT_S if self._stories[index].point == _WAIT else 0.25 * (index + 1)

    async def _order(self, index: int, flow: fdn.Flow, node: fdn.Node) -> list[str]:
        received = []

        async def step(number: int) -> None:
            options = {"retries": 1, "backoff": 0.5, "timeout": self._steps[number].timeout_s, "undo": self._undo}

            async def act(task: fdn.TaskContext) -> tuple[int, str]:
                return await self._act(index, number, task)

            call: Any = [act] if self._hides_arguments else [self._act, index, number]
            try:
                received.append((await flow.step(*call, name=f"act{number}", **options))[1])
                self._stories[index].received.add(received[-1])
            except fdn.DeadlineExceeded:
                self._stories[index].timed_out.add(number)
                raise

        async def branch() -> None:
            async with node.lock(f"lock{index}", timeout=_PATIENCE_S) if self._has_lock else contextlib.nullcontext():
                try:
                    if self._is_parallel:
                        await asyncio.gather(*map(step, range(len(self._steps))))
                    for number in range(0 if self._is_parallel else len(self._steps)):
                        await step(number)
                    await flow.signal("never")
                finally:
                    for what in _CLEANUPS * self._has_finally:
                        await flow.step(self._chore, index, what)

        if self._cause == "race":
            await flow.race(branch(), flow.step(self._await_point, index))
        elif self._cause == "limit":
            with contextlib.suppress(TimeoutError, fdn.DeadlineExceeded):
                await asyncio.wait_for(branch(), self._limit_s(index))
        elif self._cause == "sibling":
            with contextlib.suppress(*[ExceptionGroup] * (self._ending != "raise")):
                async with asyncio.TaskGroup() as group:
                    group.create_task(branch())
                    group.create_task(flow.step(self._await_point, index))
        elif self._cause == "gather":
            await asyncio.gather(branch(), flow.step(self._await_point, index))
        else:
            await branch()
        await flow.step(self._continue, index)
        if self._ending != "return":
            await flow.sleep(2)
        if self._ending == "raise":
            raise LookupError
        asyncio.ensure_future(flow.step(self._chore, index, "unawaited"))  # noqa: RUF006
        return received

    async def play(self, seed: int) -> Figures:
        app, ids = fdn.App("shop"), dict[int, str]()

        async def order(index: int, flow: fdn.Flow, node: fdn.Node) -> list[str]:
            ids[index] = flow.id
            return await self._order(index, flow, node)

        for index in range(len(self._stories)):
            timeout_s = self._limit_s(index) if self._cause == "timeout" else None
            app.workflow(name=f"order{index}", timeout=timeout_s)(order)

        @app.workflow
        async def parent(index: int, flow: fdn.Flow) -> None:
            await flow.child(f"order{index}", index)

        async def compete(index: int) -> None:
            story = self._stories[index]
            with contextlib.suppress(TimeoutError):  # a time limit may end the branch before its first step
                await asyncio.wait_for(story.begun.wait(), _WAIT_S)
            async with client.lock(f"lock{index}", timeout=3 * _PATIENCE_S):
                story.rival_at = self._now()

        async def has_lost_hold(run: Any) -> bool:
            return bool(self._fault and self._has_lock) and "' was lost after the" in ((await run.info()).error or "")

        async def follow(index: int) -> None:
            run = await client.submit("parent" if self._cause == "parent" else f"order{index}", index)
            if self._cause in ("operator", "parent"):
                await self._await_point(index)
                # A cancellation would skip the undos of a parked workflow.
                await (run.resume(undo=True) if await has_lost_hold(run) else run.cancel())
            elif self._cancels_undo:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stories[index].undoing.wait(), 5)
                    await run.cancel()
            with contextlib.suppress(fdn.Error):
                await run.result()
            with contextlib.suppress(fdn.Error):
                await client.tasks.run(f"order{index}", ids[index]).result()

        async def accept_lost_holds() -> None:
            """Act as the operator of the workflows that the fault has parked inside their lock's block."""
            while not followed.done():
                await asyncio.sleep(10)
                for index, task_id in [*ids.items()]:
                    run = client.tasks.run(f"order{index}", task_id)
                    if await has_lost_hold(run):
                        await run.resume(force=True)

        cluster = Cluster(1, app=app, seed=seed)
        if self._rng.random() < 0.5:
            cluster.use_latencies()
        async with cluster, cluster.client(timeout=60) as client:
            programs = [follow, compete] if self._has_lock and not self._fault else [follow]
            followed = asyncio.gather(*(it(index) for it in programs for index in range(len(self._stories))))
            if self._fault:
                await asyncio.sleep(self._rng.uniform(0.1, 3))
                if self._fault == "kill":
                    cluster.crash(0)
                else:
                    await cluster.stop(0)
                await cluster.start(0)
            try:
                operator = [accept_lost_holds()] if self._fault and self._has_lock else []
                await asyncio.wait_for(asyncio.gather(followed, *operator), 3 * _PATIENCE_S)
            except TimeoutError:
                raise Violation(f"stuck: a workflow has not ended, or keeps its lock\n{self}") from None
            await asyncio.sleep(2)
            problems = " ".join(it.reason for it in await client.problems.ls() if it.kind == "workflow_undo_skipped")
            figures = collections.Counter(workflows=len(ids), undone=0, named=0, cleaned=0)
            for index, story in enumerate(self._stories):
                info = await client.tasks.run(f"order{index}", ids[index]).info()
                figures.update(self._judge(story, info, problems))
        return dict(figures)

    def _judge(self, story: _Story, info: fdn.TaskInfo, problems: str) -> list[str]:
        def require(is_met: object, text: str) -> None:
            if not is_met:
                raise Violation(f"{text}\n{self}\n{story}\n{info.state} {info.error} {info.warnings}")

        require(info.finished_at, "stuck: the workflow has not ended")
        told = " ".join(it for it in info.warnings if "may remain" in it)
        verdicts = []
        for key, number in story.effects.items():
            if key in (info.result or ()):
                require(not story.undos[key], f"needless: the received result of act{number} was undone")
            elif story.undos[key]:
                verdicts.append("undone")
            # The code has handled the timeout, unless that has failed the workflow.
            elif number not in story.timed_out or f"step act{number} has passed" in (info.error or ""):
                require(f"act{number}" in told and f"act{number}" in problems, f"lost: act{number} keeps its effect")
                verdicts.append("named")
        # After a step's timeout, the cancellation may arrive inside the `finally` block, and end it.
        if self._has_finally and story.begun.is_set() and not story.timed_out:
            require(story.chores.keys() >= {*_CLEANUPS}, "skipped: a step of the finally block has not run")
            cleaned_at = story.chores[_CLEANUPS[-1]]
            is_ordered = all(story.undone_at.get(it, math.inf) > cleaned_at for it in story.received)
            require(is_ordered, "early: a finished step was undone before the clean-up")
            require(story.rival_at >= cleaned_at, "early: the lock was free inside its block")
            verdicts.append("cleaned")
        require(info.state != "succeeded" or "unawaited" in story.chores, "skipped: an unawaited step has not run")
        if self._fault != "kill":
            require(max(story.starts.values(), default=0) <= 1, "needless: a short step or an undo has begun twice")
        if not self._fault:
            for number, step in enumerate(self._steps):
                require(step.seconds == _HANG_S or f"act{number}" not in told, f"needless: act{number} is named")
            require(set(story.undos.values()) <= {1}, "needless: an undo has run twice")
            is_timely = not story.cancelled_at or story.last_start_at < story.cancelled_at + _LATENCY_S
            is_timely |= self._cause == "gather"  # which cancels no branch
            require(is_timely, "late: an attempt has begun after the cancellation")
            is_timely = self._cause != "race" or story.continued_at < story.cancelled_at + _LATENCY_S
            require(is_timely, "late: the winner has waited for the loser")
        return verdicts


def _plan(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    return ()  # a run draws its own restarts


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault]) -> Figures:
    async def run() -> Figures:
        return await _Cancellations(simulation.world.rng("plan")).play(simulation.world.seed)

    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)  # failed and interrupted steps are expected
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(run())
    finally:
        logging.disable(disabled)


CANCELS: Final = Scenario(
    name="cancels",
    summary="workflows are cancelled at every point of their steps, and must clean up and undo",
    nodes=1,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in ("lost", "skipped", "early", "needless", "late", "stuck")},
    summed=("workflows", "undone", "named", "cleaned"),
)
