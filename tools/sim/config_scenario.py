"""Operators change the configuration on all nodes at once, during partitions and crashes.

Each operation writes its own number, so every value names its author. The checks compare the operators' answers and the
nodes' snapshots with a replay of the store's writes.
"""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError, Conflict, DeadlineExceeded, Error
from fdn.services.config.declaring import Config, option
from fdn.services.config.model import ConfigHead, StoredRelease
from fdn.services.config.requests import ConfigWrite
from fdn.services.config.schema import ConfigSchema
from tools.sim import faults
from tools.sim.config_node import ConfigNode, ConfigWorld
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("CONFIG",)

_LOOSE_S: Final = 12.0
_CALM_S: Final = 20.0
_BURSTS: Final = 10
_FAULTS: Final = ("crash", "crash", "pause", "partition", "partition", "one-way", "loss", "slow", "duplication")
_KINDS: Final = ("pair", "pair", "edit", "edit", "edit", "trial", "misfit", "rollback", "override")
_EVENTUAL: Final = ("latest", "majority", "map", "map")


class _Sim(Config):
    left: int = 0  # always set together with `right`
    right: Annotated[int, option(ge=0)] = 0
    a: int = 0
    b: int = 0
    latest: Annotated[int, option(eventual="latest")] = 0
    majority: Annotated[int, option(eventual="majority")] = 0
    map: Annotated[dict[str, int], option(eventual="structural")] = dataclasses.field(default_factory=dict)


_SCHEMA: Final = ConfigSchema(_Sim)


@dataclasses.dataclass
class _Operation:
    kind: str
    asked: ConfigWrite
    began: float
    ended: float = math.inf
    answer: dict[str, Any] = dataclasses.field(default_factory=dict)
    error: Error | None = None


class _Story:
    def __init__(self, simulation: Simulation) -> None:
        self.shared = ConfigWorld(simulation)
        self.operations: dict[str, _Operation] = {}  # by author
        self.snapshots = 0
        self._stored: dict[str, int] = {}  # the last release that each node was reported to have on its disk

    def boot(self, process: Process) -> ConfigNode:
        node = ConfigNode(self.shared, process)
        section = node.tree.declare(_SCHEMA)
        versions = [0]

        def on_change(values: Any, now: _Sim) -> None:
            self.snapshots += 1
            head = node.replica.state.head
            _require(now.left == now.right, f"torn snapshot: {process.name} runs {now.left} with {now.right}")
            is_forward = head.version >= versions[-1] and head.last >= self._stored.get(process.name, 0)
            _require(is_forward, f"not linearizable: {process.name} went back to release {head.last}")
            versions.append(head.version)

        section.on_change = on_change
        on_change({}, section.snapshot)
        return node

    def begin(self, name: str, kind: str) -> None:
        node = self.shared.nodes[name]
        node.step(self._operate(node, kind))

    async def _operate(self, node: ConfigNode, kind: str) -> None:
        number, world = len(self.operations) + 1, node.process.world
        asked = ConfigWrite({"sim.left": number, "sim.right": number}, author=str(number), ttl_s=2.0)
        operation = self.operations[asked.author] = _Operation(kind, asked, world.now)
        seen = node.replica.state.head.stable.number
        match kind:
            case "edit":
                asked.values, asked.base = {node.rng.choice(("sim.a", "sim.b")): number}, seen
                await node.sleep(node.rng.uniform(0.0, 2.0))
            case "trial":
                asked.first, asked.watch_s = 0.4, 0.5
            case "misfit":
                asked.values["sim.right"] = -1
            case "rollback":
                asked.values, asked.release = {}, node.rng.randint(0, seen)
            case "map":
                asked.values = {"sim.map": {**node.tree.sections["sim"].snapshot.map, asked.author: number}}
            case "latest" | "majority":
                asked.values = {f"sim.{kind}": number}
        try:
            operation.answer = await getattr(node.releaser, kind if kind in ("rollback", "override") else "set")(asked)
        except Error as error:
            operation.error = error
        operation.ended = world.now
        if operation.answer.get("state") == "stable" and not operation.answer["notes"]:
            for name in operation.answer["nodes"]:
                self._stored[name] = max(self._stored.get(name, 0), operation.answer["number"])


def _require(holds: object, violation: str) -> None:
    if not holds:
        raise Violation(violation)


def _values(release: StoredRelease) -> dict[str, Any]:
    return {key: it.value for key, it in release.values.items()}


