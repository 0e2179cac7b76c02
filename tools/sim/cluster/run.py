"""Runs one seed of `sim cluster`: draws and plays it, and checks the properties that no workload owns.

These properties are hygiene (no unplanned traceback, no unhandled error on the loop) and liveness (after the faults,
members see each other, work finishes and problems clear).
"""

import asyncio
import collections
import dataclasses
import hashlib
import importlib
import logging
import pkgutil
import random
import re
import tempfile
import time
import traceback
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

import fdn
from fdn.scopes.context import clock_var
from fdn.testing.clock import STARTS_AT, VirtualLoop
from fdn.testing.nemesis import PlannedFault, draw_faults
from fdn.testing.trials import repeatable
from tools.sim.cluster import workloads
from tools.sim.cluster.log_watch import watching_logs
from tools.sim.cluster.restores.plan import NEEDED, RESTORE, draw_restore_shape, draw_steps
from tools.sim.cluster.restores.story import RestoreStory
from tools.sim.cluster.shapes import MESSAGE_KINDS, Shape, ShapeNemesis, SimCluster, draw_regions, draw_shape
from tools.sim.cluster.stops.plan import ORDERLY, draw_routes, draw_stop_shape, draw_stops
from tools.sim.cluster.stops.story import StopStory
from tools.sim.cluster.world import FINISH_S, PASSING, Process, Workload, World

__all__ = ("RARE", "WORKLOADS", "Played", "Recipe", "play")

_FAULTS_S: Final = (6.0, 6.0, 12.0, 12.0, 12.0, 20.0, 35.0)
_FAULTLESS_ONE_IN: Final = 4
_FAULTLESS_S: Final = 12.0
_RESTORE_ONE_IN: Final = 20
_RESTORE_REMAINDER: Final = 13  # never coincides with a faultless seed or a `_PATIENT_ONE_IN` seed
_ORDERLY_ONE_IN: Final = 10
_ORDERLY_REMAINDER: Final = 7  # never coincides with a restore, a faultless seed or a `_PATIENT_ONE_IN` seed
_MESSAGES: Final = ("calls", "events", "flows")  # each seed without faults runs these workloads
_TTL_ROUND_TRIPS: Final = 40
_POLL_S: Final = 0.5
_JUDGE_S: Final = 600.0
_PROBLEMS_S: Final = 150.0  # for repairing replicas, and for problems that cover the last minute
_REMEMBERED_S: Final = 16 * 60.0  # the longest window of a problem is 15 minutes
_PATIENT_ONE_IN: Final = 200  # one seed in this many waits for `_REMEMBERED_S`
_BUSY_S_MAX: Final = 180.0
# These kinds of problem stay listed for minutes after their cause has ended, as the manual documents.
_REMEMBERED: Final = (
    *("crash_loop", "node_flapping", "leader_changes", "traffic_stopped", "error_budget", "service_missing"),
    *("subscription_failing", "retry_storm", "service_slow", "instance_worse", "events_dropped", "store_slow"),
)
RARE: Final = (
    "cluster: a crash tore a write",
    "cluster: a node was retired",
    "cluster: a damaged directory was replaced",
    "cluster: a start failed",
    *(f"cluster: a client left a {state} node" for state in ("stopping", "killed", "frozen", "cut-off")),
)


def _find_workloads() -> Iterator[type[Workload]]:
    for module in pkgutil.iter_modules(workloads.__path__):
        found = vars(importlib.import_module(f"{workloads.__name__}.{module.name}")).values()
        yield from (it for it in found if isinstance(it, type) and issubclass(it, Workload) and "NAME" in vars(it))


