"""The workload and oracle that locks, semaphores and elections share: permits with leases and fencing tokens.

The promises are those of `fdn.Lock` and `fdn.Hold` in docs/reference/api.md. The oracle bounds each lease by its own
record of the faults. A lease must last while no fault touches its renewals, and must end once its holder's messages
have reached no node for `ttl` seconds.
"""

import asyncio
import contextlib
import dataclasses
import itertools
from typing import Any

import fdn
from tools.sim.cluster.workloads._excuses import (
    faults_of,
    may_lack_majority,
    state_nodes,
)
from tools.sim.cluster.workloads._traffic import (
    LongWork,
    draw_timeout,
    hold_through_fault,
    is_warned_in_time,
    living,
    wait_errors,
)
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Leases", "Tenure")

# The interval between the final waiters' requests. It is longer than a request takes in the healed cluster.
_TURN_S = 1.0
_HOLD_S_MAX = 17.0  # outlasts the longest lease
_WATCH_S = 0.1
_FAILOVER_S = 10.0  # a longer lease outlasts the loss of a leader


@dataclasses.dataclass(eq=False, kw_only=True)
class Tenure:
    """One request for permits, and the hold that it was granted.

    Attributes:
        id: Unique in the run.
        hold: An `fdn.Hold` or an `fdn.ClientClaim`, once it is granted.
        is_leaving: True from the moment at which the holder calls `release`.
        released_at: The time at which `release` returned True.
    """

    world: World
    id: str
    process: Process
    name: str
    permits: int
    ttl_s: float
    asked_at: float
    hold: Any = None
    token: int = 0
    granted_at: float = 0.0
    is_leaving: bool = False
    released_at: float | None = None

    @property
    def is_held(self) -> bool:
        """Whether a running holder may rely on the hold."""
        if self.hold is None or self.is_leaving or not is_warned_in_time(self.world, self.process):
            return False
        return bool(self.hold.state != fdn.LeaseState.EXPIRED)

    def may_expire(self, until: float) -> bool:
        """Return whether a fault may have kept the renewals from the leader, between the request and `until`."""
        world = self.world
        since = self.asked_at - self.ttl_s  # a node's holds share a session
        route = [self.process, *world.nodes_used_by(self.process)]
        if self.ttl_s < _FAILOVER_S or may_lack_majority(world, since, until):
            route += state_nodes(world)
        return any(it.kind != "wrong_clock" for it in faults_of(world, route, since, until))

    def __str__(self) -> str:
        return f"{self.id} ({self.permits} of {self.name}, token {self.token}, granted at {self.granted_at:.3f})"


