"""The nemesis, as in Jepsen: it injects a seeded schedule of faults into a `Cluster`, and then repairs them.

`under_faults` uses it. The repairs are those of an operator: restart a node, free a disk, wipe a damaged directory.

The schedule is fixed before the run, and each fault has its own random seed. So a run can omit some faults without
changing the choices of the others. A fault that destroys stored data starts only if a majority of every replica set
survives it.
"""

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import functools
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from fdn.background import done_within
from fdn.errors import BadRequest, ConfigError, Corrupt, Error
from fdn.testing.clock import STARTS_AT, VirtualLoop, until

if TYPE_CHECKING:
    from fdn.testing.cluster import Cluster

__all__ = (
    "KINDS",
    "TRIAL",
    "USUAL_KINDS",
    "Blow",
    "Injected",
    "Nemesis",
    "PlannedFault",
    "Skipped",
    "Trial",
    "draw_faults",
)

USUAL_KINDS: Final = (
    *("crash", "crash_all", "crash_loop", "crash_starting", "crash_stopping", "restart"),
    *("wipe", "older_copy", "flipped_bits", "full_disk", "failing_disk"),
    *("partition", "cut", "one_way_cut", "client_cut", "loss", "slow_link", "reset"),
)
KINDS: Final = (*USUAL_KINDS, "pause", "wrong_clock", "slow_disk")

_DURATIONS_S: Final = (0.05, 0.5, 1.0, 2.0, 6.0, 15.0)  # around the timeouts of elections, heartbeats and leases
_GAPS_S: Final = (0.7, 1.5, 3.0)  # choices for the mean time between two faults
_CLOCK_ERRORS_S: Final = (5.0, 90.0, 86_400.0, 365 * 86_400.0)
_RESTART_S: Final = 1.0
_EXPOSED_S: Final = 2.0  # the virtual time by which the result of an off-loop function may be delayed
_AIM_S: Final = 1.0
_ASK_S: Final = 6.0
_POLL_S: Final = 0.5
_SETTLE_S: Final = 4.0
_REPAIR_S: Final = 20.0
_COPIES_MIN: Final = 3
_LOOP_CRASHES: Final = 4
# prefixes of the kinds of problems that concern stored data
_UNREPAIRED: Final = ("consensus", "store_", "stream_", "partition_", "node_gone")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PlannedFault:
    """One entry of a schedule.

    Attributes:
        number: The fault's index in the whole schedule.
        kind: One of `KINDS`.
        at_s: The seconds from the start of the schedule.
        for_s: The fault's duration.
        seed: The seed of the fault's random choices, such as its target node.
    """

    number: int
    kind: str
    at_s: float
    for_s: float
    seed: int


@dataclasses.dataclass(kw_only=True)
class Injected:
    """The record of a fault that was injected. Its times are those of the loop's clock.

    Attributes:
        names: The nodes or clients that the fault has hit.
        lingers_s: The time after the fault's end in which the last messages that it delayed arrive.
        peers: The machines at the other ends of the affected links.
    """

    number: int
    kind: str
    names: tuple[str, ...]
    began_at: float
    ended_at: float | None = None
    lingers_s: float = 0.0
    peers: tuple[str, ...] = ()

    def __str__(self) -> str:
        duration = "" if self.ended_at is None else f" for {self.ended_at - self.began_at:.2f} s"
        return f"{self.number:3}: {self.kind} of {', '.join(self.names)} at {self.began_at - STARTS_AT:.3f} s{duration}"


@dataclasses.dataclass(slots=True)
class Trial:
    """One run of `under_faults`. Its faults are injected into the first cluster that the test starts."""

    seed: int
    faults: Sequence[PlannedFault]
    nemesis: "Nemesis | None" = None

    @property
    def injected(self) -> Sequence[Injected]:
        return () if self.nemesis is None else self.nemesis.injected


TRIAL: Final[contextvars.ContextVar[Trial | None]] = contextvars.ContextVar("fdn_trial", default=None)