WORKLOADS: Final[Mapping[str, type[Workload]]] = {kind.NAME: kind for kind in _find_workloads()}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """All that decides a run.

    Attributes:
        features: The workloads to draw from.
        kinds: The kinds of fault to draw from.
        nodes: The number of state nodes, or None to draw it.
        only: The numbers of the faults that happen, or None for all.
        is_plain: Whether the seed draws only the basic cases, and always has faults.
    """

    seed: int
    features: Sequence[str]
    kinds: Sequence[str]
    nodes: int | None = None
    only: Collection[int] | None = None
    is_plain: bool = False

    @property
    def is_restore(self) -> bool:
        """Whether the seed plays a restore."""
        return self._is_taken_by(RESTORE, self.seed % _RESTORE_ONE_IN == _RESTORE_REMAINDER)

    @property
    def is_orderly(self) -> bool:
        """Whether the seed has orderly stops, and no other fault."""
        return self._is_taken_by(ORDERLY, self.seed % _ORDERLY_ONE_IN == _ORDERLY_REMAINDER)

    def _is_taken_by(self, kind: str, is_its_turn: bool) -> bool:
        """Return whether a kind takes the whole seed. It has its own workload, so `features` leaves it out."""
        may_be_drawn = kind in self.kinds and not self.is_plain and {*self.features} == {*WORKLOADS}
        return {*self.kinds} == {kind} or (may_be_drawn and is_its_turn)

    @property
    def is_faultless(self) -> bool:
        is_special = self.is_plain or self.is_restore or self.is_orderly
        return not is_special and self.seed % _FAULTLESS_ONE_IN == _FAULTLESS_ONE_IN // 2

    @property
    def duration_s(self) -> float:
        return _FAULTLESS_S if self.is_faultless else random.Random(f"{self.seed} duration").choice(_FAULTS_S)

    def shape(self) -> Shape:
        if self.is_restore:
            return draw_restore_shape(self.seed, self.nodes)
        if self.is_orderly:
            return draw_stop_shape(self.seed, self.nodes)
        shape = draw_shape(self.seed, self.nodes, is_plain=self.is_plain)
        return shape if self.is_plain or self.is_faultless else draw_regions(self.seed, shape)

    def steps(self) -> list[PlannedFault]:
        """Return the steps of a restore."""
        drawn = draw_steps(self.seed, self.shape().state_nodes)
        return [it for it in drawn if self.only is None or it.number in self.only or it.kind in NEEDED]

    def faults(self) -> list[PlannedFault]:
        if self.is_restore:
            return [it for it in self.steps() if it.kind not in NEEDED]
        if self.is_orderly:
            return [it for it in draw_stops(self.seed) if self.only is None or it.number in self.only]
        left_out = (RESTORE, ORDERLY, *(MESSAGE_KINDS if self.is_plain else ()))
        kinds = [it for it in self.kinds if it not in left_out]
        drawn = () if self.is_faultless else draw_faults(self.seed, kinds, self.duration_s)
        return [it for it in drawn if self.only is None or it.number in self.only]

    def workloads(self) -> list[str]:
        if self.is_restore:
            return [RESTORE]
        if self.is_orderly:
            return [it.name for it in draw_routes(self.seed)]
        rng = random.Random(f"{self.seed} features")
        features = [it for it in self.features if WORKLOADS[it].IS_BASIC or not self.is_plain]
        drawn = rng.sample(features, min(len(features), rng.choice((2, 2, 3, 3, 4))))
        return sorted(it for it in {*self.features} if it in drawn or (self.is_faultless and it in _MESSAGES))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Played:
    """The result of a run.

    Attributes:
        violations: The first line of each names the broken promise.
        digest: A hash of the trace, and of the time and the hosts of every message.
        trace: The requests, faults and log lines, if the run has failed or was asked for them.
    """

    recipe: Recipe
    shape: str
    violations: Sequence[str]
    digest: str
    acknowledged: int
    faults: Sequence[str]
    fault_kinds: Mapping[str, int]
    reached: Mapping[str, int]
    virtual_s: float
    processor_s: float
    trace: Sequence[str]


class _Hygiene(logging.Handler):
    """Fails the run for each traceback in a log, unless a workload has raised the error on purpose."""

    def __init__(self, world: World, loop: VirtualLoop) -> None:
        super().__init__()
        self.lines: list[tuple[float, str]] = []
        self._world = world
        self._loop = loop

    def emit(self, record: logging.LogRecord) -> None:
        machine = self._loop.machine
        if machine is not None and machine.is_down:
            return  # a real process logs nothing after its crash
        who = "" if machine is None else machine.name
        self.lines.append((self._loop.time(), f"    [{who} {record.levelname}] {record.getMessage()}"))
        if record.exc_info and (error := record.exc_info[1]) is not None and not _is_planned(error):
            self._world.report(f"hygiene: a traceback in the log of {record.name}", error, record.getMessage())


