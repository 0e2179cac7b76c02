"""Live configuration: linearizable releases, whole snapshots, trials, overrides, and edits without a majority."""

import asyncio
import dataclasses
import itertools
import json
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Annotated, Any

import fdn
from tools.sim.cluster.workloads._traffic import Bursts, had_no_effect, living_nodes, was_hit
from tools.sim.cluster.world import Answer, Process, Workload, World

__all__ = ("Config",)

# Only plain releases change these paths, so all nodes run their values in the order of the history.
_PLAIN = ("left", "right", "x", "y")
_EVENTUAL = ("banner", "notes")
_DEFAULTS: dict[str, Any] = {**dict.fromkeys(_PLAIN, 0), "banner": 0, "notes": {}}
_HISTORY_MAX = 1000
_OVERRIDE_S = 4.0
_RESUME_S = 0.01
_GRACE_S = 1.5
_SPLITS = ("partition", "one_way_cut")
# These faults may take from a node what it has confirmed.
_DISK_FAULTS = ("wipe", "older_copy", "flipped_bits", "retire")


def _section(on_snapshot: Callable[[Any], None]) -> type[fdn.Config]:
    class Shop(fdn.Config):
        left: int = 0
        right: int = 0
        x: int = 0
        y: int = 0
        staged: int = 0
        limit: int = 0
        banner: Annotated[int, fdn.option(eventual="latest")] = 0
        notes: Annotated[dict[str, int], fdn.option(eventual="structural")] = {}  # noqa: RUF012

        def __post_init__(self) -> None:
            on_snapshot(self)

    return Shop


@dataclasses.dataclass(kw_only=True)
class _Change:
    """One `set`.

    Attributes:
        known: The banners and the names of notes that the writer's node had run when the answer came.
    """

    process: Process
    values: dict[str, Any]
    base: int | None
    answer: Answer[fdn.ConfigRelease] | None = None
    known: frozenset[int | str] = frozenset()

    @property
    def release(self) -> fdn.ConfigRelease | None:
        return None if self.answer is None else self.answer.value

    @property
    def may_be_pending(self) -> bool:
        return not self.values.keys().isdisjoint(_EVENTUAL) and (
            self.release is None or self.release.state == "pending"
        )