def draw_faults(seed: int, kinds: Sequence[str], duration_s: float) -> tuple[PlannedFault, ...]:
    """Return a seed's schedule. It uses a random subset of `kinds`, because ever-present faults mask each other."""
    rng = random.Random(f"{seed} faults")
    chosen = rng.sample(kinds, rng.randint(min(2, len(kinds)), min(7, len(kinds))))
    gap_s = rng.choice(_GAPS_S)
    at_s = rng.random()
    faults: list[PlannedFault] = []
    while chosen and at_s < duration_s:
        for_s = rng.choice(_DURATIONS_S) * rng.uniform(0.5, 1.5)
        kind = rng.choice(chosen)
        faults.append(PlannedFault(number=len(faults), kind=kind, at_s=at_s, for_s=for_s, seed=rng.getrandbits(64)))
        at_s += rng.expovariate(1 / gap_s)
    return tuple(faults)


class Skipped(Exception):
    """The fault has no possible target in the cluster's current state."""


@dataclasses.dataclass(slots=True)
class Blow:
    """A fault in progress. The callbacks in `undo` run at its end, in reverse order."""

    plan: PlannedFault
    rng: random.Random
    undo: contextlib.AsyncExitStack
    cut_short: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    lingers_s: float = 0.0

    async def wait(self, seconds: float | None = None) -> None:
        """Wait for `seconds`, by default the fault's duration, or until the fault is cut short."""
        await done_within(self.plan.for_s if seconds is None else seconds, self.cut_short.wait())


