"""`sim cancels`: each effect of a cancelled workflow is undone or named.

A seed draws steps with `undo=`, and what cancels them: an operator, a parent, a race, a time limit of `asyncio`, or a
sibling's error. It runs one workflow for each *point*: the start, the middle and the end of each attempt. Some seeds
also kill or stop the node, or cancel the workflow during an undo. An outside service, which knows effects by their
stable keys, is the oracle:

- An effect is undone, or the workflow's record and a problem name its step. A result that a succeeded workflow has
  received is never undone.
- Without a fault, only a step that hangs is named, and no undo runs twice.
- Without a crash, no short step and no undo is interrupted and repeated.
- No attempt begins after a cancellation, and the winner of a race goes on at once.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
import random
from collections.abc import Sequence
from typing import Final

import fdn
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("CANCELS",)

_CAUSES: Final = ("operator", "parent", "race", "limit", "sibling")
_HANG_S: Final = 40.0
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
    undoing: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    starts: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)  # of succeeding attempts
    effects: dict[str, int] = dataclasses.field(default_factory=dict)
    undos: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    timed_out: set[int] = dataclasses.field(default_factory=set)  # the steps whose timeout the code has received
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
        self._cancels_undo = self._ending == "raise" and rng.random() < 0.5

    async def _act(self, index: int, number: int, task: fdn.TaskContext) -> tuple[int, str]:
        story, step = self._stories[index], self._steps[number]
        story.last_start_at = self._now()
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

    async def _await_point(self, index: int) -> None:
        story = self._stories[index]
        await story.reached.wait()
        for _ in range(story.iterations):
            await asyncio.sleep(0)
        story.cancelled_at = self._now()
        if self._cause == "sibling":
            raise LookupError

    async def _continue(self, index: int) -> None:
        self._stories[index].continued_at = self._now()

    async def _order(self, index: int, flow: fdn.Flow) -> list[str]:
        received = []

        async def step(number: int) -> None:
            options = {"retries": 1, "backoff": 0.5, "timeout": self._steps[number].timeout_s, "undo": self._undo}
            try:
                received.append((await flow.step(self._act, index, number, name=f"act{number}", **options))[1])
            except fdn.DeadlineExceeded:
                self._stories[index].timed_out.add(number)
                raise

        async def branch() -> None:
            if self._is_parallel:
                await asyncio.gather(*map(step, range(len(self._steps))))
            for number in range(0 if self._is_parallel else len(self._steps)):
                await step(number)
            if self._cause != "limit":
                await flow.signal("never")

        if self._cause == "race":
            await flow.race(branch(), flow.step(self._await_point, index))
        elif self._cause == "limit":
            with contextlib.suppress(TimeoutError, fdn.DeadlineExceeded):
                await asyncio.wait_for(branch(), 0.25 * (index + 1))
        elif self._cause == "sibling":
            with contextlib.suppress(*[ExceptionGroup] * (self._ending != "raise")):
                async with asyncio.TaskGroup() as group:
                    group.create_task(branch())
                    group.create_task(flow.step(self._await_point, index))
        else:
            await branch()
        await flow.step(self._continue, index)
        if self._ending != "return":
            await flow.sleep(2)
        if self._ending == "raise":
            raise LookupError
        return received

    async def play(self, seed: int) -> Figures:
        app, ids = fdn.App("shop"), dict[int, str]()

        @app.workflow
        async def order(index: int, flow: fdn.Flow) -> list[str]:
            ids[index] = flow.id
            return await self._order(index, flow)

        @app.workflow
        async def parent(index: int, flow: fdn.Flow) -> None:
            await flow.child(order, index)

        async def follow(index: int) -> None:
            run = await client.submit("parent" if self._cause == "parent" else "order", index)
            if self._cause in ("operator", "parent"):
                with contextlib.suppress(TimeoutError):  # a step's timeout may end the workflow before its point
                    await asyncio.wait_for(self._await_point(index), _PATIENCE_S)
                await run.cancel()
            elif self._cancels_undo:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stories[index].undoing.wait(), 5)
                    await run.cancel()
            with contextlib.suppress(fdn.Error):
                await run.result()
            with contextlib.suppress(fdn.Error):
                await client.tasks.run("order", ids[index]).result()

        cluster = Cluster(1, app=app, seed=seed)
        if self._rng.random() < 0.5:
            cluster.use_latencies()
        async with cluster, cluster.client(timeout=60) as client:
            followed = asyncio.gather(*map(follow, range(len(self._stories))))
            if self._fault:
                await asyncio.sleep(self._rng.uniform(0.1, 3))
                if self._fault == "kill":
                    cluster.crash(0)
                else:
                    await cluster.stop(0)
                await cluster.start(0)
            try:
                await asyncio.wait_for(followed, 3 * _PATIENCE_S)
            except TimeoutError:
                raise Violation(
                    f"stuck: a workflow has not ended\n{self._cause}, {self._fault}, {self._steps}"
                ) from None
            await asyncio.sleep(2)
            problems = " ".join(it.reason for it in await client.problems.ls() if it.kind == "workflow_undo_skipped")
            figures = collections.Counter(workflows=len(ids), undone=0, named=0)
            for index, story in enumerate(self._stories):
                figures.update(self._judge(story, await client.tasks.run("order", ids[index]).info(), problems))
        return dict(figures)

    def _judge(self, story: _Story, info: fdn.TaskInfo, problems: str) -> list[str]:
        def require(is_met: object, text: str) -> None:
            if not is_met:
                plan = f"{self._cause}, {self._fault or 'no fault'}, {self._ending}, {self._steps}"
                raise Violation(f"{text}\n{plan}\n{story}\n{info.state} {info.error} {info.warnings}")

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
        if self._fault != "kill":
            require(max(story.starts.values(), default=0) <= 1, "needless: a short step or an undo has begun twice")
        if not self._fault:
            for number, step in enumerate(self._steps):
                require(step.seconds == _HANG_S or f"act{number}" not in told, f"needless: act{number} is named")
            require(set(story.undos.values()) <= {1}, "needless: an undo has run twice")
            is_timely = not story.cancelled_at or story.last_start_at < story.cancelled_at + _LATENCY_S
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
    summary="workflows are cancelled at every point of their steps, and each effect is undone or named",
    nodes=1,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in ("lost", "needless", "late", "stuck")},
    summed=("workflows", "undone", "named"),
)
