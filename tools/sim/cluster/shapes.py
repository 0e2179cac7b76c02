"""The cluster of one run: its drawn shape, a workload in each process, and the faults that change the shape."""

import asyncio
import contextlib
import dataclasses
import logging
import random
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal
from unittest import mock

import fdn
from fdn.services.partitions.messages import TenantRequest
from fdn.services.partitions.tenant_host import TenantHost
from fdn.settings import ConsensusSettings
from fdn.testing.cluster import Cluster, Which
from fdn.testing.nemesis import ActiveFault, Nemesis, PlannedFault, Skipped
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("MESSAGE_KINDS", "SHAPE_KINDS", "Shape", "ShapeNemesis", "SimCluster", "draw_regions", "draw_shape")

MESSAGE_KINDS: Final = ("late_answers", "late_requests", "lost_answers")
SHAPE_KINDS: Final = ("grow", "retire", "client_crash", *MESSAGE_KINDS)
_log = logging.getLogger("fdn.sim")
_NODES_MAX: Final = 7
_GROWTH_MAX: Final = 2
_STATE_NODES: Final = {1: 2, 2: 1.5, 3: 13, 4: 1.5, 5: 1.5, 6: 0.2, 7: 0.3}  # with the weight of each
_PROMOTION_S: Final = 10.0  # after which a new node votes
_GOODBYE_S: Final = 1.0  # in which a goodbye arrives, or is lost
_RETIRE_S: Final = 15.0
_HOLDER_WAIT_S: Final = 1.0
_USUAL_TTL_S: Final = 2.0
_LATE_S_MAX: Final = 1.5
_LOST_SHARE: Final = 0.25
# Shares of a lease's `ttl`. Their sum stays below the timeout of a renewal, which is a third.
_DEAF_SHARE: Final = 0.24
_STALE_SHARE: Final = 0.08
_REGIONS: Final = 3
_FAR_SHARE: Final = 0.125  # of the seeds with faults
_FAR_MS: Final = (80, 300)
_JITTER: Final = 0.1
_SLOW_TIMERS: Final[Mapping[str, Any]] = {"heartbeat_interval_s": 0.25, "election_timeout_s": 0.75}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """The processes with which a run begins.

    Attributes:
        has_expect: Whether the state nodes bootstrap the cluster together. Otherwise n1 does it alone.
        workers_store: Whether the workers have a `data_dir`, and so keep their node id.
        is_slow: Whether consensus has longer timers than by default.
        has_learners: Whether only three state nodes vote.
        witness: The name of the state node that votes without storing keys, if there is one.
        round_trips_ms: For each of three regions, the round trip between the other two. Empty for one site.
    """

    state_nodes: int
    workers: int
    clients: int
    has_expect: bool
    workers_store: bool
    is_slow: bool
    has_learners: bool = False
    witness: str = ""
    round_trips_ms: tuple[int, ...] = ()


def draw_shape(seed: int, state_nodes: int | None, *, is_plain: bool = False) -> Shape:
    """Return a seed's shape, with the given number of state nodes if there is one."""
    rng = random.Random(f"{seed} shape")
    drawn = rng.choices([*_STATE_NODES], [*_STATE_NODES.values()])[0]
    count = state_nodes or drawn
    workers = rng.choice((0, 0, 1, 1, 2))
    few_clients = rng.choice((1, 1, 2))
    return Shape(
        state_nodes=count,
        workers=workers,
        clients=few_clients if is_plain else count + workers,  # so clients make half of the requests
        has_expect=rng.random() < 0.7 and count > 1,
        workers_store=rng.random() < 0.5,
        is_slow=rng.random() < (0.6 if is_plain else 0.8),  # fewer heartbeats make a seed cheaper
    )


