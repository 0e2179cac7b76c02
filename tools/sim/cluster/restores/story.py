"""Plays the steps of a restore. A step draws its roles from its own seed, so a run can leave other steps out."""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import Any, Final

import fdn
from fdn.testing.nemesis import InjectedFault, PlannedFault
from tools.sim.cluster.restores.machines import SETTLED_S, DirectoryCopy, Machines
from tools.sim.cluster.restores.runbook import RestoreOperator
from tools.sim.cluster.restores.tokens import LOG_ENTRIES, STORES, Tokens
from tools.sim.cluster.restores.verdicts import RestoreVerdicts
from tools.sim.cluster.shapes import SimCluster
from tools.sim.cluster.world import PASSING

__all__ = ("RARE_RESTORES", "RestoreStory")

RARE_RESTORES: Final = (
    "restore: a node started after new acknowledgements",
    "restore: a node ran through the restore",
    "restore: a second restore used a copy of the first",
    "restore: a machine never returned",
    "restore: consensus was recovered",
    "restore: a machine returned after a recovery",
    *(f"restore: writes of a {noun} log were discarded" for noun in ("consensus", "stream", "partition")),
)
_CLIENT: Final = "c1"
_ELECTION_S: Final = 5.0
_SEAL_S: Final = (0.0, 8.0, 20.0, 20.0)  # a copied store waits 15 s for the other copies, and then a seal waits 6 s
_REPAIR_S: Final = 25.0  # for which the operator watches the cluster before each action
_REPAIRS_MAX: Final = 3
_DOWN_S_MAX: Final = 6.0
_CLOCK_ERRORS_S: Final = (90.0, 86_400.0)