class Leases(Workload):
    """Every process waits for one of two names, holds it, writes under its guard, and releases it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world)
        self.names = (f"{self.NAME}-a", f"{self.NAME}-b")
        self.ttl_s = max(world.rng.choice((2.0, 2.0, 5.0, 15.0)), world.ttl_s_min)
        self.size = 1
        self.granted: list[Tenure] = []
        self._numbers = itertools.count(1)
        self._waiting: list[Tenure] = []
        self._writes: dict[int, Tenure] = {}

    def handle(self, tenure: Tenure) -> Any:
        """Return the lock, semaphore or election that `tenure` acquires."""
        raise NotImplementedError

    def draw_permits(self, process: Process) -> int:
        return 1

    async def use(self, tenure: Tenure) -> None:
        """Run the operations specific to this primitive, while the hold lasts."""

    async def drive(self, process: Process) -> None:
        if any(it.process.name == process.name and not it.process.is_alive for it in self._waiting):
            self.world.reach(f"{self.NAME}: a process restarted during a wait")
        while self.world.is_busy:
            tenure = self.new_tenure(process, process.rng.choice(self.names), self.draw_permits(process))
            await self._acquire_somehow(tenure)
            if tenure.hold is not None:
                await self._work(tenure)
            elif process.rng.random() < 0.5:
                await self._look(process, tenure.name)
            await asyncio.sleep(process.rng.uniform(0, 0.6 * len(living(self.world))))

    def new_tenure(self, process: Process, name: str, permits: int) -> Tenure:
        id = f"{process.id}#{next(self._numbers)}"
        return Tenure(
            world=self.world,
            id=id,
            process=process,
            name=name,
            permits=permits,
            ttl_s=self.ttl_s,
            asked_at=self.world.now,
        )

    async def _acquire_somehow(self, tenure: Tenure) -> None:
        rng = tenure.process.rng
        self._waiting.append(tenure)
        match rng.choice(("wait", "wait", "wait", "try", "cancel")):
            case "wait":
                await self._acquire(tenure, draw_timeout(tenure.process))
            case "try":
                await self._acquire(tenure, None)
            case "cancel":
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(rng.choice((0.002, 0.02, 1.0))):
                        await self._acquire(tenure, 15.0)
        self._waiting.remove(tenure)

    async def _acquire(self, tenure: Tenure, timeout_s: float | None) -> None:
        handle = self.handle(tenure)
        request = handle.try_acquire() if timeout_s is None else handle.acquire(timeout=timeout_s)
        what = f"{self.NAME}.acquire {tenure.name} {tenure.id}"
        answer = await self.world.ask(tenure.process, what, request, wait_errors(tenure.process))
        if isinstance(answer.error, fdn.Conflict):
            is_excused = tenure.may_expire(self.world.now)
            self.world.require(is_excused, f"{self.NAME}: a waiter's lease expired without a fault", tenure)
        if answer.value is None:
            return
        # A client's lock is its own hold (docs/reference/nodes-and-clients.md).
        tenure.hold = handle if answer.value is True else answer.value
        tenure.token = tenure.hold.token
        tenure.granted_at = self.world.now
        self.world.note(f"granted {tenure}")
        self.check_grant(tenure)
        self.granted.append(tenure)
        if not self.world.is_plain:  # further timers would change the order of simultaneous ones
            self.world.holders.append((tenure.process, self.ttl_s))
            self._watch(tenure)

    def _watch(self, tenure: Tenure) -> None:
        """Periodically check the state of a hold against the faults, until the hold ends."""
        world = self.world
        process = tenure.process
        if process.is_serving and not tenure.is_leaving:
            silent_s = world.now - world.muted_at.get(process.host, world.now)
            if tenure.hold.state == fdn.LeaseState.EXPIRED:
                world.require(tenure.may_expire(world.now), f"{self.NAME}: a lease expired without a fault", tenure)
            elif silent_s > self.ttl_s and not _may_vote_alone(process):
                world.require(False, f"{self.NAME}: a lease outlasted its holder's silence", f"{tenure}: {silent_s} s")
            else:
                asyncio.get_running_loop().call_later(_WATCH_S, self._watch, tenure)
                return
        world.holders.remove((process, self.ttl_s))

    def check_grant(self, tenure: Tenure) -> None:
        """Compare a new holder with the present and the earlier holders."""
        world = self.world
        world.require(tenure.hold.name == tenure.name, f"{self.NAME}: a hold has another name", tenure)
        earlier = [it for it in self.granted if it.name == tenure.name]
        holders = [it for it in (*earlier, tenure) if it.is_held]
        world.require(
            sum(it.permits for it in holders) <= self.size,
            f"{self.NAME}: the holders exceed the limit",
            ", ".join(map(str, holders)),
        )
        for other in earlier:
            # A grant that arrives after its lease has ended says nothing about the grants during its wait.
            is_ordered = tenure.is_held or other.granted_at < tenure.asked_at
            if is_ordered and other.permits + tenure.permits > self.size:
                world.require(other.token < tenure.token, f"{self.NAME}: a token did not rise", f"{other}, {tenure}")

    async def _work(self, tenure: Tenure) -> None:
        rng = tenure.process.rng
        await asyncio.sleep(min(self._long.draw_s(tenure.process), _HOLD_S_MAX) or rng.choice((0.01, 0.5, 2.0, 5.0)))
        await self.use(tenure)
        await hold_through_fault(self.world, tenure.process)
        if rng.random() < 0.5:
            await self._write(tenure)
        await self._release(tenure)
        if tenure.released_at is not None and rng.random() < 0.2:
            await self._write(tenure)

    async def _write(self, tenure: Tenure) -> None:
        # The guard of a shared lock outlives its holder, so only sole holders write.
        if tenure.permits < self.size:
            return
        world = self.world
        process = tenure.process
        request = process.api.kv.put(tenure.name, tenure.id, guard=tenure.hold, timeout=draw_timeout(process))
        answer = await world.ask(process, f"kv.put guarded by {tenure.id}", request, (fdn.Conflict,))
        if isinstance(answer.error, fdn.Conflict):
            world.require(not tenure.is_held, f"{self.NAME}: the guard of a valid hold was refused", tenure)
        if answer.value is not None:
            world.require(tenure.released_at is None, f"{self.NAME}: a released guard let a write pass", tenure)
            self._writes[answer.value] = tenure

    async def _release(self, tenure: Tenure) -> None:
        world = self.world
        was_safe = tenure.hold.state == fdn.LeaseState.SAFE
        tenure.is_leaving = True
        what = f"{self.NAME}.release {tenure.id}"
        answer = await world.ask(tenure.process, what, tenure.hold.release(), (fdn.Conflict,))
        if answer.value:
            tenure.released_at = world.now
        elif answer.is_ok:
            world.reach(f"{self.NAME}: a running holder lost its lease")
            could_expire = not was_safe or answer.ended_at - answer.began_at > self.ttl_s / 4
            could_expire &= tenure.may_expire(world.now)
            world.require(could_expire, f"{self.NAME}: release said False for a valid hold", tenure)
        else:
            world.reach(f"{self.NAME}: a release had no answer")

    async def _look(self, process: Process, name: str) -> None:
        request = self.handle(self.new_tenure(process, name, 1)).look()
        answer = await self.world.ask(process, f"{self.NAME}.look {name}", request)
        if answer.is_ok:
            shown = [] if answer.value is None else [claim.token for claim in answer.value.holders]
            for tenure in self.held_since(name, answer.began_at):
                self.world.require(tenure.token in shown, f"{self.NAME}: look omits a holder", f"{tenure}: {shown}")

    def held_since(self, name: str, moment: float) -> list[Tenure]:
        """Return the holders that have held `name` from before `moment` until now."""
        return [it for it in self.granted if it.name == name and it.granted_at < moment and it.is_held]

    async def unfinished(self, process: Process) -> str:
        if waiters := [it.id for it in self._waiting if it.process.is_alive]:
            return f"{waiters} wait"
        for name in self.names:
            request = self.handle(self.new_tenure(process, name, 1)).look()
            answer = await self.world.ask(process, f"{self.NAME}.look {name}", request)
            if not answer.is_ok:
                return f"{name} cannot be read"
            if (line := answer.value) is not None and (line.held or line.waits):
                return f"{name} has {line.held} holders and {line.waits} waiters: {sorted(line.owners.values())}"
        return ""

    async def judge(self, process: Process) -> None:
        for name in self.names:
            writers = [tenure for _, tenure in sorted(self._writes.items()) if tenure.name == name]
            for first, second in itertools.pairwise(writers):
                is_ordered = first.token <= second.token
                self.world.require(is_ordered, f"{self.NAME}: a former holder wrote", f"{second} after {first}")
        await self._judge_order(process)

    async def _judge_order(self, client: Process) -> None:
        """Let three processes wait behind `client`. Each must get its turn, in the order of the requests."""
        processes = [client, *client.rng.choices(living(self.world), k=3)]
        tenures = []

        async def take_turn(process: Process) -> None:
            tenure = self.new_tenure(process, self.names[0], self.size)
            tenures.append(tenure)
            await self._acquire(tenure, 30.0)
            if tenure.hold is not None:
                await asyncio.sleep(len(processes) * _TURN_S if tenure is tenures[0] else 0)
                await self._release(tenure)

        async with asyncio.TaskGroup() as turns:
            for process in processes:
                turns.create_task(take_turn(process))
                await asyncio.sleep(_TURN_S)
        evidence = ", ".join(map(str, tenures))
        is_served = all(it.released_at is not None for it in tenures)
        self.world.require(is_served, f"{self.NAME}: a waiter of the healed cluster got no turn", evidence)
        is_in_order = self.granted[-len(tenures) :] == tenures
        self.world.require(is_in_order or not is_served, f"{self.NAME}: a waiter was overtaken", evidence)


def _may_vote_alone(process: Process) -> bool:
    """Return whether a node may be the only voter, which renews its own leases without the network."""
    if process.kind != "state" or not isinstance(node := process.api, fdn.Node):
        return False
    return any(it.node == node.id and (not it.raft_status or len(it.raft_status.voters) < 2) for it in node.members())