def _replay(story: _Story) -> list[ConfigHead]:
    """Check that each write is one operation, applied to the write before it, between its call and its answer."""
    heads, stable, done = [ConfigHead()], {0: StoredRelease()}, dict[str, int]()
    for at, rows in story.shared.writes:
        before, head = heads[-1], msgspec.json.decode(rows["fdn.config/head"], type=ConfigHead)
        release = head.trial.release if head.trial and not before.trial else head.stable
        expected = _values(before.stable)
        _require(head.last - before.last in (0, 1), f"not linearizable: release {head.last} follows {before.last}")
        if head.merged != before.merged:
            expected = {key: it for key, it in expected.items() if key[4:] not in _EVENTUAL}
            expected |= {key: it for key, it in _values(release).items() if key[4:] in _EVENTUAL}
        elif before.trial and not head.trial and release.by.author == before.trial.release.by.author:
            expected |= story.operations[release.by.author].asked.values
        elif release != before.stable:
            author, operation = release.by.author, story.operations[release.by.author]
            is_once = author not in done and release.number == before.last + 1 and operation.kind != "misfit"
            may_write = operation.error is None or isinstance(operation.error, DeadlineExceeded)
            is_timely = operation.began <= at <= operation.ended
            _require(is_once and may_write and is_timely, f"not linearizable: release {release.number} by {operation}")
            done[author], asked = release.number, operation.asked
            expected = expected | asked.values if asked.release is None else _values(stable[asked.release])
            for key in asked.values if asked.base is not None else ():
                is_unchanged = _values(stable[asked.base or 0]).get(key) == _values(before.stable).get(key)
                _require(
                    is_unchanged, f"lost edit: release {release.number} overwrote {key}, which its author never saw"
                )
        _require(
            _values(release) == expected, f"lost edit: release {release.number} has {_values(release)}, not {expected}"
        )
        stable[release.number] = release
        heads.append(head)
    for author, it in story.operations.items():
        if it.answer.get("state") in ("stable", "trial"):
            _require(done.get(author) == it.answer["number"], f"not linearizable: no write belongs to {it}")
        if it.kind == "edit" and isinstance(it.error, Conflict):
            later = (change.path for n, each in stable.items() if n > (it.asked.base or 0) for change in each.changes)
            _require(it.asked.values.keys() & later, f"lost edit: a disjoint edit was refused: {it}")
        if isinstance(it.error, ConfigError | BadRequest):
            _require(it.kind in ("misfit", "trial"), f"lost edit: a valid change was refused: {it}")
    return heads


def _check_merges(story: _Story, heads: Sequence[ConfigHead]) -> None:
    """Check that each cut-off edit is in a release or its conflicts, and that a merge drops no value unseen."""
    merges = [(old.stable, new.stable) for old, new in itertools.pairwise(heads) if old.merged != new.merged]
    replaced = [(it.change.path, it.change.before) for it in story.shared.edits.values()]
    logged = [(it.path, side) for _, new in merges for it in new.conflicts for side in (it.ours, it.theirs)]
    released = [pair for _, new in merges for pair in _values(new).items()]
    for it in story.operations.values():
        for pair in it.asked.values.items() if it.answer.get("state") == "pending" else ():
            _require(pair in released + logged + replaced, f"lost edit: the cut-off edit {pair} was never merged")
    for old, new in merges:
        for pair in _values(old).items():
            _require(pair in (*_values(new).items(), *logged, *replaced), f"lost edit: a merge dropped {pair} silently")
        for conflict in new.conflicts:
            if isinstance(conflict.ours, dict) and isinstance(conflict.theirs, dict):
                added = max(conflict.theirs, key=int)
                _require(added in conflict.kept, f"lost edit: {conflict} lacks the key {added}")  # type: ignore[operator]


def _names(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def _plan(simulation: Simulation, count: int) -> tuple[faults.Fault, ...]:
    return faults.plan(simulation.world.rng("faults"), _names(count), _LOOSE_S, _FAULTS, per_minute=50.0)


def _play(simulation: Simulation, count: int, schedule: Sequence[faults.Fault]) -> Figures:
    story, rng = _Story(simulation), simulation.world.rng("operators")
    processes = [simulation.add(name, story.boot) for name in _names(count)]
    for _ in range(_BURSTS):
        at_s = rng.uniform(0.5, _LOOSE_S)
        for process in rng.choices(processes, k=3):
            simulation.world.after(at_s, process.call, story.begin, process.name, rng.choice(_KINDS + 2 * _EVENTUAL))
    faults.unleash(simulation, schedule)
    simulation.run(_LOOSE_S + _CALM_S)
    heads = _replay(story)
    _check_merges(story, heads)
    expected = _Sim(**{key[4:]: it for key, it in _values(heads[-1].stable).items()})
    for name, node in story.shared.nodes.items():
        state, now = node.replica.state, node.tree.sections["sim"].snapshot
        is_settled = state.head == heads[-1] and not state.edits and not state.head.trial
        _require(is_settled and now == expected, f"diverged: {name} runs {now}, and the store has {expected}")
    operations = story.operations.values()
    return {
        "releases": heads[-1].last,
        "snapshots": story.snapshots,
        "cut_off_edits": sum(it.answer.get("state") == "pending" for it in operations),
        "conflicts": sum({it.stable.number: len(it.stable.conflicts) for it in heads}.values()),
        "refused_edits": sum(it.kind == "edit" and isinstance(it.error, Conflict) for it in operations),
        "faults": len(schedule),
    }


CONFIG: Final = Scenario(
    name="config",
    summary="concurrent releases, edits and trials: linearizable, whole snapshots, convergent, and no edit is lost",
    nodes=5,
    plan=_plan,
    play=_play,
    counted={
        "not_linearizable": "not linearizable",
        "torn_snapshots": "torn snapshot",
        "diverged": "diverged",
        "lost_edits": "lost edit",
    },
)
