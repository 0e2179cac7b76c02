"""A study of partition healing: the time until a split cluster has merged, stage by stage, in virtual time.

It runs whole members (SWIM, overlay, healer) with the `lan` settings. The network is partitioned in four ways, for
seconds up to a day. Each stage is timed from the end of the partition:

- `contact`: some member considers a member of the other side alive again.
- `views`: every member considers all others alive.
- `links`: in addition, open links connect all members.

To save time, processes run only through the beginning of a long partition, in which views change. They are paused for
the rest, while their clocks advance. One run with five members simulates each partition in full.
"""

import dataclasses
import functools
import hashlib
import itertools
import json
import math
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberClaim, Status, SwimSettings
from tools.sim.branches import play_branches
from tools.sim.graphs import components
from tools.sim.membership import Member, MemberSettings
from tools.sim.network import Rule
from tools.sim.simulation import Simulation
from tools.sim.study import Study, StudyRequest

__all__ = ("PARTITION", "settings_for")

_SIZES: Final = (5, 50, 1000)  # sizes below the requested one are measured too
_MESH_MAX: Final = 50  # larger clusters have HyParView, as in production
_LASTS_S: Final = (5.0, 60.0, 600.0, 86400.0)
_AWAKE_S: Final = 30.0
_LIVES_THROUGH: Final = (5, "halves")  # the size and split that the first seed simulates without a pause
_PROMISE_S: Final = 10.0
_GIVES_UP_S: Final = 60.0
_POLL_S: Final = 0.05
_LINKS: Final = ("contact", "views", "links")


def _hyparview(claim: MemberClaim, rng: random.Random) -> HyParView:
    return HyParView(Peer(claim.subject, claim.incarnation, claim.endpoints), HyParViewSettings(), rng)


_MESH: Final = MemberSettings(swim=SwimSettings.lan(), seeds=("n0", "n1"), keeps_changes=False)
_FEW_LINKS: Final = dataclasses.replace(_MESH, overlay=_hyparview, is_partial=True)


def settings_for(count: int, mesh_max: int | None = None) -> MemberSettings:
    """Return the member settings for a cluster of this size. `mesh_max` overrides the largest full mesh."""
    return _MESH if count <= (mesh_max or _MESH_MAX) else _FEW_LINKS


@dataclasses.dataclass(frozen=True, slots=True)
class _Split:
    """The members of each side. A member on neither side reaches both, and is a bridge."""

    one: tuple[str, ...]
    other: tuple[str, ...]
    one_way: bool = False


def _splits(names: Sequence[str], rng: random.Random) -> dict[str, _Split]:
    alone, half = rng.choice(names), len(names) // 2
    shuffled = rng.sample(names, len(names))
    return {
        "1|n-1": _Split((alone,), tuple(name for name in names if name != alone)),
        "halves": _Split(tuple(shuffled[:half]), tuple(shuffled[half:])),
        "one way": _Split(tuple(shuffled[:half]), tuple(shuffled[half:]), one_way=True),
        "bridge": _Split(tuple(shuffled[:half]), tuple(shuffled[half + 1 :])),
    }


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    kinds = tuple(_splits(["n0"], random.Random(0)))
    cells = list(itertools.product(_LASTS_S, kinds))
    rows = []
    with open(request.trace or os.devnull, "w", encoding="utf-8") as out:
        for count in sorted({request.nodes, *(size for size in _SIZES if size < request.nodes)}):
            seeds = range(request.seed, request.seed + (request.seeds if count <= _MESH_MAX else 1))
            recovered: dict[tuple[float, str], list[Mapping[str, float]]] = {cell: [] for cell in cells}
            for seed in seeds:
                request.progress(f"{count} nodes, seed {seed}")
                cluster = _Cluster(seed, count, is_traced=request.trace is not None, progress=request.progress)
                lives = _LIVES_THROUGH if seed == request.seed else None
                plays = (
                    functools.partial(cluster.part, kind, math.inf if (count, kind) == lives else _AWAKE_S)
                    for kind in kinds
                )
                for kind, mended in zip(kinds, play_branches(plays), strict=True):
                    for lasts_s, (took, trace) in zip(_LASTS_S, mended, strict=True):
                        recovered[lasts_s, kind].append(took)
                        out.writelines(trace)
            rows += [_row(count, kind, lasts_s, seeds, took) for (lasts_s, kind), took in recovered.items()]
    return {
        "recovery_s_max": max(row["recovery_s_max"] for row in rows),
        "promised_s": _PROMISE_S,
        "recovered_in_time": all(row["recovery_s_max"] <= _PROMISE_S for row in rows),
        "rows": rows,
    }


