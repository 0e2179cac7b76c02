"""`sim retries`: generated pipelines fail in outages, and an operator retries them until they succeed.

The oracle sees only the effects. After the last retry, they must be in the order of a run without failures.
Only a succeeded child may keep its earlier effects. fdn refuses a plain retry after the step of a `finally` block, and
the operator then names the failed step.
"""

import asyncio
import dataclasses
import itertools
import logging
import random
from collections.abc import Iterator, Sequence
from typing import Final

import fdn
from fdn.testing import Cluster, virtual
from fdn.testing.trials import repeatable
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("RETRIES",)

_WORKFLOWS: Final = 10
_OUTAGES: Final = 2
_END_S: Final = 300
_KINDS: Final = ("stale", "repeated", "stuck")


@dataclasses.dataclass
class _Part:
    """A part of a pipeline. `guard` runs its first part, and its second one in a `finally` block."""

    kind: str
    parts: list["_Part"]
    workflow_id: str = ""
    is_rewound: bool = False  # whether the operator has named a step of this workflow, which repeats all later work
    may_be_cancelled: bool = False  # whether a sibling's failure can interrupt the step before it is stored
    finished: list[int] = dataclasses.field(default_factory=list)  # the logical times of its effects
    undone: list[int] = dataclasses.field(default_factory=list)  # the times of the effects that were undone
    keys: set[str] = dataclasses.field(default_factory=set)

    def all(self) -> Iterator["_Part"]:
        yield self
        for part in self.parts:
            yield from part.all()

    def leaves(self) -> list["_Part"]:
        return [it for it in self.all() if not it.parts]

    def own_steps(self) -> list["_Part"]:
        """Return the leaves outside children."""
        if self.kind in ("task", "workflow"):
            return []
        return [leaf for it in self.parts for leaf in it.own_steps()] if self.parts else [self]


def _generate(rng: random.Random, depth: int, *, is_child: bool = False, is_parallel: bool = False) -> _Part:
    kinds = ["step", "task", "undoable"] * (depth < 3) + ["sequence", "sequence", "gather", "workflow"] * bool(depth)
    kind = rng.choice(kinds + ["guard"] * bool(depth and not is_parallel))
    if kind in ("step", "task", "undoable"):
        may_be_cancelled = is_parallel and (is_child or kind == "task")
        return _Part(kind, [], may_be_cancelled=may_be_cancelled)
    is_child |= kind == "workflow"
    is_parallel |= kind == "gather"
    count = 1 if kind == "guard" else rng.randint(2, 3)
    parts = [_generate(rng, depth - 1, is_child=is_child, is_parallel=is_parallel) for _ in range(count)]
    return _Part(kind, parts + [_Part("cleanup", [])] * (kind == "guard"))


def _judge(root: _Part) -> Iterator[str]:
    """Yield what is wrong with the effects of a pipeline that has succeeded."""
    for part in (it for it in root.all() if it.kind != "gather"):
        for earlier, later in itertools.combinations(part.parts, 2):
            for one, other in itertools.product(earlier.leaves(), later.own_steps()):
                if max(one.finished) > max(other.finished):
                    yield f"stale: a {other.kind} has not run after the repeated {one.kind} before it"
    has_undone = any(it.undone for it in root.leaves())
    rewound = {id(leaf) for it in root.all() if it.is_rewound for leaf in it.leaves()}
    for leaf in (it for it in root.leaves() if id(it) not in rewound):
        if len(leaf.keys) > 1 + len(leaf.undone):
            yield f"repeated: a {leaf.kind} has a second key"
        if len(leaf.finished) > 1 and leaf.kind in ("step", "cleanup") and not (has_undone or leaf.may_be_cancelled):
            yield f"repeated: a {leaf.kind} has run again, although nothing was undone"
        if len(leaf.finished) > 1 and leaf.kind == "task" and not leaf.may_be_cancelled:
            yield "repeated: a succeeded child has run again"


