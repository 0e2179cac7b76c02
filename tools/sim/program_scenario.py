"""`sim programs`: generated workflows on real nodes in virtual time, through a rollout and perhaps its roll-back.

One node stores the tasks, and the others run the workflows. Both builds have this version of fdn.
"""

import asyncio
import contextlib
import functools
import logging
import math
from collections.abc import Sequence
from typing import Any, Final

import msgspec

import fdn
from fdn.testing import Cluster, virtual
from tools.sim import program_effects
from tools.sim.faults import Crash, Fault
from tools.sim.program_effects import BOOKS, Book
from tools.sim.program_source import SAFE_EDITS, SIGNALS, Program, generate
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("PROGRAMS",)

_WORKFLOWS: Final = 10
_BACKLOG: Final = 4  # signals for a restarting loop, so that an edit meets several stored turns
_STORY_S: Final = 20
_CALM_S: Final = 120  # for the ends, after the last rollout and the last kill
_RECOVERY_S: Final = 10  # after the store's start, a run may lose its grant
_ENDED: Final = ("succeeded", "failed", "cancelled")
_FAILURES: Final = ("TimeoutError", "had begun its undos before its code changed")
_KINDS: Final = ("repeated", "skipped_undos", "lost_signals", "parked_needlessly", "stale_keys", "stuck")


