"""One simulated machine: a process with a program, a clock and a disk, which can be killed, paused and restarted.

A program wraps one or more pure cores, like a driver in `fdn.runtime`: it feeds them inputs, and carries out their
effects through the process. It never blocks. A slow operation takes a callback, which is dropped if the process ends
first.
"""

import dataclasses
import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar

from tools.sim.busy_loop import BusyLoop
from tools.sim.clock import Clock
from tools.sim.disk import Disk, DiskOutcome
from tools.sim.network import DialOutcome, Network
from tools.sim.world import World

__all__ = ("Core", "CoreProgram", "Process", "Program")

_IDLE_TICKS_MAX: Final = 1000

_Input_contra = TypeVar("_Input_contra", contravariant=True)
_Effect_co = TypeVar("_Effect_co", covariant=True)
_Input = TypeVar("_Input")
_Effect = TypeVar("_Effect")


class Program(Protocol):
    """The code that a process runs during one incarnation. Its factory receives the process."""

    def on_start(self) -> None:
        """Called when the process starts. The data of earlier runs is on `process.disk`."""

    def on_message(self, sender: str, message: Any) -> None:
        """A message came in."""

    def on_tick(self) -> None:
        """Called when `next_deadline()` is due."""

    def next_deadline(self) -> float | None:
        """Return the time of the next tick, by this machine's clock. It is polled after every callback."""

    def on_greeting(self, sender: str, greeting: Any) -> Any:
        """Return the answer to a peer that has dialled this process."""

    def on_closed(self, peer: str) -> None:
        """The link that we hold to `peer` is gone."""