def _row(
    count: int, kind: str, lasts_s: float, seeds: Sequence[int], took: Sequence[Mapping[str, float]]
) -> dict[str, Any]:
    return {
        "nodes": count,
        "split": kind,
        "lasts_s": lasts_s,
        "seeds": list(seeds),
        "chain_s_max": {link: max(one[link] for one in took) for link in _LINKS},
        "recovery_s_max": max(max(one.values()) for one in took),
    }


class _Cluster:
    """A fully formed cluster that can be partitioned once."""

    def __init__(
        self, seed: int, count: int, *, is_traced: bool, progress: Callable[[str], object] = lambda text: None
    ) -> None:
        self._simulation = Simulation(seed)
        self._simulation.world.is_noted = False
        self._names = [f"n{number}" for number in range(count)]
        self._is_mesh = count <= _MESH_MAX
        self._is_traced = is_traced
        self._progress = progress
        for name in self._names:
            self._simulation.add(name, functools.partial(Member, settings_for(count)))
        claims = {NodeId(name): self._member(name).swim.me for name in self._names}
        for name in self._names:
            self._simulation.processes[name].call(self._member(name).learn, claims)
        self._until(self._is_whole)

    def part(self, kind: str, awake_s: float) -> list[tuple[dict[str, float], list[str]]]:
        """Partition the cluster, and heal it after each duration of `_LASTS_S`, each in a forked branch.

        Returns:
            For each duration, the seconds from the healing to each stage, and the lines of the trace.
        """
        simulation = self._simulation
        split = _splits(self._names, simulation.world.rng("split"))[kind]
        trace = _Trace(simulation)
        if self._is_traced:
            trace.watch()
        rules = [simulation.network.impose(split.one, split.other, None)]
        if not split.one_way:
            rules.append(simulation.network.impose(split.other, split.one, None))

        def mends() -> Iterator[Callable[[], tuple[dict[str, float], list[str]]]]:
            lived_s = 0.0
            for lasts_s in _LASTS_S:  # the durations share one simulated beginning, and each forks off
                simulation.run(min(lasts_s, awake_s) - lived_s)
                lived_s = min(lasts_s, awake_s)
                labels = {"seed": simulation.world.seed, "nodes": len(self._names), "split": kind, "lasts_s": lasts_s}
                yield functools.partial(self._mend, split, rules, lasts_s - lived_s, trace, labels)

        return play_branches(mends())

    def _mend(
        self, split: _Split, rules: Sequence[Rule], asleep_s: float, trace: "_Trace", labels: Mapping[str, Any]
    ) -> tuple[dict[str, float], list[str]]:
        simulation = self._simulation
        if asleep_s:
            for process in simulation.processes.values():
                process.stop()
            simulation.run(asleep_s)
            for process in simulation.processes.values():
                process.resume()
        for rule in rules:
            simulation.network.lift(rule)
        mended_at = simulation.world.now
        took = {}
        for link, is_done in (
            ("contact", lambda: self._is_in_contact(split)),
            ("views", self._is_agreed),
            ("links", self._is_whole),
        ):
            self._until(is_done)
            took[link] = simulation.world.now - mended_at
        self._progress("{nodes} nodes, seed {seed}, {split}, {lasts_s:g} s: whole".format_map(labels))
        return took, trace.lines(labels)

    def _until(self, condition: Callable[[], bool]) -> None:
        ends_at = self._simulation.world.now + _GIVES_UP_S
        while not condition():
            if self._simulation.world.now >= ends_at:
                return  # the reported time then exceeds the promised bound
            self._simulation.run(_POLL_S)

    def _member(self, name: str) -> Member:
        program = self._simulation.processes[name].program
        assert isinstance(program, Member)
        return program

    def _is_in_contact(self, split: _Split) -> bool:
        pairs = ((split.one, split.other), (split.other, split.one))
        return any(
            (held := self._member(name).swim.claim_about(NodeId(peer))) is not None and held.status is Status.ALIVE
            for ours, theirs in pairs
            for name in ours
            for peer in theirs
        )

    def _is_agreed(self) -> bool:
        for place, name in enumerate(self._names):
            if not self._knows_all_alive(self._member(name)):
                # The member that failed the last check usually fails the next one too.
                self._names.insert(0, self._names.pop(place))
                return False
        return True

    def _knows_all_alive(self, member: Member) -> bool:
        stats = member.swim.stats()
        return stats.members == len(self._names) - 1 and not stats.suspects

    def _is_whole(self) -> bool:
        if not self._is_agreed():
            return False
        linked = {NodeId(name): [NodeId(peer) for peer in self._member(name).linked()] for name in self._names}
        if self._is_mesh:
            return all(len(peers) == len(self._names) - 1 for peers in linked.values())
        return components(linked)[0] == len(self._names)