def _plan(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    names = ["store", *[f"worker{it}" for it in range(1, nodes)] * 3]
    times = sorted(rng.uniform(1, _STORY_S) for _ in range(rng.randint(0, 2)))
    return tuple(Crash(at_s, 1.0, rng.choice(names)) for at_s in times)


def _app(sources: dict[str, str]) -> fdn.App:
    app = fdn.App("programs")
    app.workflow(program_effects.part)
    for name, source in sources.items():
        names: dict[str, Any] = {**vars(program_effects), "msgspec": msgspec, "__name__": "generated"}
        exec(source, names)  # noqa: S102
        app.workflow(name=name)(names["main"])
    return app


class _Story:
    def __init__(self, simulation: Simulation, nodes: int) -> None:
        self._world = world = simulation.world
        self._programs = {f"w{it}": generate(world.rng(f"program {it}")) for it in range(_WORKFLOWS)}
        self._apps = {
            build: _app({name: getattr(it, build) for name, it in self._programs.items()}) for build in ("old", "new")
        }
        self._builds = {f"worker{it}": "old" for it in range(1, nodes)}
        self._cluster = Cluster(seed=world.seed)
        self._dead: list[fdn.Node] = []
        self._stores_from = 0.0
        self._calm_from = math.inf
        self._is_rolled_out = False
        self.figures = dict.fromkeys(("ended", "parked", "edited", "cancelled", "retried"), 0)
        self.findings: list[str] = []

    async def play(self, faults: Sequence[Fault]) -> None:
        self._now = asyncio.get_running_loop().time
        async with self._cluster as cluster:
            await cluster.start("store")
            for name in self._builds:
                await cluster.start(name, self._apps["old"], stateless=True)
            await cluster.settle()
            self._client = cluster.client("store")
            await asyncio.gather(self._operate(faults), *(self._use(*it) for it in self._programs.items()))

    def _note(self, what: str, *facts: Any) -> None:
        self._world.now = self._now()
        self._world.event_count += 1
        self._world.note(what, *facts)

    async def _operate(self, faults: Sequence[Fault]) -> None:
        rng, cluster, began = self._world.rng("rollout"), self._cluster, self._now()
        events = [(rng.uniform(2, 9), name, "new") for name in self._builds]
        if rng.random() < 0.3:
            events += [(rng.uniform(10, _STORY_S), name, "old") for name in self._builds]
        events += [(it.at_s, it.name, "") for it in faults if isinstance(it, Crash)]
        for at_s, name, build in sorted(events):
            await asyncio.sleep(began + at_s - self._now())
            self._note(f"{name} gets {build}" if build else f"{name} is killed")
            if build:
                self._builds[name] = build
                await cluster[name].stop()
            else:
                self._dead.append(cluster[name])
                cluster.kill(name)
                self._stores_from = math.inf if name == "store" else self._stores_from
                await asyncio.sleep(1)
            if name == "store":
                await cluster.start(name)
                self._stores_from = self._now() + _RECOVERY_S
            else:
                await cluster.start(name, self._apps[self._builds[name]])
            self._is_rolled_out |= build == "new"
        self._calm_from = self._now()

    async def _use(self, name: str, program: Program) -> None:
        """Submit a workflow, signal it, perhaps cancel and retry it, and judge each of its ends."""
        rng, note = self._world.rng(f"user of {name}"), functools.partial(self._note, name)
        book = BOOKS[name] = Book(note, lambda: self._now() >= self._stores_from, self._dead)
        run = await self._client.submit(name, name, 0, id=name)
        cancels_at = self._now() + rng.uniform(2, _STORY_S) if rng.random() < 0.35 else math.inf
        sent, is_edited, parked_s = dict.fromkeys(SIGNALS, 0), False, 0.0
        for _ in range(_BACKLOG if "flow.restart" in program.old else 0):
            sent["a"] += 1
            await run.signal("a", sent["a"])
        while True:
            await asyncio.sleep(pause_s := rng.choice((0.5, 1, 2)))
            info = await run.info()
            is_parked = info.state == "scheduled" and info.error.startswith("Error: parked")
            parked_s = parked_s + pause_s if is_parked and self._now() > self._calm_from else 0
            if info.state in _ENDED:
                note(info.state, info.error)
                book.findings += book.judge(info.state)
                is_planned = program.edit == "parameter" or any(it in info.error for it in _FAILURES)
                if info.state == "failed" and not is_planned:
                    book.findings.append(f"stuck: it has failed with {info.error}")
                if info.state == "succeeded" or book.round or rng.random() < 0.3:
                    break
                book.round += 1
                await run.retry()
                continue
            is_edited |= self._is_rolled_out and program.edit != "none"
            if parked_s > 2 * _RECOVERY_S or self._now() > self._calm_from + _CALM_S:
                break
            if self._now() > cancels_at and not is_parked:  # the cancellation of a parked workflow skips the undos
                note("cancel")
                cancels_at = math.inf
                self.figures["cancelled"] += await run.cancel()
            elif not is_parked:
                sent[signal := rng.choice(SIGNALS)] += 1
                with contextlib.suppress(fdn.Conflict):
                    await run.signal(signal, sent[signal])
                    continue
                sent[signal] -= 1
        # A removed step and a new call of its name look like changed arguments, for which every version parks.
        has_removed = program.edit == ("add" if "old" in self._builds.values() else "remove")
        is_doubtful = has_removed and "than its history has" in info.error
        if is_parked and program.edit in (*SAFE_EDITS, "none") and not is_doubtful:
            book.findings.append(f"parked_needlessly: {info.error}")
        elif not is_parked and info.state not in _ENDED:
            book.findings.append(f"stuck: it is {info.state}")
        counts = {"ended": info.state in _ENDED, "parked": is_parked, "edited": is_edited, "retried": book.round}
        for key, count in counts.items():
            self.figures[key] += count
        self.findings += [f"{it} ({name}, edit: {program.edit})" for it in book.findings]


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault]) -> Figures:
    story, disabled = _Story(simulation, nodes), logging.root.manager.disable
    logging.disable(logging.ERROR)  # failed steps and killed nodes are the story
    try:
        virtual(story.play)(faults)
    finally:
        logging.disable(disabled)
        BOOKS.clear()
    if story.findings:
        raise Violation("\n".join(sorted(story.findings, key=lambda it: _KINDS.index(it.partition(":")[0]))))
    if not story.figures["ended"] or not story.figures["edited"]:
        raise Violation("no workflow has ended, or none was edited while it ran")
    return story.figures


PROGRAMS: Final = Scenario(
    name="programs",
    summary="generated workflows are edited while they wait, and killed, cancelled and retried",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in _KINDS},
    summed=("ended", "parked", "edited"),
)
