"""`sim programs`: generated workflows on real nodes in virtual time, through a rollout and perhaps its roll-back.

One node stores the tasks, and the others run the workflows. The network has no delay, so a kill does not fall between
a step's end and its commit. The oracle relies on that. Both builds have this version of fdn. In a quarter of the
seeds, all workers get the new build at once. The check of `fdn code breaks` must then foretell which workflows park.

Unchanged code never parks a workflow, and a safe edit does so only if the history cannot tell it from an unsafe one.
At the end, a worker with the other build starts. Each parked workflow must then end, with the right effects.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import math
from collections.abc import Sequence
from typing import Any, Final

import msgspec

import fdn
from fdn.services.tasks.records import BEFORE, WorkflowExport
from fdn.services.workflows.history_check import HistoryVerdict, check_history, read_export
from fdn.testing import Cluster, until, virtual
from fdn.testing.trials import repeatable
from tools.sim import program_effects
from tools.sim.faults import Crash, Fault
from tools.sim.program_effects import BOOKS, Book
from tools.sim.program_source import SAFE_EDITS, SIGNALS, Program, generate, has_call
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("PLAIN_PROGRAMS", "PROGRAMS")

_WORKFLOWS: Final = 10
_BACKLOG: Final = 4  # signals for a restarting loop, so that an edit meets several stored turns
_STORY_S: Final = 20
_CALM_S: Final = 120  # for the ends, after the last rollout and the last kill
_PARKED_S: Final = 5  # after which no node will take a parked workflow
_ENDED: Final = ("succeeded", "failed", "cancelled")
_FAILURES: Final = ("TimeoutError", "had begun its undos before its code changed")
_SUMMED: Final = ("ended", "parked", "ambiguous", "edited", "checked", "named", "unforeseeable")
_KINDS: Final = (
    "repeated",
    "confused",
    "late",
    "skipped_steps",
    "skipped_undos",
    "lost_signals",
    "parked_needlessly",
    "stale_keys",
    "stuck",
    "missed",
    "falsely_named",
)


def _plan(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    names = [f"worker{it}" for it in range(1, nodes)]
    times = sorted(rng.uniform(1, _STORY_S) for _ in range(rng.randint(0, 2)))
    return tuple(Crash(at_s, 1.0, rng.choice(names)) for at_s in times)


async def _bill(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    await program_effects.pay(run, what, node, task)


def _app(sources: dict[str, str]) -> fdn.App:
    app = fdn.App("programs")
    app.workflow(program_effects.part)
    app.task(program_effects.pay)
    app.task(name="bill")(_bill)
    for name, source in sources.items():
        names: dict[str, Any] = {**vars(program_effects), "__name__": "generated"}
        names |= {it.__name__: it for it in (contextlib, functools, msgspec)}
        exec(source, names)  # noqa: S102
        app.workflow(name=name)(names["main"])
    return app


class _Story:
    def __init__(self, simulation: Simulation, nodes: int, plain_count: int) -> None:
        self._world = world = simulation.world
        self._programs = {
            f"w{it}": generate(world.rng(f"program {it}"), is_plain=it < plain_count) for it in range(_WORKFLOWS)
        }
        self._apps = {
            build: _app({name: getattr(it, build) for name, it in self._programs.items()}) for build in ("old", "new")
        }
        self._builds = {f"worker{it}": "old" for it in range(1, nodes)}
        self._is_checked = world.rng("check").random() < 0.25
        self._verdicts: dict[str, HistoryVerdict] = {}  # of the workflows that were unfinished at the check
        self._exports: dict[str, WorkflowExport] = {}
        self._down: set[str] = set()
        self._calm_from = math.inf
        self._is_rolled_out = False
        self._unsettled = {*self._programs}  # the workflows that have neither ended nor parked
        self._is_rescued = asyncio.Event()
        self.figures = dict.fromkeys((*_SUMMED, "cancelled", "retried"), 0)
        self.findings: list[str] = []

    async def play(self, faults: Sequence[Fault]) -> None:
        self._now = asyncio.get_running_loop().time
        seed = self._world.rng("cluster").randrange(2**32)
        async with Cluster(1, seed=seed) as self._cluster:
            self._tasks = self._cluster[0].tasks
            for name in self._builds:
                await self._cluster.start(name, self._apps["old"], stateless=True)
            await asyncio.gather(self._operate(faults), *(self._use(*it) for it in self._programs.items()))

    def _note(self, what: str, *facts: Any) -> None:
        self._world.now = self._now()
        self._world.event_count += 1
        self._world.note(what, *facts)

    async def _operate(self, faults: Sequence[Fault]) -> None:
        rng, cluster, began = self._world.rng("rollout"), self._cluster, self._now()
        groups = [[*self._builds]] if self._is_checked else [[it] for it in self._builds]
        events = [(rng.uniform(2, 9), names, "new") for names in groups]
        if rng.random() < 0.4 and not self._is_checked:
            events += [(rng.uniform(10, _STORY_S), names, "old") for names in groups]
        events += [(it.at_s, [it.name], "") for it in faults if isinstance(it, Crash)]
        for at_s, names, build in sorted(events):
            await asyncio.sleep(max(rng.uniform(0.01, 0.1), began + at_s - self._now()))
            self._note(*names, f"gets {build}" if build else "is killed")
            if build:
                await asyncio.gather(*(cluster[it].stop() for it in names))
            else:
                self._down.update(names)
                cluster.kill(names[0])
            await asyncio.sleep(rng.uniform(0.01, 0.1 if build else 1.5))
            if build and self._is_checked:
                await self._check()
            for name in names:
                self._builds[name] = build or self._builds[name]
                await cluster.start(name, self._apps[self._builds[name]])
                self._down.discard(name)
            self._is_rolled_out |= build == "new"
        self._calm_from = self._now()
        await until(lambda: not self._unsettled, timeout_s=2 * _CALM_S)
        if self.figures["parked"]:
            build = "old" if self._builds["worker1"] == "new" else "new"
            self._note("rescuer", f"gets {build}")
            await cluster.start("rescuer", self._apps[build], stateless=True)
            self._calm_from = self._now()
            self._is_rescued.set()

    async def _check(self) -> None:
        for name in self._programs:
            if not (await (run := self._tasks.run(name, name)).info()).is_finished:
                stored = self._exports[name] = read_export(await run.export())
                self._verdicts[name] = await check_history(self._apps["new"].tasks[name], stored)
                self._note(name, self._verdicts[name])

    async def _use(self, name: str, program: Program) -> None:
        """Submit a workflow, signal it, perhaps cancel and retry it, and judge each of its ends."""
        rng, note = self._world.rng(f"user of {name}"), functools.partial(self._note, name)
        book = BOOKS[name] = Book(note, self._down)
        run = await self._cluster[0].submit(name, name, 0, id=name)
        cancels_at = self._now() + rng.uniform(2, _STORY_S) if rng.random() < 0.35 else math.inf
        sent, is_edited, parked_s = dict.fromkeys(SIGNALS, 0), False, 0.0
        for _ in range(_BACKLOG if "flow.restart" in program.old else 0):
            sent["a"] += 1
            await run.signal("a", sent["a"])
        while True:
            await asyncio.sleep(pause_s := rng.uniform(0.3, 2))
            info = await run.info()
            is_parked = info.state == "scheduled" and info.error.startswith("Error: parked")
            parked_s = parked_s + pause_s if is_parked and self._now() > self._calm_from else 0
            if info.state in _ENDED:
                note(info.state, info.error)
                if info.result is not None:  # the end has cancelled the children, which undo their own steps
                    await asyncio.sleep(_PARKED_S)
                book.findings += book.judge(info.state, info.result)
                is_planned = program.edit == "parameter" or any(it in info.error for it in _FAILURES)
                if info.state == "failed" and not is_planned:
                    book.findings.append(f"stuck: it has failed with {info.error}")
                # A checked workflow goes on only if it has failed before the place that the check has named.
                goes_on = self._verdicts[name].mismatch if name in self._verdicts else rng.random() < 0.7
                if info.state == "succeeded" or book.round or not goes_on:
                    break
                book.round += 1
                try:
                    await run.retry()
                except fdn.Conflict:  # `sim retries` plays the remedy
                    if not any(it.startswith("release") for it in book.done):
                        book.findings.append("stuck: a retry is refused, although no clean-up has run")
                    self._verdicts.pop(name, None)
                    break
                continue
            is_edited |= self._is_rolled_out and program.edit != "none"
            if self._now() > self._calm_from + _CALM_S:
                book.findings.append(f"stuck: it is {info.state}, with {info.error or 'no error'}")
                break
            if parked_s > _PARKED_S and name in self._unsettled:
                note("parked", info.error)
                book.findings += await self._judge_parking(name, program, info.error)
                book.findings += await self._settle(name, has_misfit=True)
                self.figures["parked"] += 1
                await self._is_rescued.wait()
            # The cancellation of a parked workflow skips the undos, and that of a checked one hides the truth.
            if self._now() > cancels_at and not is_parked and name not in self._verdicts:
                note("cancel")
                cancels_at = math.inf
                self.figures["cancelled"] += await run.cancel()
            elif not is_parked:
                signal = rng.choice(SIGNALS)
                with contextlib.suppress(fdn.Conflict):
                    await run.signal(signal, sent[signal] + 1)
                    sent[signal] += 1
        if name in self._unsettled:
            book.findings += await self._settle(name, has_misfit=is_parked or "do not fit" in info.error)
        counts = {"ended": info.state in _ENDED, "edited": is_edited, "retried": book.round}
        for key, count in counts.items():
            self.figures[key] += count
        self.findings += [f"{it} ({name}, edit: {program.edit})" for it in book.findings]

    async def _settle(self, name: str, *, has_misfit: bool) -> list[str]:
        """Note that a workflow has ended or parked, and judge the check's verdict on it."""
        findings = await self._judge_check(name, has_misfit) if name in self._verdicts else []
        self._verdicts.pop(name, None)
        self._unsettled.remove(name)
        return findings

    async def _judge_parking(self, name: str, program: Program, error: str) -> list[str]:
        if program.edit not in (*SAFE_EDITS, "none"):
            return []
        build = self._builds["worker1"]
        # reference/workflows.md: a roll-back that restores a removed step makes `flow.steps` grow faster.
        may_restart_early = (program.edit, build) == ("remove", "old") and "flow.steps" in program.old
        is_ambiguous = program.edit in ("add", "remove") and await self._is_ambiguous(name, getattr(program, build))
        if not (may_restart_early or is_ambiguous):
            return [f"parked_needlessly: {error}"]
        self.figures["ambiguous"] += 1
        return []

    async def _is_ambiguous(self, name: str, source: str) -> bool:
        """Whether the history cannot tell a safe edit from one that would repeat a step."""
        entries = sorted(read_export(await self._tasks.run(name, name).export()).steps, key=lambda it: it.sequence)
        keys = {it.key for it in entries}
        if any(it.removeprefix(BEFORE) not in keys for it in keys):
            return True  # the step of an `undo_before` was interrupted, so the history lacks its label
        # Only the order of the entries shows where the code has stopped, so any entry may be the last of a branch.
        has_branches = "async def x" in source or "ensure_future" in source
        for entry in (it for it in entries[0 if has_branches else -1 :] if it.kind == "step" and it.arguments):
            label = msgspec.msgpack.decode(entry.arguments).get("what")
            if not has_call(source, entry.function, label):
                return True  # the next call may be this step, renamed or changed
            if all(has_call(source, f":{it}.create", label) for it in ("Payments", "Screenings")) and label:
                return True  # the second of two namesakes may have had the stable key of the first
        return False

    async def _judge_check(self, name: str, has_misfit: bool) -> list[str]:
        verdict = self._verdicts[name]
        self.figures["checked"] += 1
        self.figures["named"] += bool(verdict.mismatch)
        if bool(verdict.mismatch) != has_misfit:
            # No check knows which branch a future result selects. With those results, it must be right.
            results = {f"if-{label}": key for label, key in BOOKS[name].done.items()}
            verdict = await check_history(self._apps["new"].tasks[name], self._exports[name], results)
            self.figures["unforeseeable"] += 1
        if bool(verdict.mismatch) == has_misfit and not verdict.uncertainty:
            return []
        return [f"{'missed' if has_misfit else 'falsely_named'}: {verdict}"]


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault], plain_count: int = 3) -> Figures:
    story, disabled = _Story(simulation, nodes, plain_count), logging.root.manager.disable
    logging.disable(logging.ERROR)  # failed steps and killed nodes are expected
    try:
        with repeatable(simulation.world.rng("random").randrange(2**32)):
            virtual(story.play)(faults)
    finally:
        logging.disable(disabled)
        BOOKS.clear()
    if story.findings:
        raise Violation("\n".join(sorted(story.findings, key=lambda it: _KINDS.index(it.partition(":")[0]))))
    if not story.figures["ended"]:
        raise Violation("no workflow has ended")
    return story.figures


PROGRAMS: Final = Scenario(
    name="programs",
    summary="generated workflows are edited while they wait, and killed, cancelled and retried",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in _KINDS},
    summed=_SUMMED,
)
PLAIN_PROGRAMS: Final = dataclasses.replace(PROGRAMS, play=functools.partial(_play, plain_count=_WORKFLOWS))
