"""Plays the stops of a seed under traffic, and lets the ledger judge.

One node and one client may stop at a time. The next stop of either kind waits until the successor is ready, so each
name keeps a running instance.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Final

from fdn.testing.clock import VirtualLoop
from fdn.testing.nemesis import InjectedFault, PlannedFault
from tools.sim.cluster.shapes import SimCluster
from tools.sim.cluster.stops.ledger import Ledger, Stop
from tools.sim.cluster.stops.plan import (
    ANCHORS,
    CLIENT_STOPS,
    CLIENTS,
    LISTENERS,
    NODE_STOPS,
    SERVERS,
    TRAFFIC_S,
    VERBS,
    Route,
)
from tools.sim.cluster.stops.traffic import StopTraffic
from tools.sim.cluster.world import Process

__all__ = ("RARE_STOPS", "StopStory")

RARE_STOPS: Final = tuple(f"stops: {it}" for it in (*NODE_STOPS, *CLIENT_STOPS, *VERBS))
_FOUNDING_S: Final = 5.0
_STOP_S_MAX: Final = 120.0  # for one stop with its restarts
_AFTER_S: Final = 2.0  # of traffic after the last stop
_LAST_LOG_S: Final = 11.0  # a drop log holds its last sum back for 10 s


class _DropLines(logging.Handler):
    def __init__(self, ledger: Ledger) -> None:
        super().__init__()
        self._ledger = ledger
        self._loop = asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        machine = self._loop.machine if isinstance(self._loop, VirtualLoop) else None
        self._ledger.on_log(f"{machine.name if machine else '?'} at {self._loop.time():.4f}", record.getMessage())


class StopStory:
    """Each kind of stop is the method of that name."""

    def __init__(self, cluster: SimCluster, routes: Sequence[Route]) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._routes = routes
        self._ledger = Ledger()
        self._traffic = StopTraffic(cluster.world, routes, self._ledger)
        shape = cluster.shape
        self._nodes = [f"n{it + 1}" for it in range(shape.state_nodes)] + [f"w{it + 1}" for it in range(shape.workers)]
        self._stoppable = [it for it in self._nodes if it not in ANCHORS]
        cluster.workloads = [self._traffic]

    async def play(self, stops: Sequence[PlannedFault]) -> None:
        """Start the processes, play the stops, and judge."""
        cluster = self._cluster
        await asyncio.gather(*(cluster.start(it, **cluster.settings_of(it)) for it in self._nodes))
        await cluster.settle()
        await asyncio.sleep(_FOUNDING_S)
        for name in CLIENTS:
            cluster.start_client(name)
        for process in cluster.processes.values():
            await self._traffic.until_ready(process)
        await cluster.settle()
        lines = _DropLines(self._ledger)
        logging.getLogger("fdn").addHandler(lines)
        try:
            self._traffic.begin()
            lanes = (self._play_lane([it for it in stops if it.kind in kinds]) for kinds in (NODE_STOPS, CLIENT_STOPS))
            await asyncio.gather(asyncio.sleep(TRAFFIC_S), *lanes)
            await asyncio.sleep(_AFTER_S)
            await asyncio.gather(*map(self._traffic.end_sending, cluster.processes.values()))
            await self._until_quiet()
        finally:
            logging.getLogger("fdn").removeHandler(lines)
        for route in self._routes:
            self._world.reach(f"stops: {route.verb}")
        for breach in self._ledger.breaches():
            self._world.require(False, *breach)

    async def _play_lane(self, stops: Sequence[PlannedFault]) -> None:
        began_at = self._world.now
        for plan in stops:
            await asyncio.sleep(began_at + plan.at_s - self._world.now)
            if self._world.now > began_at + 2 * TRAFFIC_S:  # slow stops have delayed the schedule
                return
            self._world.reach(f"stops: {plan.kind}")
            try:
                async with asyncio.timeout(_STOP_S_MAX):
                    await getattr(self, plan.kind)(plan, random.Random(plan.seed))
            except Exception as error:
                self._world.report(f"stops: {plan.kind} has failed", error, self._ledger.near(self._world.now))
                return

    async def _until_quiet(self) -> None:
        """Wait until no handler has begun for so long that the logs have their last counts."""
        runs = -1
        while runs != (runs := sum(len(it.runs) for it in self._ledger.messages)):  # noqa: ASYNC110
            await asyncio.sleep(_LAST_LOG_S)

    # -- nodes

    async def node_stop(self, plan: PlannedFault, rng: random.Random) -> None:
        """Stop a node as SIGTERM does, and start it again."""
        await self._restart(plan, rng.choice(self._stoppable))

    async def node_drain(self, plan: PlannedFault, rng: random.Random) -> None:
        """Drain a node, stop it a while later, and start it again."""
        await self._restart(plan, rng.choice(self._stoppable), drained_s=rng.choice((0.0, 0.5, 3.0)))

    async def rolling_restart(self, plan: PlannedFault, rng: random.Random) -> None:
        """Restart every node, each as soon as the previous one is ready."""
        for name in rng.sample(self._stoppable, len(self._stoppable)):
            await self._restart(plan, name)

    async def _restart(self, plan: PlannedFault, name: str, drained_s: float | None = None) -> None:
        cluster = self._cluster
        process = cluster.processes[name]
        await self._traffic.end_sending(process)
        with self._stopping(plan, process):
            if drained_s is not None:
                process.stops_at = self._world.now
                await self._on_machine(process, cluster[name].drain)
                await asyncio.sleep(drained_s)
            await cluster.stop(name)
        await asyncio.sleep(plan.for_s)
        await cluster.start(name)
        await self._traffic.until_ready(cluster.processes[name])

    # -- clients

    async def client_close(self, plan: PlannedFault, rng: random.Random) -> None:
        """Close a client, and start another."""
        await self._replace(plan, rng.choice((*SERVERS, *LISTENERS)), drains=False)

    async def client_drain(self, plan: PlannedFault, rng: random.Random) -> None:
        """Drain a client, close it, and start another."""
        await self._replace(plan, rng.choice((*SERVERS, *SERVERS, *LISTENERS)), drains=True)

    async def service_drain(self, plan: PlannedFault, rng: random.Random) -> None:
        """Drain the services and workers of a client that goes on, and offer them again."""
        process = self._cluster.processes[rng.choice((*SERVERS, *SERVERS, *LISTENERS))]
        with self._stopping(plan, process):
            for service in self._traffic.services.pop(process, ()):
                await self._on_machine(process, service.drain)
        await asyncio.sleep(plan.for_s)
        await self._on_machine(process, lambda: self._traffic.serve(process))

    async def _replace(self, plan: PlannedFault, name: str, *, drains: bool) -> None:
        cluster = self._cluster
        process = cluster.processes[name]
        client: Any = process.api
        await self._traffic.end_sending(process)
        with self._stopping(plan, process):
            process.stops_at = self._world.now
            if drains:
                await self._on_machine(process, client.drain)
            await cluster.close_client(name)
        self._traffic.on_flushed(process, self._world.now)
        await asyncio.sleep(plan.for_s)
        await self._traffic.until_ready(cluster.start_client(name))

    # -- both

    async def _on_machine(self, process: Process, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        await self._cluster._machine(process.host).call(asyncio.create_task, work())

    @contextlib.contextmanager
    def _stopping(self, plan: PlannedFault, process: Process) -> Iterator[None]:
        now = self._world.now
        stop = Stop(number=plan.number, kind=plan.kind, process=process.id, began_at=now)
        fault = InjectedFault(number=plan.number, kind=plan.kind, names=(process.id,), began_at=now)
        self._ledger.stops.append(stop)
        self._world.faults.append(fault)
        yield
        stop.ended_at = fault.ended_at = self._world.now