class Nemesis:
    """Injects the faults of a schedule. The method with the name of a fault's kind implements that fault.

    Attributes:
        injected: The faults so far.
    """

    def __init__(self, cluster: "Cluster", faults: Sequence[PlannedFault]) -> None:
        self.cluster = cluster
        self.injected: list[Injected] = []
        self._faults = faults
        self._loop = asyncio.get_running_loop()
        self._scheduling: asyncio.Task[None] | None = None
        self._blows: dict[asyncio.Task[None], Blow] = {}
        # the nodes whose process an active fault controls
        self._taken: collections.Counter[str] = collections.Counter()
        self._damaging: Blow | None = None  # the active fault that destroys data; no other fault starts meanwhile
        self._flipped = ""  # the node whose files may still be damaged
        self._has_ended = False

    def begin(self) -> None:
        """Start the schedule."""
        self._scheduling = asyncio.create_task(self._schedule(), name="nemesis")

    async def begin_on_founded_cluster(self) -> None:
        """Start the schedule once consensus is bootstrapped. Without `expect`, only the first process can do that."""
        if not self.cluster.nodes:
            raise BadRequest("under_faults needs a cluster that begins with nodes", hint="write Cluster(3, app=app)")
        await self._has_consensus(self._nodes()[0])
        self.begin()
        if isinstance(self._loop, VirtualLoop):
            self._loop.expose_to_faults = functools.partial(self._expose, self._loop.time())

    async def _expose(self, began_at: float, work: Awaitable[object]) -> object:
        """Delay the result of a thread or a worker process until the next fault has hit, if that fault is near.

        The fault then hits when the function has had its effects, but no node has stored its completion. Otherwise the
        result is returned at once.
        """
        result = await work
        now_s = self._loop.time() - began_at
        next_s = next((it.at_s for it in self._faults if it.at_s + _AIM_S >= now_s), math.inf)
        if next_s - now_s <= _EXPOSED_S and not self._has_ended:
            await asyncio.sleep(next_s + 1.1 * _AIM_S - now_s)  # a crash may first wait for a write
        return result

    async def end(self) -> None:
        """End all faults, restart the nodes, and replace a directory that the cluster reports as damaged."""
        if self._has_ended or self._scheduling is None:
            return
        self._has_ended = True
        self._scheduling.cancel()
        await self._end_blows()
        await self.replace_damaged()

    async def replace_damaged(self) -> None:
        """Wipe the node with flipped bits, if a problem names it."""
        if self._flipped and any(it.endswith(f"@{self._flipped}") for it in await self._problems() or ()):
            name, self._flipped = self._flipped, ""
            await self.cluster.stop(name)
            await self.cluster.wipe(name)
            await self.revive(name)

    async def revive(self, name: str, **settings: object) -> None:
        """Restart a node as a supervisor does: retry until it runs. A node that refuses its damaged files is wiped."""
        for attempt in itertools.count():
            if name in self._nodes() and self.cluster.is_up(name):
                return  # the test has started it
            try:
                # read anew for each attempt: the seeds may retire while the start fails
                again = self.restart_settings(name)
                await self.cluster.start(name, **settings | again if attempt else again | settings)
            except Error as error:
                if name == self._flipped and isinstance(error, ConfigError | Corrupt):
                    self._flipped = ""
                    await self.cluster.wipe(name)
                elif self._has_ended and attempt > _REPAIR_S:
                    raise
                await asyncio.sleep(_RESTART_S)
            else:
                return

    def restart_settings(self, name: str) -> dict[str, object]:
        """Return the settings that change at a restart. Every node is a seed, because any node may be down."""
        return {"join": tuple(map(self.cluster._address, self.cluster.nodes))}

    # -- processes

    async def crash(self, blow: Blow) -> None:
        """Cut the power of a node, often during a write. Half of the time, its machine stays silent until it boots."""
        name = self._take(blow, self._nodes())
        await self._aim(blow, name)
        if blow.rng.random() < 0.5:
            self._on_links(blow, self.cluster.cut, [name], self._hosts())
        self._crash(blow, name)
        await blow.wait()
        await self._boot(blow, name)

    async def crash_all(self, blow: Blow) -> None:
        """Cut the power of all nodes at once."""
        names = [self._take(blow, [name]) for name in self._nodes() if not self._taken[name]]
        await self._aim(blow, *names)
        self._crash(blow, *names)
        await blow.wait(blow.plan.for_s / 3)
        await asyncio.gather(*map(self.revive, names))

    async def crash_loop(self, blow: Blow) -> None:
        """Crash one node several times. Each new process meets the requests that were open at the previous crash."""
        name = self._take(blow, self._nodes())
        self._note(blow, name)
        for _ in range(_LOOP_CRASHES):
            self.cluster.crash(name)
            await self.revive(name)
            await blow.wait(blow.rng.uniform(0.1, 1.5))
            if blow.cut_short.is_set():
                return

    async def crash_starting(self, blow: Blow) -> None:
        """Crash a node, and crash it again while it starts."""
        name = self._take(blow, self._nodes())
        self._crash(blow, name)
        await blow.wait(blow.plan.for_s / 3)
        former = self.cluster[name]
        starting = asyncio.create_task(self.revive(name))
        await until(lambda: self.cluster[name] is not former)
        await asyncio.sleep(blow.rng.choice((0.001, 0.01, 0.1, 1.0)) * blow.rng.random())
        if self.cluster.is_up(name):
            has_started = starting.done()
            self.cluster.crash(name)
            if has_started:
                starting = asyncio.create_task(self.revive(name))
        await starting
        if not self.cluster.is_up(name):
            await self.revive(name)

    async def crash_stopping(self, blow: Blow) -> None:
        """Stop a node, and crash it before the stop has ended."""
        name = self._take(blow, self._nodes())
        self._note(blow, name)
        stopping = asyncio.create_task(self.cluster.stop(name))
        await asyncio.wait([stopping], timeout=blow.rng.choice((0.001, 0.01, 0.1, 1.0)) * blow.rng.random())
        if self.cluster.is_up(name):
            self.cluster.crash(name)
        await stopping
        await blow.wait()
        await self.revive(name)

    async def restart(self, blow: Blow) -> None:
        """Stop a node gracefully, and start it again."""
        name = self._take(blow, self._nodes())
        self._note(blow, name)
        await self.cluster.stop(name)
        await blow.wait()
        await self.revive(name)

    async def pause(self, blow: Blow) -> None:
        """Stop a node's process for a time."""
        name = self._take(blow, self._nodes())
        await self._aim(blow, name)
        self._note(blow, name)
        self.cluster.pause(name)
        await blow.wait()
        self.cluster.resume(name)

    async def wrong_clock(self, blow: Blow) -> None:
        """Step one wall clock, and correct it later. The correct clocks remain a majority."""
        if any(it.kind == "wrong_clock" and it.ended_at is None for it in self.injected):
            raise Skipped
        spared = self._stores() if len(self._stores()) < _COPIES_MIN else ()
        name = self._choose(blow, [it for it in self._hosts() if it not in spared])
        self._note(blow, name)
        self.cluster.set_clock(name, **{blow.rng.choice(("ahead", "behind")): blow.rng.choice(_CLOCK_ERRORS_S)})
        await blow.wait()
        self.cluster.set_clock(name)

    # -- disks

    async def slow_disk(self, blow: Blow) -> None:
        """Slow one disk down."""
        name = self._choose(blow, self._stores())
        self._note(blow, name)
        self.cluster.slow_disk(name, blow.rng.choice((0.05, 0.3, 2.0)))
        await blow.wait()
        self.cluster.heal_disk(name)

    async def full_disk(self, blow: Blow) -> None:
        """Fill one disk. The operator frees it and restarts the node."""
        await self._break_disk(blow, self.cluster.fill_disk)

    async def failing_disk(self, blow: Blow) -> None:
        """Let one disk fail. The operator repairs it and restarts the node."""
        await self._break_disk(blow, self.cluster.fail_disk)

    async def wipe(self, blow: Blow) -> None:
        """Replace a node by an empty one with its name."""
        name = await self._take_spare_copy(blow)
        self._crash(blow, name)
        await self.cluster.wipe(name)
        self._damaging = None
        await blow.wait()
        await self.revive(name, expect=0)

    async def older_copy(self, blow: Blow) -> None:
        """Restore an older copy of a node's directory. The other nodes stay up: only they can detect the rollback."""
        name = self._choose(blow, self._stores())
        copy, member = self.cluster.copy_directory(name), self.cluster[name].id
        await blow.wait()
        await self._take_spare_copy(blow, name)
        if self.cluster[name].id != member:
            raise Skipped
        self._crash(blow, name)
        await self.cluster.put_back(name, copy)
        await self.revive(name)
        await self._until_repaired(_REPAIR_S)

    async def flipped_bits(self, blow: Blow) -> None:
        """Flip bits in a directory, while its node runs or is down."""
        name = self._flipped = await self._take_spare_copy(blow)
        self._damaging = None
        self._note(blow, name)
        if is_down := blow.rng.random() < 0.7:
            self.cluster.crash(name)
        self.cluster.flip_bits(name, blow.rng.choice((1, 3, 10)))
        if is_down:
            await self.revive(name)

    # -- links

    async def partition(self, blow: Blow) -> None:
        """Split the nodes and clients into two sides."""
        side = blow.rng.sample(self._nodes(), blow.rng.randint(1, max(1, len(self._nodes()) // 2)))
        side += [it for it in self._clients() if blow.rng.random() < 0.3]
        await self._break_links(blow, self.cluster.cut, side, self._hosts())

    async def cut(self, blow: Blow) -> None:
        """Cut one link between two nodes."""
        one = self._choose(blow, self._nodes())
        other = self._choose(blow, [it for it in self._nodes() if it != one])
        await self._break_links(blow, self.cluster.cut, [one], [other])

    async def one_way_cut(self, blow: Blow) -> None:
        """Cut all outgoing or all incoming traffic of one node or client."""
        step = blow.rng.choice((1, -1))

        def cut(*link: str) -> None:
            self.cluster.cut(*link[::step], one_way=True)

        await self._break_links(blow, cut, [self._choose(blow, self._hosts())], self._hosts())

    async def client_cut(self, blow: Blow) -> None:
        """Cut a client off from some or all nodes."""
        nodes = blow.rng.sample(self._nodes(), blow.rng.randint(1, len(self._nodes())))
        await self._break_links(blow, self.cluster.cut, [self._choose(blow, self._clients())], nodes)

    async def loss(self, blow: Blow) -> None:
        """Lose packets on the links of one node or client."""
        share = blow.rng.choice((0.02, 0.1, 0.3))
        one = self._choose(blow, self._hosts())
        await self._break_links(blow, functools.partial(self.cluster.lossy, loss=share), [one], self._hosts())

    async def slow_link(self, blow: Blow) -> None:
        """Slow some links of one node or client down."""
        delay_s = blow.rng.choice((0.05, 0.3, 1.0))
        others = blow.rng.sample(self._hosts(), blow.rng.randint(1, len(self._hosts())))
        one = self._choose(blow, self._hosts())
        blow.lingers_s = 1.5 * delay_s
        await self._break_links(blow, functools.partial(self.cluster.slow, delay=delay_s), [one], others)

    async def reset(self, blow: Blow) -> None:
        """Deliver one host's requests, block their replies, and then reset its connections to lose the replies."""
        one = self._choose(blow, self._hosts())
        self._on_links(blow, lambda mine, other: self.cluster.cut(other, mine, one_way=True), [one], self._hosts())
        self._note(blow, one)
        await blow.wait(min(blow.plan.for_s, 0.5))
        for other in self._hosts():
            if other != one:
                self.cluster.disconnect(one, other)

    # -- internals

    async def _schedule(self) -> None:
        began_at = self._loop.time()
        for plan in self._faults:
            await asyncio.sleep(began_at + plan.at_s - self._loop.time())
            if self._damaging is None:
                blow = Blow(plan, random.Random(plan.seed), contextlib.AsyncExitStack())
                self._blows[asyncio.create_task(self._strike(blow), name=f"nemesis {plan.kind}")] = blow

    async def _strike(self, blow: Blow) -> None:
        """Run one fault by the method of its kind, and undo it afterwards."""
        cause: Callable[[Blow], Awaitable[None]] = getattr(self, blow.plan.kind)
        with contextlib.suppress(Skipped):
            async with blow.undo:
                await cause(blow)
        if self._damaging is blow:
            self._damaging = None

    async def _end_blows(self, spared: Blow | None = None) -> None:
        """Cut all active faults short, except `spared`, and wait for their ends."""
        others = {task: blow for task, blow in self._blows.items() if blow is not spared}
        for blow in others.values():
            blow.cut_short.set()
        for task in others:
            await asyncio.shield(task)
            self._blows.pop(task, None)

    def _nodes(self) -> list[str]:
        return [node.name for node in self.cluster.nodes]

    def _stores(self) -> list[str]:
        return [node.name for node in self.cluster.nodes if node.settings.data_dir and not node.settings.stateless]

    def _clients(self) -> list[str]:
        return [self.cluster._machine(client).name for client in self.cluster._clients]

    def _hosts(self) -> list[str]:
        return [*self._nodes(), *self._clients()]

    def _choose(self, blow: Blow, names: Sequence[str]) -> str:
        if not names:
            raise Skipped
        return blow.rng.choice(names)

    def _take(self, blow: Blow, names: Sequence[str]) -> str:
        """Choose a running node that no other fault controls, and control it until this fault ends."""
        name = self._choose(blow, [it for it in names if not self._taken[it] and self.cluster.is_up(it)])
        self._taken[name] += 1
        blow.undo.callback(self._taken.subtract, [name])
        return name

    async def _aim(self, blow: Blow, *names: str) -> None:
        """With a probability of one half, wait up to `_AIM_S` until one of the nodes starts a disk job."""
        disks = [self.cluster._disk(name) for name in names if name in self._stores()]
        if disks and blow.rng.random() < 0.5:
            await asyncio.wait([disk.next_job() for disk in disks], timeout=_AIM_S, return_when=asyncio.FIRST_COMPLETED)

    def _note(self, blow: Blow, *names: str, peers: Sequence[str] = ()) -> None:
        """Add the fault to `injected`, and record its end time when it ends."""
        if not names:
            raise Skipped
        fault = Injected(number=blow.plan.number, kind=blow.plan.kind, names=names, began_at=self._loop.time())
        fault.lingers_s = blow.lingers_s
        fault.peers = tuple(peers)
        self.injected.append(fault)
        blow.undo.callback(lambda: setattr(fault, "ended_at", self._loop.time()))

    def _crash(self, blow: Blow, *names: str) -> None:
        self._note(blow, *names)
        for name in names:
            self.cluster.crash(name)

    async def _boot(self, blow: Blow, name: str) -> None:
        for other in self._hosts():
            self.cluster.heal(name, other)
        await self.revive(name)

    def _on_links(
        self, blow: Blow, harm: Callable[[str, str], None], side: Sequence[str], others: Sequence[str]
    ) -> None:
        for link in _links(side, others):
            harm(*link)
            blow.undo.callback(self.cluster.heal, *link)

    async def _break_links(
        self, blow: Blow, harm: Callable[[str, str], None], side: Sequence[str], others: Sequence[str]
    ) -> None:
        rest = [name for name in others if name not in side]
        self._note(blow, *side, *(rest if len(rest) == 1 else ()), peers=rest)
        self._on_links(blow, harm, side, rest)
        await blow.wait()

    async def _break_disk(self, blow: Blow, harm: Callable[[str], None]) -> None:
        name = self._take(blow, self._stores())
        self._note(blow, name)
        harm(name)
        await blow.wait()
        self.cluster.heal_disk(name)
        await self.cluster.stop(name)
        await self.revive(name)

    async def _take_spare_copy(self, blow: Blow, wanted: str = "") -> str:
        """End the other faults, and reserve a node whose data can be lost while every replica set keeps a majority.

        Raises:
            Skipped: The cluster cannot safely lose a node's data now.
        """
        if self._damaging is not None or self._flipped or self._has_ended or len(self._stores()) < _COPIES_MIN:
            raise Skipped
        since = self._loop.time() - _SETTLE_S  # a leader needs a moment to notice an older copy
        if any(it.kind == "older_copy" and (it.ended_at or since) > since for it in self.injected):
            raise Skipped
        self._damaging = blow
        await self._end_blows(spared=blow)
        if len(self._stores()) < _COPIES_MIN or not await self._until_repaired(_SETTLE_S):
            raise Skipped
        name = self._take(blow, [it for it in self._stores() if wanted in ("", it)])
        if await self.cluster[name]._parts.risks_of_stop() or self._is_declaring():
            raise Skipped
        return name

    def _is_declaring(self) -> bool:
        """Return whether a node is creating a log.

        A metadata record that still waits for consensus may list only one replica.
        """
        hosts = [self.cluster[name]._parts for name in self._nodes() if self.cluster.is_up(name)]
        turns = [part._declarations._turn for it in hosts if (part := it.get("streaming"))]
        turns += [part._steward._turn for it in hosts if (part := it.get("partitions"))]
        return any(it.locked() for it in turns)

    async def _until_repaired(self, timeout_s: float) -> bool:
        ends_at = self._loop.time() + timeout_s
        while await self._problems() != [] or not self._has_spare_voter():
            if self._loop.time() > ends_at:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _has_consensus(self, name: str) -> bool:
        """Return whether a node reaches the Raft leader. The first request bootstraps the group."""
        try:
            await self.cluster[name].kv.get("fdn-testing", timeout=_ASK_S)
        except Error:
            return False
        return True

    async def _problems(self) -> list[str] | None:
        """Return the ids of the problems that concern stored data, or None if a member does not reply."""
        name = next((it for it in self._nodes() if self.cluster.is_up(it) and it != self._flipped), self._flipped)
        if not await self._has_consensus(name) and not self._flipped:
            return None
        try:
            problems = await self.cluster[name].problems.ls()
        except Error:
            return None
        return None if problems.missing else [it.id for it in problems if it.kind.startswith(_UNREPAIRED)]

    def _has_spare_voter(self) -> bool:
        """Return whether there are at least three voters, and every voter and living member is a running node.

        The list of problems does not show a missing voter at once.
        """
        nodes = [node for node in self.cluster.nodes if self.cluster.is_up(node.name) and node._state == "running"]
        members = [member for node in nodes for member in node.members()]
        alive = {it.node for it in members if it.status in ("alive", "suspect")}
        voters = {voter for it in members if it.reachable and it.standing for voter in it.standing.voters}
        return len(voters) >= _COPIES_MIN and alive | voters <= {node.id for node in nodes}


def _links(side: Collection[str], others: Collection[str]) -> Iterator[tuple[str, str]]:
    return ((one, other) for one in side for other in others if other not in side)