class _Trace:
    """A hash of each view when it has changed, at most every 100 ms of virtual time, as JSON lines."""

    _INTERVAL_S: Final = 0.1

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._changed: dict[str, None] = {}
        self._seen: list[dict[str, Any]] = []

    def watch(self) -> None:
        for name, process in self._simulation.processes.items():
            assert isinstance(process.program, Member)
            process.program.on_changed = functools.partial(self._on_changed, name)
            self._on_changed(name)

    def lines(self, labels: Mapping[str, Any]) -> list[str]:
        self._write()
        return [json.dumps({**labels, **seen}) + "\n" for seen in self._seen]

    def _on_changed(self, name: str) -> None:
        if not self._changed:
            self._simulation.world.after(self._INTERVAL_S, self._write)
        self._changed[name] = None

    def _write(self) -> None:
        for name in self._changed:
            program = self._simulation.processes[name].program
            assert isinstance(program, Member)
            view = sorted((subject, status.value) for subject, status in program.view().items())
            digest = hashlib.blake2b(repr(view).encode(), digest_size=8).hexdigest()
            alive = sum(status == Status.ALIVE.value for _, status in view)
            at = round(self._simulation.world.elapsed_s, 3)
            self._seen.append({"t": at, "node": name, "view": digest, "alive": alive})
        self._changed.clear()


def _table(result: Mapping[str, Any]) -> list[str]:
    head = "".join(f"{link + ', s':>12}" for link in _LINKS)
    lines = [f"  {'nodes':>6}  {'split':<9}{'lasts, s':>10}{'seeds':>7}{head}   (the longest of all seeds)"]
    for row in result["rows"]:
        chain = "".join(f"{row['chain_s_max'][link]:>12.2f}" for link in _LINKS)
        lines.append(f"  {row['nodes']:>6}  {row['split']:<9}{row['lasts_s']:>10,.0f}{len(row['seeds']):>7}{chain}")
    return [*lines, f"  longest recovery: {result['recovery_s_max']:.2f} s; promised: {result['promised_s']:g} s"]


PARTITION: Final = Study(
    name="partition",
    summary="seconds from the end of a partition until all is whole again, link by link of the chain",
    nodes=50,
    messages=1,
    cycles=1,
    measure=_measure,
    table=_table,
    seeds=3,
)