def draw_regions(seed: int, shape: Shape) -> Shape:
    """Spread the nodes of some seeds over far regions. Their consensus keeps the default timers, which must adapt."""
    rng = random.Random(f"{seed} regions")
    if rng.random() >= _FAR_SHARE:
        return shape
    round_trips_ms = tuple(rng.randint(*_FAR_MS) for _ in range(_REGIONS))
    return dataclasses.replace(shape, is_slow=False, round_trips_ms=round_trips_ms)


class SimCluster(Cluster):
    """Gives each process an app of its own, and runs the workloads in it."""

    def __init__(self, seed: int, shape: Shape) -> None:
        super().__init__(seed=seed)
        self.use_latencies()
        self.shape = shape
        self.world: World
        self.workloads: Sequence[Workload] = ()
        self.processes: dict[str, Process] = {}  # the latest of each name
        self._drivers: dict[Process, list[asyncio.Task[None]]] = {}
        self._farewells: list[asyncio.Task[None]] = []

    async def close(self) -> None:
        for process in self.processes.values():
            self._end(process)
        await super().close()
        await asyncio.gather(*self._farewells)

    def _latency_s(self, sender: str, receiver: str) -> float:
        """Add the distance between two regions. The number in a process's name decides its region."""
        latency_s = super()._latency_s(sender, receiver)
        if self.shape.round_trips_ms:
            one, other = (ord(name[-1]) % _REGIONS for name in (sender, receiver))
            if one != other:
                round_trip_s = self.shape.round_trips_ms[_REGIONS - one - other] / 1000
                latency_s += round_trip_s / 2 * self._rng.uniform(1 - _JITTER, 1 + _JITTER)
        return latency_s

    def settings_of(self, name: str) -> dict[str, Any]:
        """Return the settings of a node's first start."""
        shape, settings = self.shape, _merged([workload.settings() for workload in self.workloads])
        consensus = dict(_SLOW_TIMERS) if shape.is_slow else {}
        if shape.has_learners:
            consensus["voters_target"] = 3
        if name == shape.witness:
            consensus["witness"] = True
        if consensus:
            settings["consensus"] = dataclasses.replace(settings.get("consensus", ConsensusSettings()), **consensus)
        if shape.round_trips_ms:
            settings["preset"] = "lan"
        founders = [f"n{number + 1}" for number in range(shape.state_nodes if shape.has_expect else 1)]
        settings["join"] = () if [name] == founders else tuple(f"memory://{it}" for it in founders)
        if name.startswith("w"):
            return settings | {"stateless": True} | ({} if shape.workers_store else {"data_dir": ""})
        return settings | ({"expect": shape.state_nodes} if shape.has_expect and name in founders else {})

    async def start(self, which: Which = "", *apps: fdn.App, **settings: Any) -> fdn.Node:
        name = str(which)
        if (former := self._find_or_none(name)) in self._killed:
            await asyncio.shield(self._killed[former])  # the new process exists only from then on
        process, app = self._new_process(name, "worker" if name.startswith("w") else "state"), fdn.App("sim")
        for workload in self.workloads:
            workload.declare(app, process)
        try:
            node = await super().start(name, app, **settings)
        except fdn.Error as error:
            self.world.note(f"{process.id} does not start: {type(error).__name__}")
            _log.info("%s", error)
            self._end(process)
            raise
        self._drive(process)
        return node

    async def stop(self, which: Which) -> None:
        process = self.processes[self._find(which).name]
        self.world.note(f"{process.id} stops")
        process.stops_at = self.world.now
        # A program ends its own work first, and then leaves `async with fdn.Node(...)`.
        if drivers := self._drivers.pop(process, []):
            for task in drivers:
                task.cancel()
            await asyncio.wait(drivers, timeout=1.0)
        await super().stop(which)
        self._end(process)

    def crash(self, which: Which) -> None:
        self._end(self.processes[self._find(which).name])
        super().crash(which)

    def cut(self, one: Which | fdn.Client, other: Which | fdn.Client, *, one_way: bool = False) -> None:
        super().cut(one, other, one_way=one_way)
        self._note_mutes()

    def heal(self, one: Which | fdn.Client | None = None, other: Which | fdn.Client | None = None) -> None:
        super().heal(one, other)
        self._note_mutes()

    def _note_mutes(self) -> None:
        """Read the cuts from the network, because the end of one fault also heals the links of another."""
        for host in self._machines:
            links = {(host, node.name) for node in self.nodes if node.name != host}
            if links and links <= self.network._cuts:
                self.world.muted_at.setdefault(host, self.world.now)
            else:
                self.world.muted_at.pop(host, None)

    def start_client(self, name: str, *, drives: bool = True) -> Process:
        """Make a client whose seeds are the present nodes. It has its predecessor's name, and a machine of its own."""
        process = self._new_process(name, "client")
        seeds = [node.name for node in self.nodes]
        process.rng.shuffle(seeds)
        process.api = self.client(*seeds, name=name)
        machine = self._machines[process.host] = self._machines.pop(name)
        machine.name = process.host
        if drives:
            self._drive(process)
        return process

    async def close_client(self, name: str) -> None:
        """End a client in order. As a program does, it ends its own work first."""
        process = self.processes[name]
        client = process.api
        assert isinstance(client, fdn.Client)
        if drivers := self._drivers.pop(process, []):
            for task in drivers:
                task.cancel()
            await asyncio.wait(drivers)
        await self._machine(process.host).call(asyncio.create_task, client.close())
        self._clients.remove(client)
        self._end(process)

    def crash_client(self, name: str) -> None:
        """End a client without a goodbye."""
        process = self.processes[name]
        client = process.api
        assert isinstance(client, fdn.Client)
        self._end(process)
        self._clients.remove(client)
        self._machines[process.id].is_down = self._machines[process.id].is_gone = True
        for node in self.nodes:
            self.disconnect(process.id, node.name)
        self._farewells.append(asyncio.create_task(client.close()))

    def _make(self, name: str, index: int | None = None) -> fdn.Node:
        node = self.processes[name].api = super()._make(name, index)
        self._note_mutes()
        return node

    def _new_process(self, name: str, kind: Literal["state", "worker", "client"]) -> Process:
        id = f"{name}/{1 + sum(it.name == name for it in self.world.processes)}"
        process = self.processes[name] = Process(name=name, id=id, kind=kind, rng=random.Random(f"{self._seed} {id}"))
        process.wipes = self._wipes[name]
        self.world.processes.append(process)
        self.world.note(f"{id} starts")
        return process

    def _drive(self, process: Process) -> None:
        if process.is_alive:
            process.started_at = self.world.now
            machine = self._machine(process.host)
            work = [self._drive_one(workload, process) for workload in self.workloads]
            self._drivers[process] = [machine.call(asyncio.create_task, each) for each in work]

    async def _drive_one(self, workload: Workload, process: Process) -> None:
        try:
            await workload.drive(process)
        except Exception as error:
            if process.is_alive and process in self._drivers:
                self.world.report(f"{workload.NAME}: the workload raised", error)

    def _end(self, process: Process) -> None:
        if process.is_alive:
            process.ended_at = self.world.now
            self.world.note(f"{process.id} has ended")
        for task in self._drivers.pop(process, []):
            task.cancel()