class Config(Workload):
    """Each change has a unique value and reason. The final history must explain all answers and all snapshots."""

    NAME = "config"
    RARE = (
        "config: a set without an answer made a release",
        "config: a changed path refused an old base",
        "config: a merge met a conflict",
        "config: a trial was reverted",
        "config: a node restarted with a release that it had confirmed",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=1.0)
        self._edits = Bursts(world, self._edit, per_s=0.0)
        self._section = _section(self._check_whole)
        self._numbers = itertools.count(1)
        self._acts = [self._set, self._set, self._edit, self._edit]
        self._acts += [act for act in (self._stage, self._override, self._roll_back) if world.rng.random() < 0.5]
        self._changes: dict[str, _Change] = {}
        self._rollbacks: dict[str, Answer[Any] | None] = {}
        self._override_ends: dict[int, float] = {}
        self._snapshots: dict[Process, list[tuple[float, Any]]] = {}

    def settings(self) -> Mapping[str, Any]:
        return {"parts": {"config": {"releases_max": _HISTORY_MAX}}}

    def _config(self, process: Process) -> Any:
        return process.api.config(self._section)

    def _check_whole(self, snapshot: Any) -> None:
        self.world.require(snapshot.left == snapshot.right, "config: a snapshot mixes two releases", snapshot)

    def declare(self, app: fdn.App, process: Process) -> None:
        @app.lifespan
        async def read_section(node: fdn.Node) -> AsyncIterator[None]:
            self._snapshots[process] = [(self.world.now, node.config(self._section).now)]
            yield

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bursts.drive(process))
            if process.kind != "client":
                tasks.create_task(self._edit_while_split(process))
                async for _ in self._config(process).watch():
                    self._sample(process)

    async def _edit_while_split(self, process: Process) -> None:
        """Edit during partitions: merges need edits on both sides, which random timing seldom produces."""
        while self.world.is_busy:
            if any(it.kind in _SPLITS and it.ended_at is None for it in self.world.faults):
                await self._edits.act_once(process)
            await asyncio.sleep(process.rng.uniform(0.5, 3.0))

    def _sample(self, process: Process) -> Any:
        """Record and return the snapshot that a node runs."""
        snapshot = self._config(process).now
        if process.is_alive:
            self._snapshots[process].append((self.world.now, snapshot))
            is_over = self.world.now > self._override_ends.get(snapshot.limit, self.world.now)
            # how-to/live-configuration.md: a paused process ends it a moment after it resumes.
            is_over &= not was_hit(self.world, process, ("pause",), self.world.now - _RESUME_S)
            self.world.require(not is_over, "config: an override outlasted its time", f"{process.id}: {snapshot}")
        return snapshot

    async def _act(self, process: Process) -> None:
        await process.rng.choice(self._acts)(process)

    async def _change(
        self, process: Process, values: dict[str, Any], base: int | None = None, **trial: float
    ) -> _Change:
        why = f"change {len(self._changes)}."
        change = self._changes[why] = _Change(process=process, values=values, base=base)
        request = self._config(process).set(values, why=why, base=base, **trial)
        expected = _undeclared(process)
        if trial or base is not None:
            expected += (fdn.Conflict, fdn.BadRequest) if trial else (fdn.Conflict,)
        change.answer = await self.world.ask(process, f"config.set {why} {values} base {base}", request, expected)
        if change.release is not None:
            self.world.note(f"{why} is {change.release.state} {change.release.number} on {change.release.nodes}")
            self._check_disks(change.release, change.answer.began_at)
        if process.kind != "client":
            self._sample(process)
            run = [snapshot for _, snapshot in self._snapshots[process]]
            change.known = frozenset(it for snapshot in run for it in (snapshot.banner, *snapshot.notes))
        return change

    def _check_disks(self, release: fdn.ConfigRelease, began_at: float) -> None:
        """Require that each confirming node has the release in its file (docs/reference/system-requests.md)."""
        if release.state != "stable" or release.notes:
            return
        for node in living_nodes(self.world):
            if isinstance(node.api, fdn.Node) and node.name in release.nodes and self._kept_disk(node, began_at):
                file = Path(node.api.settings.data_dir, "config.json")
                stored = json.loads(file.read_bytes())["state"]["head"]["stable"]["number"] if file.exists() else 0
                evidence = f"{node.id} has {stored}: {release}"
                self.world.require(stored >= release.number, "config: a confirmed release is not on disk", evidence)

    async def _set(self, process: Process) -> None:
        number = next(self._numbers)
        paths = process.rng.choice((("left", "right"), ("x",), ("y",)))
        bases = [it.release.number for it in self._changes.values() if it.release and it.release.state == "stable"]
        base = process.rng.choice(bases[-4:]) if bases and process.rng.random() < 0.5 else None
        await self._change(process, dict.fromkeys(paths, number), base)

    async def _edit(self, process: Process) -> None:
        number = next(self._numbers)
        if process.kind == "client":
            await self._set(process)
        elif process.rng.random() < 0.5:
            await self._change(process, {"banner": number})
        else:
            await self._change(process, {"notes": {**self._sample(process).notes, f"note-{number}": number}})

    async def _stage(self, process: Process) -> None:
        number = next(self._numbers)
        change = await self._change(process, {"staged": number}, first=0.5, watch=process.rng.choice((3.0, 8.0)))
        if change.release is not None and process.rng.random() < 0.3:
            await asyncio.sleep(2)
            await self.world.ask(
                process, "config.promote", self._config(process).promote(), (fdn.NotFound, fdn.Conflict)
            )

    async def _override(self, process: Process) -> None:
        number = next(self._numbers)
        request = self._config(process).override(limit=number, ttl=_OVERRIDE_S)
        if (await self.world.ask(process, f"config.override {number}", request, _undeclared(process))).is_ok:
            self._override_ends[number] = self.world.now + _OVERRIDE_S + _GRACE_S

    async def _roll_back(self, process: Process) -> None:
        number = next(self._numbers)
        why = f"rollback {number}."
        self._rollbacks[why] = None
        request = self._config(process).rollback(why=why)
        self._rollbacks[why] = await self.world.ask(process, f"config.{why}", request, (fdn.NotFound, fdn.Conflict))

    async def _request(self, process: Process, verb: str, payload: dict[str, str]) -> Any:
        client: Any = process.api
        request = client.call(f"fdn.config.{verb}", payload, channel="coordination")
        return (await self.world.ask(process, f"config.{verb}", request, (fdn.NotFound,))).value

    async def unfinished(self, process: Process) -> str:
        if requests := self._bursts.unfinished or self._edits.unfinished:
            return requests
        status = await self._request(process, "status", {})
        if status and status["trial"] and status["trial"]["evidence"]:  # a halted trial waits for an operator
            await self._request(process, "promote", {})
        if status is None or status["trial"] or status["pending"]:
            return f"a trial or an edit is open: {status}"
        running = {it.id: self._sample(it) for it in living_nodes(self.world)}
        first = next(iter(running.values()))
        if any(it != first or it.limit for it in running.values()):
            return f"the nodes differ, or run an override: {running}"
        return ""

    async def judge(self, process: Process) -> None:
        world = self.world
        last = await self._change(process, {"x": next(self._numbers)})
        world.require(last.release, "config: the healed cluster refused a release", last.answer)
        answer = await world.ask(process, "config.history", self._config(process).history(_HISTORY_MAX))
        world.require(answer.is_ok, "config: the healed cluster has no history", answer.error)
        if answer.value is None:
            return
        history: list[fdn.ConfigRelease] = answer.value[::-1]
        states = self._fold(history)
        for why, change in self._changes.items():
            self._judge_change(why, change, history)
            self._judge_edit(change, history)
        for why, rollback in self._rollbacks.items():
            acted = [it.number for it in history if it.why.endswith(why) or it.evidence.endswith(why)]
            world.require(len(acted) <= 1, "config: one rollback acted twice", f"{why} {acted}")
            if rollback is not None and had_no_effect(rollback):
                world.require(not acted, "config: a refused rollback acted", f"{why} {acted}: {rollback}")
        for release in history:
            if release.why.startswith("merge"):
                self._judge_merge(release)
        for node in living_nodes(world):
            running = self._sample(node)
            is_current = all(getattr(running, path) == value for path, value in states[max(states)].items())
            world.require(is_current, "config: a node does not run the last release", f"{node.id}: {running}")
        for node in self._snapshots:
            self._judge_snapshots(node, states)

    def _fold(self, history: list[fdn.ConfigRelease]) -> dict[int, dict[str, Any]]:
        """Return the values after each release, by its number."""
        state = _DEFAULTS
        states = {0: state}
        for release in history:
            if release.state == "reverted":
                self.world.reach("config: a trial was reverted")
            for path, (before, after) in _differences(release).items():
                self.world.require(state[path] == before, "config: the history has a gap", f"{state}: {release}")
                state = {**state, path: after}
            states[release.number] = state
        return states

    def _judge_change(self, why: str, change: _Change, history: list[fdn.ConfigRelease]) -> None:
        world = self.world
        made = [it for it in history if it.why == why]
        evidence = f"{why} {change.values} on base {change.base}: {change.answer}, {made}"
        world.require(len(made) <= 1, "config: one set made two releases", evidence)
        answer = change.answer
        if change.release is not None and change.release.number:
            is_kept = [it.number for it in made] == [change.release.number]
            world.require(is_kept, "config: an acknowledged release is lost", evidence)
        elif answer is not None and had_no_effect(answer):
            world.require(not made, "config: a refused set made a release", evidence)
        elif made:
            world.reach("config: a set without an answer made a release")
        for release in made:
            for path, (_, after) in _differences(release).items():
                world.require(change.values.get(path) == after, "config: a release has a foreign value", evidence)
        if answer is not None and made:
            for other in self._changes.values():
                if other.answer is not None and other.answer.ended_at < answer.began_at and other.release is not None:
                    world.require(other.release.number < made[0].number, "config: the order is wrong", evidence)
        if change.base is None or answer is None:
            return
        between = [it for it in history if it.number > change.base and (not made or it.number < made[0].number)]
        path = next(iter(change.values))
        changed = [_differences(it)[path] for it in between if path in _differences(it)]
        if made and changed:
            # A rollback may have brought the value of the base back.
            world.require(changed[0][0] == changed[-1][1], "config: a set overwrote a change after its base", evidence)
        elif isinstance(answer.error, fdn.Conflict):
            world.reach("config: a changed path refused an old base")
            earlier = [it for it in between if path in _differences(it) and self._began_at(it) <= answer.ended_at]
            world.require(earlier, "config: an unchanged path refused its base", evidence)

    def _began_at(self, release: fdn.ConfigRelease) -> float:
        change = self._changes.get(release.why)
        return 0.0 if change is None or change.answer is None else change.answer.began_at

    def _judge_edit(self, edit: _Change, history: list[fdn.ConfigRelease]) -> None:
        """Require that an edit without a majority shows in the history, if a node has kept it."""
        if edit.answer is None or edit.release is None or edit.release.state != "pending":
            return
        began_at = edit.answer.began_at
        holders = [it for it in self.world.processes if it.name in edit.release.nodes and it.is_alive]
        holders = [it for it in holders if self._snapshots[it][0][0] < began_at or self._kept_disk(it, began_at)]
        ((path, value),) = edit.values.items()
        if not holders or edit.release.notes:
            return
        shown = [_differences(it)[path][1] for it in history if path in _differences(it)]
        shown += [conflict.theirs for it in history for conflict in it.conflicts if conflict.path == f"shop.{path}"]
        if path == "notes":
            value = max(value, key=value.get)
            shown = [name for notes in shown for name in notes]
        # A later edit on the same side replaces the value without a conflict.
        others = [it for it in self._changes.values() if it is not edit and it.may_be_pending and path in it.values]
        is_replaced = any(it.answer is None or it.answer.ended_at >= began_at for it in others if _drops(it, value))
        self.world.require(value in shown or is_replaced, "config: an edit without a majority is lost", edit.release)

    def _judge_merge(self, merge: fdn.ConfigRelease) -> None:
        """Require that a merge silently drops only the values that an editor had seen and replaced."""
        if merge.conflicts:
            self.world.reach("config: a merge met a conflict")
        editors = [it for it in self._changes.values() if it.may_be_pending]
        for path, (before, after) in _differences(merge).items():
            if path == "notes":
                dropped = [name for name in before if name not in after]
            else:
                dropped = [] if any(it.path == "shop.banner" for it in merge.conflicts) else [before]
            for value in dropped:
                knew = [it for it in editors if path in it.values and (it.answer is None or value in it.known)]
                is_meant = any(_drops(it, value) for it in knew)
                self.world.require(is_meant, "config: a merge dropped a value in silence", f"{value}: {merge}")

    def _kept_disk(self, process: Process, since: float) -> bool:
        former = [it for it in self.world.processes if it.name == process.name and it.wipes < process.wipes]
        if any(it.ended_at is None or it.ended_at >= since for it in former):
            return False  # a damaged directory may be replaced long after its fault
        return process.kind == "state" and not was_hit(self.world, process, _DISK_FAULTS, since)

    def _judge_snapshots(self, node: Process, states: dict[int, dict[str, Any]]) -> None:
        """Require that a node runs releases in their order, and none older than one that it has confirmed."""
        started_at = self._snapshots[node][0][0]
        confirmed = []
        for change in self._changes.values():
            answer = change.answer
            release = change.release
            if answer is None or release is None or release.state != "stable" or node.name not in release.nodes:
                continue
            if answer.ended_at > started_at:
                confirmed.append((answer.ended_at, release.number))
            elif not release.notes and self._kept_disk(node, answer.began_at):
                self.world.reach("config: a node restarted with a release that it had confirmed")
                confirmed.append((answer.ended_at, release.number))
        reached = 0
        for at, snapshot in self._snapshots[node]:
            reached = max([reached, *(number for confirmed_at, number in confirmed if confirmed_at < at)])
            fits = [
                it for it, state in states.items() if all(getattr(snapshot, path) == state[path] for path in _PLAIN)
            ]
            evidence = f"{node.id} at {at:.3f} runs {snapshot} of the releases {fits}, after release {reached}"
            self.world.require(fits and fits[-1] >= reached, "config: a node runs an older release", evidence)
            reached = next((number for number in fits if number >= reached), reached)


def _undeclared(process: Process) -> tuple[type[Exception], ...]:
    """Return the error of a change that reaches only starting nodes, which have not declared the section yet."""
    return (fdn.NotFound,) if process.kind == "client" else ()


def _differences(release: fdn.ConfigRelease) -> dict[str, tuple[Any, Any]]:
    """Return the values before and after a release, by path. A trial's path is left out, since it may be reverted."""
    differences = {}
    for change in release.changes:
        path = change.path.removeprefix("shop.")
        if path in _DEFAULTS:
            differences[path] = (change.before or _DEFAULTS[path], change.after or _DEFAULTS[path])
    return differences


def _drops(change: _Change, value: int | str) -> bool:
    """Return whether a change replaces a banner, or lacks the note of this name."""
    return value not in change.values.get("notes", ())