class RestoreStory:
    """Each kind of step is the method of that name."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._machines = Machines(cluster)
        self._tokens = Tokens(cluster.world)
        self._operator = RestoreOperator(self._machines)
        self._verdicts: RestoreVerdicts
        self._step: PlannedFault
        self._rng = self._world.rng
        self._copies: dict[str, DirectoryCopy] = {}  # for the next restore
        self._former_copies: dict[str, DirectoryCopy] = {}
        self._waiting: list[str] = []  # the state nodes that have not started since the restore, in their order
        self._is_settled = False  # whether the cluster has been idle for `SETTLED_S`
        cluster.workloads = [self._tokens]

    async def play(self, steps: Sequence[PlannedFault]) -> None:
        """Bootstrap the cluster, and play the steps until a promise is broken."""
        machines, world = self._machines, self._world
        await machines.start(*machines.stores, *machines.workers, wait_s=_REPAIR_S)
        self._cluster.start_client(_CLIENT)
        used = [it for it in STORES if it == "key" or self._rng.random() < 0.6]
        await self._tokens.demand([(_CLIENT, it) for it in used], _REPAIR_S)
        self._tokens.is_steady = self._rng.random() < 0.25
        for step in steps:
            if world.violations:
                break
            self._step = step
            self._rng = random.Random(step.seed)
            await getattr(self, step.kind)()
            self._is_settled &= step.kind == "copy"
            for fault in world.faults:
                fault.ended_at = fault.ended_at or world.now
        await machines.crash(*machines.powered(), *machines.frozen)

    # -- the restore

    async def copy(self) -> None:
        """Copy one more directory."""
        await self._often_settle()
        name = self._rng.choice([it for it in self._machines.stores if it not in self._copies])
        self._note(name)
        self._copies[name] = self._machines.copy(name)

    async def restore(self) -> None:
        """Put the copies back. A worker, the client, and a state node without a copy may keep running, or freeze."""
        machines, rng = self._machines, self._rng
        kept = [it for it in machines.stores if it not in self._copies]
        if kept:
            await self._often_settle()
        copies, self._copies = self._copies, {}
        for name, copy in self._former_copies.items():
            # A recovery forbids the start of a directory from before it.
            if name in copies and not self._operator.recovered_as and rng.random() < 0.4:
                copies[name] = copy
                self._world.reach("restore: a second restore used a copy of the first")
        self._former_copies = copies
        self._operator.recovered_as = ""
        held = copies | {name: machines.copy(name) for name in kept}
        self._verdicts = RestoreVerdicts(machines, self._tokens, self._operator, held)
        spared = [it for it in (*kept, *machines.workers) if rng.random() < 0.4]
        if spared:
            self._world.reach("restore: a node ran through the restore")
        is_snapshot = rng.random() < 0.6
        self._note(*(f"{name} ({'snapshot' if is_snapshot else 'files'})" for name in copies))
        for name in kept:
            if name not in spared and rng.random() < 0.5:
                self._note(name, kind="pause")
                machines.freeze(name)
        await machines.crash(*(it for it in machines.powered() if it not in spared))
        for name, copy in copies.items():
            await machines.put_back(name, copy, is_snapshot=is_snapshot)
        for name in machines.stores:
            self._cluster.set_clock(name)
        self._waiting = sorted((it for it in held if it not in spared), key=lambda it: held[it].made_at)
        if rng.random() < 0.35:  # otherwise the newest copy starts last, which is the hardest order
            rng.shuffle(self._waiting)
        self._tokens.is_steady = rng.random() < 0.5
        await asyncio.sleep(min(self._step.for_s, _DOWN_S_MAX))

    async def start(self) -> None:
        """Start the next node. A node that `outage` has ended follows after a while."""
        if self._waiting:
            name = self._waiting.pop(0)
            self._note(name)
            if self._verdicts.acknowledged():
                self._world.reach("restore: a node started after new acknowledgements")
            self._operator.admit(name)
            await self._machines.start(name, *self._machines.workers, wait_s=min(self._step.for_s, 1.0))
            if self._rng.random() < 0.12:  # perhaps while it sets its logs aside
                await asyncio.sleep(self._rng.choice((0.02, 0.1, 0.5)) * self._rng.random())
                self._note(name, kind="crash_starting")
                await self._machines.crash(name)
                await self._machines.start(name)
        if down := [it for it in self._machines.stores if it not in (*self._waiting, *self._machines.powered())]:
            await self.write()
            await self._machines.start(*down)

    async def repair(self) -> None:
        """Give up the machines that have not started, and follow the advice until each process can write."""
        self._note(*self._machines.powered())
        await self._machines.crash(*self._machines.frozen)
        left = [(name, store) for name in (*self._machines.powered(), _CLIENT) for store in STORES]
        for _ in range(_REPAIRS_MAX):
            if self._world.violations or not (left := await self._tokens.demand(left, _REPAIR_S)):
                await self._verdicts.read_back(self._cluster.processes[_CLIENT])
                return
            await self._operator.follow_advice([*self._tokens.errors.values()])
        errors = [f"{name} to {store}: {self._tokens.errors.get((name, store))}" for name, store in left]
        self._world.require(False, "restore: the cluster does not work again", "\n  ".join(errors))

    async def judge(self) -> None:
        """Write once more, and let the oracles conclude."""
        self._tokens.is_steady = False
        if self._waiting:
            self._world.reach("restore: a machine never returned")
        left = await self._tokens.demand([(_CLIENT, it) for it in STORES], 2 * _REPAIR_S)
        self._world.require(not left, "restore: the cluster has stopped again", (left, self._tokens.errors))
        await self._verdicts.conclude(self._cluster.processes[_CLIENT])

    # -- what happens between the copies, between the starts, and afterwards

    async def wait(self) -> None:
        """Let time pass."""
        self._note("the operator")
        await asyncio.sleep(self._step.for_s)

    async def write(self) -> None:
        """Try to write to all or some stores."""
        rng = self._rng
        stores = STORES if rng.random() < 0.6 else rng.sample(STORES, rng.randint(1, 3))
        self._note(*stores, kind="write")
        writers = [*self._machines.powered(), _CLIENT]
        demands = [(rng.choice(writers), store) for store in stores for _ in range(rng.randint(1, 3))]
        left = await self._tokens.demand(demands, _ELECTION_S)
        if left and await self._with_role("leader"):
            await self._tokens.demand(left, rng.choice(_SEAL_S))

    async def election(self) -> None:
        """Begin a new term of consensus."""
        if followers := await self._with_role("follower"):
            await self._make_leader(self._rng.choice(followers))

    async def every_leader(self) -> None:
        """Let each node lead consensus, and read the keys there."""
        running = self._machines.running()
        for name in self._rng.sample(running, len(running)):
            await self._make_leader(name)
            await self._verdicts.read_back(self._cluster.processes[name], ["key"])

    async def failover(self) -> None:
        """Restart a node, which begins a new epoch of each stream and partition that the node leads."""
        if running := self._machines.running():
            name = self._rng.choice(running)
            is_orderly = self._rng.random() < 0.3
            self._note(name, kind="restart" if is_orderly else "crash")
            await (self._machines.stop(name) if is_orderly else self._machines.crash(name))
            await asyncio.sleep(min(self._step.for_s, _DOWN_S_MAX))
            await self._machines.start(name, wait_s=_REPAIR_S)

    async def outage(self) -> None:
        """Crash a node before the last start, so that a majority may need the latecomer. The others may restart."""
        if running := self._machines.running():
            names = self._rng.sample(running, self._rng.choice((1, len(running))))
            self._note(*names)
            await self._machines.crash(*names)
            await self._machines.start(*names[1:])

    async def wrong_clock(self) -> None:
        """Let one clock be ahead until the restore, so that the lost history may seem to be the later one."""
        name = self._rng.choice(self._machines.stores)
        self._note(name)
        self._cluster.set_clock(name, ahead=self._rng.choice(_CLOCK_ERRORS_S))

    async def compaction(self) -> None:
        """Replace the entries of consensus by snapshots. Half of the seeds compact the partitions all the time."""
        if running := self._machines.running():
            self._note(*running)
            with contextlib.suppress(fdn.Conflict, *PASSING):
                for number in range(LOG_ENTRIES // 10 + 2):  # a tenth stays behind a snapshot
                    await self._cluster[running[0]].kv.put("filler", str(number), timeout=2)
            for name in running:
                await self._send_request(name, "fdn.raft.snapshot")

    # -- helpers

    async def _often_settle(self) -> None:
        """Usually wait until the disks have recorded the last commits. Only then must fdn report their loss."""
        if not self._is_settled and self._rng.random() < 0.75:
            await asyncio.sleep(0.3)  # the followers catch up
            for name in self._machines.running():
                self._machines.copy(name)
            await asyncio.sleep(1.01 * SETTLED_S)
            self._is_settled = True

    async def _with_role(self, role: str) -> list[str]:
        running = self._machines.running()
        return [it for it in running if (await self._send_request(it, "fdn.raft.status") or {}).get("role") == role]

    async def _make_leader(self, name: str) -> None:
        self._note(name, kind="election")
        await self._send_request(name, "fdn.raft.transfer", {"target": self._cluster[name].id})

    async def _send_request(self, name: str, request: str, payload: object = None) -> Any:
        """Send a request of `fdn raft`. Returns None if the node refuses, as one that stands aside may."""
        node = self._cluster[name]
        with contextlib.suppress(fdn.Error):
            return await node.ask(node.id, request, payload)
        return None

    def _note(self, *names: str, kind: str = "") -> None:
        step = self._step
        fault = InjectedFault(number=step.number, kind=kind or step.kind, names=names, began_at=self._world.now)
        self._world.faults.append(fault)