class ShapeNemesis(Nemesis):
    """Also adds and retires nodes, crashes clients, and delays or loses chosen messages."""

    cluster: SimCluster

    def __init__(self, cluster: SimCluster, faults: Sequence[PlannedFault]) -> None:
        super().__init__(cluster, faults)
        self._is_bootstrapped = False
        self._added = cluster.shape.state_nodes
        self._witnesses: dict[str, list[Process]] = {}  # of each retired node, the processes that saw it leave

    def unwitnessed(self) -> list[str]:
        """Return the retired nodes whose goodbye no running node has heard. The manual lets them count as dead."""
        return [name for name, heard in self._witnesses.items() if not any(it.is_alive for it in heard)]

    def restart_settings(self, name: str) -> dict[str, object]:
        """Keep `join`, which selects the bootstrapper, until a node has seen the cluster's consensus."""
        return super().restart_settings(name) if self._is_bootstrapped else {}

    async def first_start(self, name: str, settings: Mapping[str, object]) -> None:
        """Start a new node. No other fault takes its process until it runs."""
        self._reserved[name] += 1
        await self.revive(name, **settings)
        self._reserved[name] -= 1

    async def replace_damaged(self) -> None:
        """Record the replacement as a fault too, because it may come long after the damage."""
        process = self.cluster.processes.get(self._corrupted_node)
        await super().replace_damaged()
        if process is not None and process.stops_at is not None:
            damage = next(it for it in reversed(self.injected) if it.kind == "flipped_bits")
            self.injected.append(dataclasses.replace(damage, began_at=process.stops_at, ended_at=self._loop.time()))

    async def grow(self, blow: ActiveFault) -> None:
        """Add a state node."""
        if len(self._stateful_nodes()) >= min(_NODES_MAX, self.cluster.shape.state_nodes + _GROWTH_MAX):
            raise Skipped
        self._added += 1
        name = f"n{self._added}"
        self._record(blow, name)
        await self.first_start(name, self.cluster.settings_of(name) | self.restart_settings(name))

    async def retire(self, blow: ActiveFault) -> None:
        """Retire a state node, and discard its disk if that succeeds. Other faults go on meanwhile."""
        if self._is_recent("wrong_clock", 0):
            raise Skipped
        if len(self._stateful_nodes()) <= 1 or self._corrupted_node or not await self._has_consensus(self._nodes()[0]):
            raise Skipped
        # A wiped node's copies are missing until a third node replaces them, and the list of problems rightly says so.
        leaving = {it.names[0] for it in self.injected if it.kind == "retire" and it.ended_at is None}
        if self.cluster._wipes and len(set(self._stateful_nodes()) - leaving) <= 3:
            raise Skipped
        name = self._reserve_node(blow, self._stateful_nodes())
        self._record(blow, name)
        is_retired = False
        with contextlib.suppress(fdn.Conflict, fdn.DeadlineExceeded):
            await self.cluster._machine(name).call(asyncio.create_task, self.cluster[name].retire(timeout=_RETIRE_S))
            is_retired = True
        await self.cluster.stop(name)
        # The clients know only their seeds, so a cluster keeps one of its first nodes.
        if is_retired and any(
            it != name and int(it[1:]) <= self.cluster.shape.state_nodes for it in self._stateful_nodes()
        ):
            self.cluster.world.reach("cluster: a node was retired")
            self.cluster.nodes.remove(self.cluster[name])
            await asyncio.sleep(_GOODBYE_S)
            self._witnesses[name] = [it for it in self.cluster.processes.values() if _saw_leave(it, name)]
        else:
            await self.revive(name)

    async def wrong_clock(self, fault: ActiveFault) -> None:
        """Skip the fault while the shape changes: a bootstrapper or a last voter may have the only clock."""
        stores = set(self._stateful_nodes())
        met = [stores & {it.name for it in node.members()} for node in self.cluster._running() if node.name in stores]
        if len(stores) >= 3 > max(map(len, met), default=0):
            raise Skipped
        if self._is_recent("retire", 0) or (self._is_recent("grow", _PROMOTION_S) and len(self._stateful_nodes()) <= 3):
            raise Skipped
        await super().wrong_clock(fault)

    def _is_recent(self, kind: str, seconds: float) -> bool:
        since = self._loop.time() - seconds
        return any(it.kind == kind and (it.ended_at is None or it.ended_at > since) for it in self.injected)

    async def client_crash(self, blow: ActiveFault) -> None:
        """End a client abruptly, and start another."""
        clients = [it for it in self.cluster.processes.values() if it.kind == "client" and it.is_alive]
        name = self._choose(blow, [it.name for it in clients])
        self._record(blow, self.cluster.processes[name].id)
        self.cluster.crash_client(name)
        await blow.wait(blow.plan.for_s / 3)
        self.cluster.start_client(name)

    async def late_answers(self, blow: ActiveFault) -> None:
        """Delay the replies to a process, cut its outgoing links, and then deliver the stale replies."""
        cluster = self.cluster
        if not cluster.world.holders:
            await blow.wait(_HOLDER_WAIT_S)
        if self._is_recent("late_answers", 0):  # its end would heal this fault's links
            raise Skipped
        ttls_s = {holder.host: ttl_s for holder, ttl_s in cluster.world.holders if holder.is_alive}
        # A deaf node still sends its renewals. A deaf client waits for its last answer, so it seldom gets a stale one.
        one = self._choose(blow, [it for it in self._nodes() if it in ttls_s] or [*ttls_s] or self._hosts())
        ttl_s = ttls_s.get(one, _USUAL_TTL_S)
        others = [it for it in self._hosts() if it != one]
        self._record(blow, one, peers=others)
        self._on_links(blow, lambda mine, other: cluster.cut(other, mine, one_way=True), [one], others)
        await blow.wait(_DEAF_SHARE * ttl_s)
        for other in others:
            cluster.cut(one, other)
        await blow.wait(_STALE_SHARE * ttl_s)
        for other in others:
            cluster.network.heal(one, other)  # no frame passes before the next line
            cluster.cut(one, other, one_way=True)
        await blow.wait(ttl_s)

    async def late_requests(self, blow: ActiveFault) -> None:
        """Deliver each request to its partition's leader again, after later requests, as a delayed retry would."""
        on_request = TenantHost.on_request

        def deliver_late(host: TenantHost, sender: str, request: TenantRequest) -> None:
            if request.partition in host.hosted:
                on_request(host, sender, request)

        def deliver_twice(host: TenantHost, sender: str, request: TenantRequest) -> None:
            self._loop.call_later(blow.rng.uniform(0, _LATE_S_MAX), deliver_late, host, sender, request)
            on_request(host, sender, request)

        await self._change_leaders(blow, on_request=deliver_twice)

    async def lost_answers(self, blow: ActiveFault) -> None:
        """Let some requests that a partition's leader has carried out end in a timeout, while all nodes stay alive."""
        reply = TenantHost._reply

        def lose_some(host: TenantHost, key: tuple[str, int], result: bytes | BaseException) -> None:
            if blow.rng.random() < _LOST_SHARE:
                result = fdn.DeadlineExceeded("the leader's answer was lost", maybe_carried_out=True)
            reply(host, key, result)

        await self._change_leaders(blow, _reply=lose_some)

    async def _change_leaders(self, blow: ActiveFault, **methods: Any) -> None:
        """Replace methods of the partitions' leaders. A link keeps its order, so it cannot cause these faults."""
        if self._is_recent(blow.plan.kind, 0):
            raise Skipped
        self._record(blow, *self._stateful_nodes())
        with mock.patch.multiple(TenantHost, **methods):
            await blow.wait()

    async def _has_consensus(self, name: str) -> bool:
        has_consensus = await super()._has_consensus(name)
        self._is_bootstrapped |= has_consensus
        return has_consensus


def _saw_leave(process: Process, name: str) -> bool:
    if not process.is_alive or process.name == name or not isinstance(node := process.api, fdn.Node):
        return False
    return any(it.name == name and it.status == "left" for it in node.members())


def _merged(tables: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            is_table = isinstance(value, Mapping) and isinstance(merged.get(key), Mapping)
            merged[key] = _merged([merged[key], value]) if is_table else value
    return merged
