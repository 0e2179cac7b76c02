"""Supervision trees across nodes: restarts by strategy, fencing tokens, scaling, monitors and the stop.

The promises are those of docs/how-to/supervision.md.
"""

import asyncio
import itertools
from typing import Final

import fdn
from tools.sim.cluster.workloads._excuses import (
    may_be_cut_off,
)
from tools.sim.cluster.workloads._runs import Planned, Run, Runs, insist, paced, wait_until
from tools.sim.cluster.world import Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Trees",)

_TREE: Final = "crew"
_MEMBER: Final = "trees.member"
_HEAD: Final = f"{_TREE}/head"
_TAIL: Final = f"{_TREE}/tail"
_ONCE: Final = "once"  # a tree with one temporary child


class Trees(Workload):
    """Runs a tree of one `head`, several `hand` and one `tail` child, which fail on command."""

    NAME = "trees"
    RARE = (
        "trees: a child was lost with its node",
        "trees: a child moved during a cut",
        "trees: a monitor went on after a number",
        "trees: the tree was scaled",
    )
    PROBLEMS = ("restart_storm", "child_loses_nodes")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._strategy = world.rng.choice(["one_for_one", "one_for_all", "rest_for_one"])
        self._runs = Runs(world)  # by path, with the fencing token as the attempt
        self._fail_signals: dict[Run, asyncio.Event] = {}
        self._deaths: dict[int, fdn.ChildDeath] = {}
        self._counts = {2}  # the numbers of hands that the tree may have
        self._is_scaling = False
        self._is_spawned = False
        self._has_once = False

    def declare(self, app: fdn.App, process: Process) -> None:
        @app.child(_MEMBER)
        async def member(me: fdn.ChildContext) -> None:
            with self._runs.record(process, _path(me.path), me.run) as run:
                self._fail_signals[run] = asyncio.Event()
                await self._fail_signals[run].wait()
                raise Planned(f"run {run.number}.")

    async def _spawn(self, process: Process) -> None:
        supervisor = fdn.Supervisor(
            _TREE,
            fdn.Child(_MEMBER, name="head"),
            fdn.Child(_MEMBER, name="hand", count=2),
            fdn.Child(_MEMBER, name="tail", restart="transient"),
            strategy=self._strategy,  # type: ignore[arg-type]
            restarts_max=1000,
            within=5,
            backoff_max=0.5,
        )
        # `NotFound`: no running node has the function.
        answer = await self.world.ask(process, "spawn", process.api.spawn(supervisor), (fdn.NotFound,))
        self._is_spawned |= answer.is_ok

    def _running(self) -> list[Run]:
        return [run for run in self._runs.running() if run.id.startswith(_TREE)]

    async def drive(self, process: Process) -> None:
        world, rng = self.world, process.rng
        await self._spawn(process)
        while not self._is_spawned and world.is_busy:
            await asyncio.sleep(2)
            await self._spawn(process)
        if not self._has_once:
            self._has_once = True
            spawn = process.api.spawn(_MEMBER, name=_ONCE, restart="temporary")
            await world.ask(process, f"spawn {_ONCE}", spawn, (fdn.NotFound,))
        async with asyncio.TaskGroup() as group:
            monitor = group.create_task(self._monitor(process)) if process.kind == "client" else None
            while await paced(world, process, rounds=14):
                choice = rng.random()
                if choice < 0.5 and self._running():
                    self._fail_signals[rng.choice(self._running())].set()
                elif choice < 0.75:
                    await self._scale(process, rng.randint(1, 4))
                else:
                    await world.ask(process, "tree.children", process.api.children.tree(_TREE).children())
            if monitor:
                monitor.cancel()

    async def _scale(self, process: Process, count: int) -> None:
        """Scale the hands. One operator at a time does so, and none after an unknown outcome."""
        if self._is_scaling:
            return
        self._is_scaling = True
        before = self._counts
        self._counts = before | {count}
        scale = process.api.children.tree(_TREE).scale("hand", count)
        outcome = (await self.world.ask(process, f"tree.scale {count}", scale)).outcome
        if outcome is not Outcome.UNKNOWN:
            self._counts = {count} if outcome is Outcome.OK else before
            self._is_scaling = False
        if outcome is Outcome.OK:
            self.world.reach("trees: the tree was scaled")

    async def _monitor(self, process: Process, after: int | None = None) -> None:
        """Follow the deaths until the tree has ended."""
        last = max(self._deaths, default=0) if after is None else after
        if last:
            self.world.reach("trees: a monitor went on after a number")

        async def follow() -> None:
            nonlocal last
            async for death in process.api.children.tree(_TREE).monitor(after=last):
                self.world.require(
                    death.number == last + 1, "trees: a monitor skipped or repeated a death", (last, death)
                )
                known = self._deaths.setdefault(death.number, death)
                self.world.require(known == death, "trees: two deaths have one number", (known, death))
                last = death.number

        await insist(self.world, process, "tree.monitor", follow)

    def _is_whole(self) -> bool:
        paths = sorted(run.id for run in self._running())
        hands = [path for path in paths if "hand" in path]
        return len(set(paths)) == len(paths) == len(hands) + 2 and len(hands) in self._counts

    async def unfinished(self, process: Process) -> str:
        if not self._is_spawned:
            await self._spawn(process)
        return "" if self._is_whole() else f"the tree with {self._counts} hands runs as {self._running()}"

    async def judge(self, process: Process) -> None:
        world = self.world
        tree = process.api.children.tree(_TREE)
        await asyncio.sleep(3)
        await wait_until(world, self._is_whole, 20)
        await self._judge_restart()
        infos = (await insist(world, process, "tree.children", tree.children)).value or []
        listed = sorted((_path(it.path), it.node) for it in infos if it.runs == _MEMBER and it.state == "running")
        running = sorted((run.id, run.process.name) for run in self._running())
        world.require(listed == running, "trees: the list differs from the running children", (listed, running))
        stopped = self._running()
        await insist(world, process, "tree.stop", tree.stop)
        world.require(not self._running(), "trees: a child outlived the stop", self._running())
        ends = [run.ended_at for run in sorted(stopped, key=_rank)]
        world.require(ends[0] >= max(ends) and ends[-1] <= min(ends), "trees: children stopped out of order", stopped)
        try:
            await asyncio.wait_for(self._monitor(process, after=0), 30)
        except TimeoutError:
            world.require(False, "trees: a monitor outlived its tree")
        await insist(world, process, f"tree.stop {_ONCE}", process.api.children.tree(_ONCE).stop, (fdn.NotFound,))
        self._judge_runs()
        self._judge_deaths()

    async def _judge_restart(self) -> None:
        """Let one child of the healed tree die. Exactly the children that the strategy names must start again."""
        before = self._running()
        if not self._is_whole():
            self.world.require(False, "trees: the healed tree is not whole", before)
            return
        victim = self.world.rng.choice([run for run in before if run.id in (_HEAD, _TAIL)])
        self._fail_signals[victim].set()
        await asyncio.sleep(3 + 30 * self.world.round_trip_s)  # each child's stop and start is a commit
        takes_all = self._strategy == "one_for_all" or (self._strategy == "rest_for_one" and victim.id == _HEAD)
        expected = sorted(run.id for run in before) if takes_all else [victim.id]
        fresh = [run for run in self._running() if run not in before]
        evidence = (self._strategy, victim, fresh)
        self.world.require(sorted(run.id for run in fresh) == expected, "trees: wrong children restarted", evidence)
        self.world.require(fresh == sorted(fresh, key=_rank), "trees: children started out of order", evidence)

    def _judge_runs(self) -> None:
        world = self.world
        tokens = [run.attempt for run in self._runs.all]
        world.require(len(set(tokens)) == len(tokens), "trees: two runs have one fencing token", self._runs.all)
        for path, runs in self._runs.by_id.items():
            world.require(path.startswith(_TREE) or len(runs) <= 1, "trees: a temporary child was restarted", runs)
            for former, run in itertools.pairwise(runs):
                is_in_turn = former.ended_at <= run.began_at and former.attempt < run.attempt
                # supervision.md: the runs may overlap during a cut.
                if may_be_cut_off(world, run.began_at, run.began_at, among=[former.process, run.process]):
                    if former.process is not run.process:
                        world.reach("trees: a child moved during a cut")
                else:
                    world.require(is_in_turn, "trees: two runs of a child overlap without a cut", (former, run))

    def _judge_deaths(self) -> None:
        world = self.world
        deaths = list(self._deaths.values())
        if any(death.kind == "lost" for death in deaths):
            world.reach("trees: a child was lost with its node")
        raised = [death for death in deaths if death.kind == "raised"]
        reported = 0
        for run in self._runs.all:
            own = [death for death in raised if f"run {run.number}." in death.reason]
            reported += len(own)
            is_true = all((_path(death.path), death.node) == (run.id, run.process.name) for death in own)
            world.require(is_true and len(own) <= 1, "trees: a death was told twice or wrongly", (run, own))
        world.require(raised and reported == len(raised), "trees: the deaths do not match the exceptions", raised)


def _path(path: str) -> str:
    """Return one path for the first copy of a child, which has no number while it is the only copy."""
    return path.removesuffix(".0")


def _rank(run: Run) -> int:
    """Return the place of a child in the order of starts."""
    return {_HEAD: 0, _TAIL: 2}.get(run.id, 1)