class Process:
    """One machine.

    Args:
        world: The clock and randomness.
        network: The network on which the process is reachable.
        name: Its name and address.
        program: Makes the program at each start.

    Attributes:
        life: The incarnation: the number of starts so far.
        up: Whether the process exists, running or paused.
        stopped: Whether it is paused.
        program: The running program, or the last one.
        loop: The event loop that it shares with other processes. With None, its actions take no time.
    """

    def __init__(self, world: World, network: Network, name: str, program: Callable[["Process"], Program]) -> None:
        self.world = world
        self.network = network
        self.name = name
        self.life = 0
        self.up = False
        self.stopped = False
        self._held: list[tuple[bool, str, Any]] | None = None  # held messages: is outbound, peer, message
        self.clock = Clock(world, offset_s=world.rng("clock offsets").uniform(0.0, 1e5))
        self.disk = Disk(world, name)
        self.rng: random.Random = world.rng(f"{name}, life 0")
        self.program: Program
        self.loop: BusyLoop | None = None
        self._make = program
        self._inbox: list[tuple[Callable[..., object], tuple[Any, ...]]] = []  # callbacks that wait while it is paused
        self._armed: float | None = None  # the true time of the next wake-up
        self._armed_for = 0.0  # the same time by its own clock
        self._idle_ticks = (0.0, 0)
        self._attempts: dict[int, Callable[[DialOutcome, Any], object]] = {}
        self._attempt_count = 0
        network.attach(self)

    # -- what programs use

    @property
    def now(self) -> float:
        """The time by this machine's clock."""
        return self.clock.now

    def send(self, peer: str, message: Any) -> None:
        """Send; may be lost. See `Network`."""
        if self._held is not None:
            self._held.append((True, peer, message))
            return
        self.network.send(self.name, peer, message)

    def dial(self, peer: str, greeting: Any, done: Callable[[DialOutcome, Any], object]) -> None:
        """Shake hands; `done` is given the outcome and what the peer's `on_greeting` returned."""
        self._attempt_count += 1
        self._attempts[self._attempt_count] = done
        self.network.dial(self.name, peer, self._attempt_count, greeting)

    def link(self, peer: str) -> None:
        """Keep the connection of a dial that was answered; `on_closed` tells when it is lost."""
        self.network.link(self.name, peer)

    def unlink(self, peer: str) -> None:
        """End our link to `peer`."""
        self.network.unlink(self.name, peer)

    def hang_up(self, peer: str) -> None:
        """End the link that `peer` holds to us."""
        self.network.hang_up(peer, self.name)

    def persist(
        self, records: Sequence[bytes], done: Callable[[DiskOutcome], object], *, rewrite: bool = False
    ) -> None:
        """Write to the disk and sync; see `Disk.persist`."""
        life = self.life
        self.disk.persist(records, lambda outcome: self._in_life(life, done, outcome), rewrite=rewrite)

    def after(self, seconds: float, done: Callable[..., object], *arguments: Any) -> None:
        """Call `done` when the work of another thread is over, unless the process has ended by then."""
        self.world.after(seconds, self._in_life, self.life, done, *arguments)

    def fail(self, reason: str, restart_after_s: float) -> None:
        """End the process, as on a fault that only a restart can cure. Its supervisor starts it again."""
        self.note("gives up", reason)
        self.crash(power=False)
        self.world.after(restart_after_s, self.start)

    def note(self, what: str, *facts: Any) -> None:
        """Add an event to the run's trace."""
        self.world.note(what, self.name, *facts)

    # -- lifecycle, faults and inputs

    def start(self) -> None:
        """Start the process, unless it is up."""
        if self.up:
            return
        self.life += 1
        self.up = True
        self.rng = self.world.rng(f"{self.name}, life {self.life}")
        self.note("starts", self.life)
        self.program = self._make(self)
        self._run(self.program.on_start, ())

    def crash(self, *, power: bool = True) -> None:
        """End the process without warning.

        Args:
            power: The whole machine goes down, and its disk may lose what was not synced. Else only the process was
                killed, and what it has written is safe in the kernel.
        """
        if not self.up:
            return
        self.note("crashes" if power else "is killed")
        self.up = self.stopped = False
        self._inbox.clear()
        self._held = None
        self._attempts.clear()
        self._armed = None
        self.disk.crash(power=power)
        self.network.on_ended(self.name)

    def stop(self) -> None:
        """SIGSTOP: it does nothing, its connections stay, and what comes in waits."""
        if self.up and not self.stopped:
            self.note("is stopped")
            self.stopped = True

    def resume(self) -> None:
        """Resume the process (SIGCONT). Whether its timers or its messages run first is random."""
        if not self.stopped:
            return
        self.note("goes on")
        self.stopped = False
        ticks_first = self.world.rng("timers first").random() < 0.5
        if ticks_first:
            self._tick_if_due()
        waiting, self._inbox = self._inbox, []
        for act, arguments in waiting:
            if self.loop is not None:
                self._in_life(self.life, act, *arguments)
            elif self.up:
                self._run(act, arguments)
        self._armed = None
        self._arm()

    def hold_messages(self) -> None:
        """Hold all inbound and outbound messages, while timers keep running.

        This models a member whose threads starve each other: the anomaly of the Lifeguard paper.
        """
        if self.up and self._held is None:
            self.note("holds messages")
            self._held = []

    def release_messages(self) -> None:
        """Deliver all held messages, outbound ones first."""
        waiting, self._held = self._held or [], None
        self.note("releases messages", len(waiting))
        waiting.sort(key=lambda it: not it[0])
        for outward, peer, message in waiting:
            if outward:
                self.send(peer, message)
            else:
                self.on_message(peer, message)

    def call(self, act: Callable[..., object], *arguments: Any) -> None:
        """Run `act` inside the process. It is deferred while the process is paused, and dropped if it is down."""
        self._in_life(self.life, act, *arguments)

    def on_message(self, sender: str, message: Any) -> None:
        """Receive a message from the network."""
        if self._held is not None:
            self._held.append((False, sender, message))
        else:
            self._in_life(self.life, self.program.on_message, sender, message)

    def on_greeting(self, sender: str, greeting: Any, reply: Callable[[Any], object]) -> None:
        """Receive a handshake from the network, and pass the program's response to `reply`."""
        self._in_life(self.life, lambda: reply(self.program.on_greeting(sender, greeting)))

    def on_dialled(self, life: int, attempt: int, outcome: DialOutcome, reply: Any) -> None:
        """Receive the outcome of a dial. Only the first of reply, refusal and timeout counts."""
        if life == self.life and attempt in self._attempts:
            self._in_life(life, self._attempts.pop(attempt), outcome, reply)

    def on_closed(self, peer: str) -> None:
        """Receive the network's notice that the link to `peer` is closed."""
        self._in_life(self.life, self.program.on_closed, peer)

    def on_clock_changed(self) -> None:
        """Call this after changing the clock: the timers are then due at another true time."""
        self._armed = None
        if self.up:
            self._arm()

    # -- inside

    def _in_life(self, life: int, act: Callable[..., object], *arguments: Any) -> None:
        if life != self.life or not self.up:
            return
        if self.stopped:
            self._inbox.append((act, arguments))
        elif self.loop is not None:
            self.loop.do(self._take_turn, life, act, arguments)
        else:
            self._run(act, arguments)

    def _take_turn(self, life: int, act: Callable[..., object], arguments: tuple[Any, ...]) -> bool:
        """Do something on a loop that is shared; returns whether it took time."""
        if life != self.life or not self.up:
            return False
        if self.stopped:
            self._inbox.append((act, arguments))
            return False
        self._run(act, arguments)
        return True

    def _run(self, act: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        act(*arguments)
        if self.up:
            self._arm()

    def _arm(self) -> None:
        if self.stopped or self._armed == math.inf:
            return
        due = self.program.next_deadline()
        if due is None or (self._armed is not None and due >= self._armed_for > self.clock.now):
            return  # no deadline, or an earlier wake-up will poll it again
        when = self.clock.when(due)
        if self._armed is None or when < self._armed:
            self._armed, self._armed_for = when, due
            self.world.at(when, self._on_timer, self.life, when)

    def _on_timer(self, life: int, when: float) -> None:
        if life != self.life or not self.up or when != self._armed:
            return
        self._armed = None
        if self.stopped:
            return
        if self.loop is not None:
            self._armed = math.inf  # until it has its turn
            self.loop.do(self._take_turn, life, self._tick_late, ())
        else:
            self._run(self._tick_if_due, ())

    def _tick_late(self) -> None:
        self._armed = None
        self._tick_if_due()

    def _tick_if_due(self) -> None:
        due = self.program.next_deadline()
        if due is None or due > self.clock.now:
            return
        at, count = self._idle_ticks
        self._idle_ticks = (self.world.now, count + 1 if at == self.world.now else 1)
        if self._idle_ticks[1] > _IDLE_TICKS_MAX:
            raise RuntimeError(
                f"{self.name} was ticked {_IDLE_TICKS_MAX} times in one instant, and still wants to be woken at {due}; "
                "after on_tick, next_deadline() must lie in the future"
            )
        self.program.on_tick()


class Core(Protocol[_Input_contra, _Effect_co]):
    """A pure protocol core: it returns effects, and performs no I/O."""

    def handle(self, input: _Input_contra, now: float) -> Iterable[_Effect_co]:
        """Take in one input; returns what is to be done."""

    def next_deadline(self) -> float | None:
        """Return the time at which the core needs a tick."""


@dataclasses.dataclass(slots=True)
class CoreProgram(Generic[_Input, _Effect]):
    """The program of a process that runs one core, for cores that need messages and ticks only.

    Attributes:
        process: Where it runs.
        core: The core.
        tick: The input that says that a deadline has come.
        received: Makes the input of a message from its sender and the message.
        carry_out: Does what an effect says: `process.send`, `process.persist` and so on.
    """

    process: Process
    core: Core[_Input, _Effect]
    tick: _Input
    received: Callable[[str, Any], _Input]
    carry_out: Callable[[_Effect], object]

    def feed(self, input: _Input) -> None:
        """Hand the core one input and carry out what it returns."""
        for effect in self.core.handle(input, self.process.now):
            self.carry_out(effect)

    def on_start(self) -> None:
        """Nothing: the core was made with all it needs."""

    def on_message(self, sender: str, message: Any) -> None:
        self.feed(self.received(sender, message))

    def on_tick(self) -> None:
        self.feed(self.tick)

    def next_deadline(self) -> float | None:
        return self.core.next_deadline()

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Answer every dialler."""

    def on_closed(self, peer: str) -> None:
        """Nothing: such a core knows no links."""