class _Story:
    def __init__(self, simulation: Simulation) -> None:
        self._world = simulation.world
        self._roots = [_generate(self._world.rng(f"pipeline {it}"), 3) for it in range(_WORKFLOWS)]
        self._parts = [it for root in self._roots for it in root.all()]
        self._numbers = {id(it): number for number, it in enumerate(self._parts)}
        self._broken: set[int] = set()
        self._clock = itertools.count()
        self.findings: list[str] = []
        self.retried = 0
        self.refused = 0

    def _note(self, *facts: object) -> None:
        self._world.now = asyncio.get_running_loop().time()
        self._world.event_count += 1
        self._world.note(*map(str, facts))

    def _app(self) -> fdn.App:
        app = fdn.App("retries")

        async def act(number: int, task: fdn.TaskContext) -> int:
            await asyncio.sleep(number % 3 / 10)
            self._note(self._parts[number].kind, number, "fails" * (number in self._broken))
            if number in self._broken:
                raise OSError(number)
            self._parts[number].finished.append(next(self._clock))
            self._parts[number].keys.add(task.id)
            return number

        async def undo(number: int) -> None:
            await asyncio.sleep(1)
            self._note("undo", number)
            self._parts[number].undone.append(self._parts[number].finished[-1])

        async def run(flow: fdn.Flow, part: _Part, *, is_root: bool = False) -> None:
            number = self._numbers[id(part)]
            if part.kind == "workflow" and not is_root:
                await flow.child("pipeline", number)
            elif part.kind == "task":
                await flow.child("task", number)
            elif part.kind == "gather":
                await asyncio.gather(*(run(flow, it) for it in part.parts))
            elif part.kind == "guard":
                try:
                    await run(flow, part.parts[0])
                finally:
                    await run(flow, part.parts[1])
            elif not part.parts:
                await flow.step(act, number, name=f"act{number}", undo=undo if part.kind == "undoable" else None)
            else:
                for each in part.parts:
                    await run(flow, each)

        @app.workflow
        async def pipeline(number: int, flow: fdn.Flow) -> None:
            self._parts[number].workflow_id = flow.id
            await run(flow, self._parts[number], is_root=True)

        @app.task(name="task")
        async def child(number: int, task: fdn.TaskContext) -> int:
            return await act(number, task)

        return app

    async def play(self) -> None:
        async with Cluster(1, app=self._app(), seed=self._world.rng("cluster").randrange(2**32)) as cluster:
            await asyncio.gather(*(self._operate(cluster[0], it) for it in self._roots))

    async def _operate(self, node: fdn.Node, root: _Part) -> None:
        """Run a pipeline through its outages. The first retry after them must succeed."""
        number = self._numbers[id(root)]
        rng = self._world.rng(f"operator of {number}")
        work = [self._numbers[id(it)] for it in root.leaves() if it.kind != "cleanup"]
        self._broken |= {it for it in work if rng.random() < 0.3}
        run = await node.submit("pipeline", number)
        root.workflow_id = run.id
        # A branch that goes on during a `finally` block may have used a sibling's error, which then needs a retry more.
        spare = len(work) * any(it.kind == "guard" and "gather" in {p.kind for p in it.all()} for it in root.all())
        for outage in range(_OUTAGES + 1 + spare):
            await self._await_end(node, root)
            if await run.status() != "failed" or outage == _OUTAGES + spare:
                break
            await asyncio.sleep(rng.choice((0, 10)))
            if outage + 1 == _OUTAGES:  # a child that is still failing belongs to the outage
                await asyncio.sleep(10)
            self._broken -= {*work}
            self._broken |= {it for it in work if outage + 1 < _OUTAGES and rng.random() < 0.2}
            self._note("retry", number)
            try:
                self.retried += await run.retry()
            except fdn.Conflict:
                await self._retry_from_failure(node, root)
        info = await run.info()
        found = _judge(root) if info.state == "succeeded" else [f"stuck: it is {info.state} with {info.error}"]
        self.findings += [f"{it} (pipeline {number})" for it in found]

    async def _await_end(self, node: fdn.Node, root: _Part) -> None:
        """Wait for a pipeline's end. A child that refuses its parent's retry parks, and needs a retry of its own."""
        for _ in range(_END_S):
            for part in (it for it in root.all() if it.workflow_id):
                info = await node.tasks.run("pipeline", part.workflow_id).info()
                if part is root and info.is_finished:
                    return
                if info.state == "scheduled" and info.error.startswith("Error: parked"):
                    await self._retry_from_failure(node, part)
            await asyncio.sleep(1)

    async def _retry_from_failure(self, node: fdn.Node, part: _Part) -> None:
        if not any(it.kind == "cleanup" and it.finished for it in part.leaves()):
            self.findings.append("stuck: a retry is refused, although no clean-up has run")
        run = node.tasks.run("pipeline", part.workflow_id)
        name = next(it.name for it in await run.steps() if it.state == "failed")
        self._note("retry", self._numbers[id(part)], "from", name)
        part.is_rewound = True
        self.refused += 1
        self.retried += await run.retry(step=name)


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault]) -> Figures:
    story, disabled = _Story(simulation), logging.root.manager.disable
    logging.disable(logging.ERROR)  # failed steps are expected
    try:
        with repeatable(simulation.world.rng("random").randrange(2**32)):
            virtual(story.play)()
    finally:
        logging.disable(disabled)
    if story.findings:
        raise Violation("\n".join(dict.fromkeys(story.findings)))
    return {"retried": story.retried, "refused": story.refused}


def _plan_no_faults(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    return ()


RETRIES: Final = Scenario(
    name="retries",
    summary="generated pipelines of steps and children fail, and are retried until they succeed",
    nodes=1,
    plan=_plan_no_faults,
    play=_play,
    counted={kind: kind for kind in _KINDS},
    summed=("retried", "refused"),
)
