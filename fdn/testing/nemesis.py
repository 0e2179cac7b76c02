"""The nemesis, as in Jepsen: it injects a seeded schedule of faults into a `Cluster`, and then repairs them.

`under_faults` uses it. The repairs are those of an operator: restart a node, free a disk, wipe a damaged directory.

The schedule is fixed before the run, and each fault has its own random seed. So a run can omit some faults without
changing the choices of the others. Each fault is a task, and faults overlap within these rules:

- A fault that stops or pauses a process first reserves its node, so two faults never control one process.
- A fault that destroys stored data (`wipe`, `older_copy`, `flipped_bits`) starts only if a majority of every replica
  set survives it. It first ends all other faults, and waits for the cluster's repair.
- Faults that become due while `_destructive_fault` is set are dropped. `wipe` and `flipped_bits` clear it as they do
  their damage. `older_copy` keeps it while it waits for the repair.
- Flipped bits may stay unnoticed. So `_corrupted_node` outlasts its fault, and bars further destructive faults until
  that node is wiped.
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

from fdn.errors import BadRequest, ConfigError, Corrupt, Error
from fdn.scopes.background import done_within
from fdn.testing.clock import STARTS_AT, VirtualLoop, until

if TYPE_CHECKING:
    from fdn.testing.cluster import Cluster

__all__ = (
    "KINDS",
    "TRIAL",
    "USUAL_KINDS",
    "ActiveFault",
    "InjectedFault",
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
_RESULT_DELAY_S_MAX: Final = 2.0  # the virtual time by which the result of an off-loop function may be delayed
_WRITE_WAIT_S: Final = 1.0
_REQUEST_TIMEOUT_S: Final = 6.0
_POLL_S: Final = 0.5
# the wait for a healthy cluster before a fault destroys data
_SETTLE_S: Final = 4.0
# the time that the cluster gets to repair an older copy, and a node to start after `end`
_REPAIR_S: Final = 20.0
_REPLICAS_MIN: Final = 3
_LOOP_CRASHES: Final = 4
# prefixes of the kinds of problems that concern stored data
_STORAGE_PROBLEM_PREFIXES: Final = ("consensus", "store_", "stream_", "partition_", "node_gone")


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
class InjectedFault:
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
    def crashes_max(self) -> int:
        """An upper bound of the crashes that the faults cause to the holders of one task or event."""
        return _LOOP_CRASHES * len(self.faults)

    @property
    def injected(self) -> Sequence[InjectedFault]:
        return () if self.nemesis is None else self.nemesis.injected


# `fdn.testing.trials` sets it for each run, and `Cluster` reads it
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
class ActiveFault:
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
        self.injected: list[InjectedFault] = []
        self._faults = faults
        self._loop = asyncio.get_running_loop()
        self._scheduling: asyncio.Task[None] | None = None
        self._active_faults: dict[asyncio.Task[None], ActiveFault] = {}
        # the nodes whose process an active fault controls
        self._reserved: collections.Counter[str] = collections.Counter()
        # the active fault that destroys data; no other fault starts meanwhile
        self._destructive_fault: ActiveFault | None = None
        self._corrupted_node = ""  # the node whose files may still be damaged
        self._has_ended = False

    def begin(self) -> None:
        """Start the schedule."""
        self._scheduling = asyncio.create_task(self._schedule(), name="nemesis")

    async def begin_after_bootstrap(self) -> None:
        """Start the schedule once consensus is bootstrapped. Without `expect`, only the first process can do that."""
        if not self.cluster.nodes:
            raise BadRequest("under_faults needs a cluster that begins with nodes", hint="write Cluster(3, app=app)")
        await self._has_consensus(self._nodes()[0])
        self.begin()
        if isinstance(self._loop, VirtualLoop):
            self._loop.expose_to_faults = functools.partial(self._delay_until_fault, self._loop.time())

    async def _delay_until_fault(self, began_at: float, work: Awaitable[object]) -> object:
        """Delay the result of a thread or a worker process until the next fault has hit, if that fault is near.

        The fault then hits when the function has had its effects, but no node has stored its completion. Otherwise the
        result is returned at once.
        """
        result = await work
        now_s = self._loop.time() - began_at
        next_s = next((it.at_s for it in self._faults if it.at_s + _WRITE_WAIT_S >= now_s), math.inf)
        if next_s - now_s <= _RESULT_DELAY_S_MAX and not self._has_ended:
            await asyncio.sleep(next_s + 1.1 * _WRITE_WAIT_S - now_s)  # a crash may first wait for a write
        return result

    async def end(self) -> None:
        """End all faults, restart the nodes, and replace a directory that the cluster reports as damaged."""
        if self._has_ended or self._scheduling is None:
            return
        self._has_ended = True
        self._scheduling.cancel()
        await self._end_active_faults()
        await self.replace_damaged()

    async def replace_damaged(self) -> None:
        """Wipe the node with flipped bits, if a problem names it."""
        if self._corrupted_node and any(it.endswith(f"@{self._corrupted_node}") for it in await self._problems() or ()):
            name, self._corrupted_node = self._corrupted_node, ""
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
                overrides = self.restart_settings(name)
                # the caller's settings take precedence in the first attempt, and the overrides in a retry
                await self.cluster.start(name, **settings | overrides if attempt else overrides | settings)
            except Error as error:
                if name == self._corrupted_node and isinstance(error, ConfigError | Corrupt):
                    self._corrupted_node = ""
                    await self.cluster.wipe(name)
                # attempts are `_RESTART_S`, one second, apart, so their count stands for seconds
                elif self._has_ended and attempt > _REPAIR_S:
                    raise
                await asyncio.sleep(_RESTART_S)
            else:
                return

    def restart_settings(self, name: str) -> dict[str, object]:
        """Return the settings that change at a restart. Every node is a seed, because any node may be down."""
        return {"join": tuple(map(self.cluster._address, self.cluster.nodes))}

    # -- processes

    async def crash(self, fault: ActiveFault) -> None:
        """Cut the power of a node, often during a write. Half of the time, its machine stays silent until it boots."""
        name = self._reserve_node(fault, self._nodes())
        await self._maybe_wait_for_write(fault, name)
        if fault.rng.random() < 0.5:
            self._on_links(fault, self.cluster.cut, [name], self._hosts())
        self._crash(fault, name)
        await fault.wait()
        await self._boot(fault, name)

    async def crash_all(self, fault: ActiveFault) -> None:
        """Cut the power of all nodes at once."""
        names = [self._reserve_node(fault, [name]) for name in self._nodes() if not self._reserved[name]]
        await self._maybe_wait_for_write(fault, *names)
        self._crash(fault, *names)
        await fault.wait(fault.plan.for_s / 3)
        await asyncio.gather(*map(self.revive, names))

    async def crash_loop(self, fault: ActiveFault) -> None:
        """Crash one node several times. Each new process meets the requests that were open at the previous crash."""
        name = self._reserve_node(fault, self._nodes())
        self._record(fault, name)
        for _ in range(_LOOP_CRASHES):
            self.cluster.crash(name)
            await self.revive(name)
            await fault.wait(fault.rng.uniform(0.1, 1.5))
            if fault.cut_short.is_set():
                return

    async def crash_starting(self, fault: ActiveFault) -> None:
        """Crash a node, and crash it again while it starts."""
        name = self._reserve_node(fault, self._nodes())
        self._crash(fault, name)
        await fault.wait(fault.plan.for_s / 3)
        previous = self.cluster[name]
        starting = asyncio.create_task(self.revive(name))
        # each start lists a new `Node` object under the name
        await until(lambda: self.cluster[name] is not previous)
        await asyncio.sleep(fault.rng.choice((0.001, 0.01, 0.1, 1.0)) * fault.rng.random())
        if self.cluster.is_up(name):
            has_started = starting.done()
            self.cluster.crash(name)
            # a `revive` that is still running retries by itself
            if has_started:
                starting = asyncio.create_task(self.revive(name))
        await starting
        if not self.cluster.is_up(name):
            await self.revive(name)

    async def crash_stopping(self, fault: ActiveFault) -> None:
        """Stop a node, and crash it before the stop has ended."""
        name = self._reserve_node(fault, self._nodes())
        self._record(fault, name)
        stopping = asyncio.create_task(self.cluster.stop(name))
        await asyncio.wait([stopping], timeout=fault.rng.choice((0.001, 0.01, 0.1, 1.0)) * fault.rng.random())
        if self.cluster.is_up(name):
            self.cluster.crash(name)
        await stopping
        await fault.wait()
        await self.revive(name)

    async def restart(self, fault: ActiveFault) -> None:
        """Stop a node gracefully, and start it again."""
        name = self._reserve_node(fault, self._nodes())
        self._record(fault, name)
        await self.cluster.stop(name)
        await fault.wait()
        await self.revive(name)

    async def pause(self, fault: ActiveFault) -> None:
        """Stop a node's process for a time."""
        name = self._reserve_node(fault, self._nodes())
        await self._maybe_wait_for_write(fault, name)
        self._record(fault, name)
        self.cluster.pause(name)
        await fault.wait()
        self.cluster.resume(name)

    async def wrong_clock(self, fault: ActiveFault) -> None:
        """Step one wall clock, and correct it later. The correct clocks remain a majority."""
        if any(it.kind == "wrong_clock" and it.ended_at is None for it in self.injected):
            raise Skipped
        spared = self._stateful_nodes() if len(self._stateful_nodes()) < _REPLICAS_MIN else ()
        name = self._choose(fault, [it for it in self._hosts() if it not in spared])
        self._record(fault, name)
        self.cluster.set_clock(name, **{fault.rng.choice(("ahead", "behind")): fault.rng.choice(_CLOCK_ERRORS_S)})
        await fault.wait()
        self.cluster.set_clock(name)

    # -- disks

    async def slow_disk(self, fault: ActiveFault) -> None:
        """Slow one disk down."""
        name = self._choose(fault, self._stateful_nodes())
        self._record(fault, name)
        self.cluster.slow_disk(name, fault.rng.choice((0.05, 0.3, 2.0)))
        await fault.wait()
        self.cluster.heal_disk(name)

    async def full_disk(self, fault: ActiveFault) -> None:
        """Fill one disk. The operator frees it and restarts the node."""
        await self._break_disk(fault, self.cluster.fill_disk)

    async def failing_disk(self, fault: ActiveFault) -> None:
        """Let one disk fail. The operator repairs it and restarts the node."""
        await self._break_disk(fault, self.cluster.fail_disk)

    async def wipe(self, fault: ActiveFault) -> None:
        """Replace a node by an empty one with its name."""
        name = await self._reserve_redundant_node(fault)
        self._crash(fault, name)
        await self.cluster.wipe(name)
        self._destructive_fault = None
        await fault.wait()
        # with `expect=0`, a node that joins other nodes takes no part in a bootstrap of consensus
        await self.revive(name, expect=0)

    async def older_copy(self, fault: ActiveFault) -> None:
        """Restore an older copy of a node's directory. The other nodes stay up: only they can detect the rollback."""
        name = self._choose(fault, self._stateful_nodes())
        copy, member = self.cluster.copy_directory(name), self.cluster[name].id
        await fault.wait()
        await self._reserve_redundant_node(fault, name)
        # the node has a new identity, so the copy is not its own
        if self.cluster[name].id != member:
            raise Skipped
        self._crash(fault, name)
        await self.cluster.put_back(name, copy)
        await self.revive(name)
        await self._until_repaired(_REPAIR_S)

    async def flipped_bits(self, fault: ActiveFault) -> None:
        """Flip bits in a directory, while its node runs or is down."""
        name = self._corrupted_node = await self._reserve_redundant_node(fault)
        self._destructive_fault = None
        self._record(fault, name)
        if is_down := fault.rng.random() < 0.7:
            self.cluster.crash(name)
        self.cluster.flip_bits(name, fault.rng.choice((1, 3, 10)))
        if is_down:
            await self.revive(name)

    # -- links

    async def partition(self, fault: ActiveFault) -> None:
        """Split the nodes and clients into two sides."""
        side = fault.rng.sample(self._nodes(), fault.rng.randint(1, max(1, len(self._nodes()) // 2)))
        side += [it for it in self._clients() if fault.rng.random() < 0.3]
        await self._break_links(fault, self.cluster.cut, side, self._hosts())

    async def cut(self, fault: ActiveFault) -> None:
        """Cut one link between two nodes."""
        one = self._choose(fault, self._nodes())
        other = self._choose(fault, [it for it in self._nodes() if it != one])
        await self._break_links(fault, self.cluster.cut, [one], [other])

    async def one_way_cut(self, fault: ActiveFault) -> None:
        """Cut all outgoing or all incoming traffic of one node or client."""
        # -1 reverses each link, which cuts the incoming traffic
        step = fault.rng.choice((1, -1))

        def cut(*link: str) -> None:
            self.cluster.cut(*link[::step], one_way=True)

        await self._break_links(fault, cut, [self._choose(fault, self._hosts())], self._hosts())

    async def client_cut(self, fault: ActiveFault) -> None:
        """Cut a client off from some or all nodes."""
        nodes = fault.rng.sample(self._nodes(), fault.rng.randint(1, len(self._nodes())))
        await self._break_links(fault, self.cluster.cut, [self._choose(fault, self._clients())], nodes)

    async def loss(self, fault: ActiveFault) -> None:
        """Lose packets on the links of one node or client."""
        share = fault.rng.choice((0.02, 0.1, 0.3))
        one = self._choose(fault, self._hosts())
        await self._break_links(fault, functools.partial(self.cluster.lossy, loss=share), [one], self._hosts())

    async def slow_link(self, fault: ActiveFault) -> None:
        """Slow some links of one node or client down."""
        delay_s = fault.rng.choice((0.05, 0.3, 1.0))
        others = fault.rng.sample(self._hosts(), fault.rng.randint(1, len(self._hosts())))
        one = self._choose(fault, self._hosts())
        # `Cluster.slow` delays a message by up to 1.5 times `delay_s`
        fault.lingers_s = 1.5 * delay_s
        await self._break_links(fault, functools.partial(self.cluster.slow, delay=delay_s), [one], others)

    async def reset(self, fault: ActiveFault) -> None:
        """Deliver one host's requests, block their replies, and then reset its connections to lose the replies."""
        one = self._choose(fault, self._hosts())
        self._on_links(fault, lambda mine, other: self.cluster.cut(other, mine, one_way=True), [one], self._hosts())
        self._record(fault, one)
        await fault.wait(min(fault.plan.for_s, 0.5))
        for other in self._hosts():
            if other != one:
                self.cluster.disconnect(one, other)

    # -- internals

    async def _schedule(self) -> None:
        began_at = self._loop.time()
        for plan in self._faults:
            await asyncio.sleep(began_at + plan.at_s - self._loop.time())
            if self._destructive_fault is None:
                fault = ActiveFault(plan, random.Random(plan.seed), contextlib.AsyncExitStack())
                self._active_faults[asyncio.create_task(self._inject(fault), name=f"nemesis {plan.kind}")] = fault

    async def _inject(self, fault: ActiveFault) -> None:
        """Run one fault by the method of its kind, and undo it afterwards."""
        cause: Callable[[ActiveFault], Awaitable[None]] = getattr(self, fault.plan.kind)
        with contextlib.suppress(Skipped):
            async with fault.undo:
                await cause(fault)
        if self._destructive_fault is fault:
            self._destructive_fault = None

    async def _end_active_faults(self, spared: ActiveFault | None = None) -> None:
        """Cut all active faults short, except `spared`, and wait for their ends."""
        others = {task: fault for task, fault in self._active_faults.items() if fault is not spared}
        for fault in others.values():
            fault.cut_short.set()
        for task in others:
            await asyncio.shield(task)
            self._active_faults.pop(task, None)

    def _nodes(self) -> list[str]:
        return [node.name for node in self.cluster.nodes]

    def _stateful_nodes(self) -> list[str]:
        return [node.name for node in self.cluster.nodes if node.settings.data_dir and not node.settings.stateless]

    def _clients(self) -> list[str]:
        return [self.cluster._machine(client).name for client in self.cluster._clients]

    def _hosts(self) -> list[str]:
        return [*self._nodes(), *self._clients()]

    def _choose(self, fault: ActiveFault, names: Sequence[str]) -> str:
        if not names:
            raise Skipped
        return fault.rng.choice(names)

    def _reserve_node(self, fault: ActiveFault, names: Sequence[str]) -> str:
        """Choose a running node that no other fault controls, and control it until this fault ends."""
        name = self._choose(fault, [it for it in names if not self._reserved[it] and self.cluster.is_up(it)])
        self._reserved[name] += 1
        fault.undo.callback(self._reserved.subtract, [name])
        return name

    async def _maybe_wait_for_write(self, fault: ActiveFault, *names: str) -> None:
        """With a probability of one half, wait up to `_WRITE_WAIT_S` until one of the nodes starts a disk job."""
        disks = [self.cluster._disk(name) for name in names if name in self._stateful_nodes()]
        if disks and fault.rng.random() < 0.5:
            await asyncio.wait(
                [disk.next_job() for disk in disks], timeout=_WRITE_WAIT_S, return_when=asyncio.FIRST_COMPLETED
            )

    def _record(self, fault: ActiveFault, *names: str, peers: Sequence[str] = ()) -> None:
        """Add the fault to `injected`, and record its end time when it ends."""
        if not names:
            raise Skipped
        record = InjectedFault(number=fault.plan.number, kind=fault.plan.kind, names=names, began_at=self._loop.time())
        record.lingers_s = fault.lingers_s
        record.peers = tuple(peers)
        self.injected.append(record)
        fault.undo.callback(lambda: setattr(record, "ended_at", self._loop.time()))

    def _crash(self, fault: ActiveFault, *names: str) -> None:
        self._record(fault, *names)
        for name in names:
            self.cluster.crash(name)

    async def _boot(self, fault: ActiveFault, name: str) -> None:
        """Heal the node's links, which `crash` may have cut, and restart the node."""
        for other in self._hosts():
            self.cluster.heal(name, other)
        await self.revive(name)

    def _on_links(
        self, fault: ActiveFault, break_with: Callable[[str, str], None], side: Sequence[str], others: Sequence[str]
    ) -> None:
        """Break each link between `side` and `others` until the fault ends. It neither records the fault nor waits."""
        for link in _links(side, others):
            break_with(*link)
            fault.undo.callback(self.cluster.heal, *link)

    async def _break_links(
        self, fault: ActiveFault, break_with: Callable[[str, str], None], side: Sequence[str], others: Sequence[str]
    ) -> None:
        """Run a whole link fault: record it, break the links with `_on_links`, and wait for its duration."""
        rest = [name for name in others if name not in side]
        self._record(fault, *side, *(rest if len(rest) == 1 else ()), peers=rest)
        self._on_links(fault, break_with, side, rest)
        await fault.wait()

    async def _break_disk(self, fault: ActiveFault, break_with: Callable[[str], None]) -> None:
        name = self._reserve_node(fault, self._stateful_nodes())
        self._record(fault, name)
        break_with(name)
        await fault.wait()
        self.cluster.heal_disk(name)
        await self.cluster.stop(name)
        await self.revive(name)

    async def _reserve_redundant_node(self, fault: ActiveFault, wanted: str = "") -> str:
        """End the other faults, and reserve a node whose data can be lost while every replica set keeps a majority.

        It sets `_destructive_fault`, so no other fault starts until the caller clears that attribute or this fault
        ends.

        Args:
            wanted: The only acceptable node; empty for any node with stored data.

        Raises:
            Skipped: The cluster cannot safely lose a node's data now.
        """
        if (
            self._destructive_fault is not None
            or self._corrupted_node
            or self._has_ended
            or len(self._stateful_nodes()) < _REPLICAS_MIN
        ):
            raise Skipped
        since = self._loop.time() - _SETTLE_S  # a leader needs a moment to notice an older copy
        # skip if an `older_copy` has ended after `since`; one without an end does not count
        if any(it.kind == "older_copy" and (it.ended_at or since) > since for it in self.injected):
            raise Skipped
        self._destructive_fault = fault
        await self._end_active_faults(spared=fault)
        if len(self._stateful_nodes()) < _REPLICAS_MIN or not await self._until_repaired(_SETTLE_S):
            raise Skipped
        name = self._reserve_node(fault, [it for it in self._stateful_nodes() if wanted in ("", it)])
        # the risks list what the cluster would lose with this node
        if await self.cluster[name]._parts.risks_of_stop() or self._is_declaring():
            raise Skipped
        return name

    def _is_declaring(self) -> bool:
        """Return whether a node is creating a log.

        A metadata record that still waits for consensus may list only one replica.
        """
        node_parts = [self.cluster[name]._parts for name in self._nodes() if self.cluster.is_up(name)]
        locks = [part._declarations._lock for it in node_parts if (part := it.get("streaming"))]
        locks += [part._controller._create_lock for it in node_parts if (part := it.get("partitions"))]
        return any(it.locked() for it in locks)

    async def _until_repaired(self, timeout_s: float) -> bool:
        ends_at = self._loop.time() + timeout_s
        # None, for a member that does not reply, also means "not repaired"
        while await self._problems() != [] or not self._can_lose_voter():
            if self._loop.time() > ends_at:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _has_consensus(self, name: str) -> bool:
        """Return whether a node reaches the Raft leader. The first request bootstraps the group."""
        try:
            # the key is arbitrary: only the success of the read matters
            await self.cluster[name].kv.get("fdn-testing", timeout=_REQUEST_TIMEOUT_S)
        except Error:
            return False
        return True

    async def _problems(self) -> list[str] | None:
        """Return the ids of the problems that concern stored data, or None if a member does not reply."""
        name = next(
            (it for it in self._nodes() if self.cluster.is_up(it) and it != self._corrupted_node), self._corrupted_node
        )
        if not await self._has_consensus(name) and not self._corrupted_node:
            return None
        try:
            problems = await self.cluster[name].problems.ls()
        except Error:
            return None
        return None if problems.missing else [it.id for it in problems if it.kind.startswith(_STORAGE_PROBLEM_PREFIXES)]

    def _can_lose_voter(self) -> bool:
        """Return whether there are at least three voters, and every voter and living member is a running node.

        The list of problems does not show a missing voter at once.
        """
        nodes = [node for node in self.cluster.nodes if self.cluster.is_up(node.name) and node._state == "running"]
        members = [member for node in nodes for member in node.members()]
        alive = {it.node for it in members if it.status in ("alive", "suspect")}
        voters = {voter for it in members if it.reachable and it.raft_status for voter in it.raft_status.voters}
        return len(voters) >= _REPLICAS_MIN and alive | voters <= {node.id for node in nodes}


def _links(side: Collection[str], others: Collection[str]) -> Iterator[tuple[str, str]]:
    return ((one, other) for one in side for other in others if other not in side)