def _is_planned(error: BaseException) -> bool:
    """Return whether a workload's own code has raised the error, or has let an error of a request through."""
    if "planned" in f"{type(error).__name__} {error}".lower():
        return True
    files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    own = [name for name in files if name.startswith(workloads.__path__[0])]
    return bool(own) and isinstance(error, fdn.Error)


def play(recipe: Recipe, *, keeps_trace: bool = False) -> Played:
    """Run one seed."""
    began_s = time.process_time()
    with repeatable(recipe.seed), tempfile.TemporaryDirectory(prefix="fdn-sim-") as folder:
        loop = VirtualLoop(_BUSY_S_MAX)
        run = _Run(recipe, Path(folder), loop)
        try:
            with watching_logs(run.world):
                loop.run_until_complete(run.play())
        except Exception as error:
            run.world.report("liveness: the run did not end", error)
        finally:
            run.close()
        return run.result(time.process_time() - began_s, keeps_trace)


class _Run:
    def __init__(self, recipe: Recipe, folder: Path, loop: VirtualLoop) -> None:
        self._recipe = recipe
        self._loop = loop
        self._shape = recipe.shape()
        self._cluster = cluster = SimCluster(recipe.seed, self._shape)
        self._messages: list[tuple[float, str, str]] = []
        counts = self._shape.state_nodes, self._shape.workers
        self.world = cluster.world = World(recipe.seed, folder, *counts, loop, cluster._wall)
        self.world.is_faultless = recipe.is_faultless
        self.world.round_trip_s = max(self._shape.round_trips_ms, default=0) / 1000
        self.world.ttl_s_min = _TTL_ROUND_TRIPS * self.world.round_trip_s
        self.world.is_plain = recipe.is_plain
        self._hygiene = _Hygiene(self.world, loop)
        self._logger = logging.getLogger("fdn")
        self._logged_as = self._logger.level, self._logger.propagate

    async def play(self) -> None:
        self._watch()
        if self._recipe.is_restore:
            await RestoreStory(self._cluster).play(self._recipe.steps())
        elif self._recipe.is_orderly:
            await StopStory(self._cluster, draw_routes(self._recipe.seed)).play(self._recipe.faults())
        else:
            await self._play_faults()
        await self._cluster.close()

    async def _play_faults(self) -> None:
        cluster, world, shape = self._cluster, self.world, self._shape
        cluster.workloads = [WORKLOADS[name](world) for name in self._recipe.workloads()]
        nemesis = ShapeNemesis(cluster, self._recipe.faults())
        world.faults = nemesis.injected
        names = [f"n{it + 1}" for it in range(shape.state_nodes)] + [f"w{it + 1}" for it in range(shape.workers)]
        starts = [asyncio.create_task(nemesis.first_start(name, cluster.settings_of(name))) for name in names]
        await asyncio.sleep(0)
        for number in range(shape.clients):
            cluster.start_client(f"c{number + 1}")
        nemesis.begin()
        await asyncio.sleep(self._recipe.duration_s)
        await nemesis.end()
        await asyncio.gather(*starts)
        world.is_busy = False
        world.note("all faults have ended")
        await asyncio.sleep(_POLL_S)  # a process that has just started makes its first requests
        await self._judge(nemesis)

    async def _judge(self, nemesis: ShapeNemesis) -> None:
        cluster, world = self._cluster, self.world
        try:
            await cluster.settle()
        except AssertionError as error:
            world.require(False, "liveness: the members do not see each other", error)
            return
        judge = cluster.start_client("judge", drives=False)
        ends_at = world.now + FINISH_S
        for workload in cluster.workloads:
            while (left := await workload.unfinished(judge)) and world.now < ends_at:
                if world.violations:
                    return  # the seed has failed, and its work may never end
                await nemesis.replace_damaged()
                await asyncio.sleep(_POLL_S)
            world.require(not left, f"liveness: {workload.NAME} has work that does not end", left)
        # The oracles mostly wait, and each virtual second costs the heartbeats of all nodes. So they wait together.
        alone = [it for it in cluster.workloads if it.IS_JUDGED_ALONE or world.is_plain]
        for workload in alone:
            await self._judge_workload(workload, judge)
        await asyncio.gather(*(self._judge_workload(it, judge) for it in cluster.workloads if it not in alone))
        if not world.violations:
            await self._judge_problems(judge, nemesis)

    async def _judge_workload(self, workload: Workload, judge: Process) -> None:
        try:
            async with asyncio.timeout(_JUDGE_S):
                await workload.judge(judge)
        except Exception as error:
            self.world.report(f"{workload.NAME}: the oracle raised", error)

    async def _judge_problems(self, judge: Process, nemesis: ShapeNemesis) -> None:
        is_patient = self._recipe.seed % _PATIENT_ONE_IN == _PATIENT_ONE_IN - 1
        expected = {kind for workload in self._cluster.workloads for kind in workload.PROBLEMS}
        expected.update(() if is_patient else _REMEMBERED)
        lasting = {it for workload in self._cluster.workloads for it in workload.lasting_problems()}
        ends_at = self.world.now + (_REMEMBERED_S if is_patient else _PROBLEMS_S)
        pause_s = 1.0
        while True:
            await nemesis.replace_damaged()
            try:
                problems = await judge.api.problems.ls()
                unheard = [f"node_gone:{name}" for name in nemesis.unwitnessed()]
                unheard += ["partition"] * (len(unheard) > 1)  # any other silent node has a problem of its own
                excused = lasting.union(unheard)
                left = [
                    f"{it.id}: {it.sentence}" for it in problems if it.kind not in expected and it.id not in excused
                ]
                silent = [name for name in problems.missing if f"node_gone:{name}" not in unheard]
                left += [f"missing: {name} gives no answer" for name in silent]
            except PASSING as error:
                left = [f"unanswered: {error}"]
            if not left or self.world.now > ends_at:
                break
            self.world.note(f"problems: {[it.partition(': ')[0] for it in left]}")
            await asyncio.sleep(pause_s := min(20.0, 1.4 * pause_s))
        for line in left:
            self.world.require(False, f"liveness: the problem {line.partition(':')[0]} does not end", line)

    def _watch(self) -> None:
        loop, network = self._loop, self._cluster.network
        latency_s = network.latency_s
        assert latency_s is not None

        def traced_latency_s(sender: str, receiver: str) -> float:
            self._messages.append((loop.time(), sender, receiver))
            return latency_s(sender, receiver)

        def on_fault(_: object, fault: dict[str, Any]) -> None:
            error = fault.get("exception") or RuntimeError(fault["message"])
            if loop.machine is None or not loop.machine.is_down:
                self.world.report("hygiene: an error reached the loop", error, fault["message"])

        network.latency_s = traced_latency_s
        clock_var.set(loop.time)
        loop.set_exception_handler(on_fault)
        self._logger.addHandler(self._hygiene)
        self._logger.setLevel(logging.INFO)
        self._logger.propagate = False

    def close(self) -> None:
        self._logger.removeHandler(self._hygiene)
        self._logger.setLevel(self._logged_as[0])
        self._logger.propagate = self._logged_as[1]
        self._loop.close()

    def result(self, processor_s: float, keeps_trace: bool) -> Played:
        world = self.world
        digest = hashlib.sha256(msgspec.msgpack.encode([self._messages, world.trace]))
        world.reached["cluster: a crash tore a write"] += sum(it.torn_writes for it in self._cluster._disks.values())
        world.reached["cluster: a start failed"] += sum("does not start" in text for _, text in world.trace)
        wipes = self._cluster._wipes.total() - sum(it.kind == "wipe" for it in world.faults)
        world.reached["cluster: a damaged directory was replaced"] += wipes
        lines = [*world.trace, *self._hygiene.lines] if keeps_trace or world.violations else []
        if lines:
            lines += [(it.began_at, f"FAULT {it.kind} of {', '.join(it.names)}") for it in world.faults]
            lines += [(it.ended_at, f"END of {it.kind} of {', '.join(it.names)}") for it in world.faults if it.ended_at]
        return Played(
            recipe=self._recipe,
            shape=re.sub(r"^Shape\(|\)$", "", str(self._shape)),
            violations=[*world.violations],
            digest=digest.hexdigest()[:16],
            acknowledged=world.acknowledged,
            faults=[*map(str, world.faults)],
            fault_kinds=collections.Counter(it.kind for it in world.faults),
            reached=+world.reached,
            virtual_s=self._loop.time() - STARTS_AT,
            processor_s=processor_s,
            trace=[f"{when:9.4f}  {text}" for when, text in sorted(lines, key=lambda line: line[0])],
        )
