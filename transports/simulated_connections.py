"""The simulated connections of the in-memory network, and their faults: cuts, delays and resets.

`fdn.transports.memory` builds on this module. Each connection, a `Cable`, behaves like TCP. Each direction delivers in
order, a cut holds frames back, and a long silence ends the connection.
"""

import asyncio
import collections
import threading
from collections.abc import Callable
from typing import Any, Protocol

__all__ = ("Cable", "CableEnd", "Cables", "NetworkHost")

# a callback and its arguments
_Delivery = tuple[Callable[..., None], tuple[Any, ...]]


class NetworkHost:
    """A machine on the network. Faults can hit only a host with a name.

    Attributes:
        is_paused: Whether its process is stopped. A paused host replies to no heartbeat.
        is_gone: Whether it sends nothing any more.
        clock_offset_s: The error of its wall clock.
    """

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.is_paused = False
        self.is_gone = False
        self.clock_offset_s = 0.0

    def schedule(
        self, loop: asyncio.AbstractEventLoop, when: float | None, callback: Callable[..., None], *arguments: Any
    ) -> asyncio.Handle:
        """Run a callback as work of this host: at the loop's time `when`, or soon."""
        return loop.call_soon(callback, *arguments) if when is None else loop.call_at(when, callback, *arguments)


class CableEnd(Protocol):
    """One end of a connection: a transport, or a client's socket."""

    loop: asyncio.AbstractEventLoop
    host: NetworkHost
    endpoints: set[str]


class Cables:
    """All connections of a simulated network, and the faults that apply to them.

    Attributes:
        delay_s: The delay of every frame. Set it only if all ends run on one loop.
        latency_s: Returns the further delay of one frame, given the names of its two hosts.
    """

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.latency_s: Callable[[str, str], float] | None = None
        self.lock = threading.Lock()
        self.cables: dict[Cable, None] = {}
        self._cuts: set[tuple[str, str]] = set()  # sender and receiver

    def cut(self, one: str, other: str, *, one_way: bool = False) -> None:
        """Cut everything between two hosts, or between the transports that listen on two endpoints.

        As with a pulled cable, neither end is notified. Frames in flight are held, and dials stay unanswered.
        Connections that are not healed before their heartbeat timeout end as `CLOSED`.

        Args:
            one: A host's name, or an endpoint.
            other: A host's name, or an endpoint.
            one_way: Let the frames from `other` to `one` pass, for as long as their connection lasts.
        """
        self._cuts |= {(one, other)} if one_way else {(one, other), (other, one)}
        self.check(one, other)

    def heal(self, one: str, other: str) -> None:
        """Undo `cut`. Frames held meanwhile arrive, late and in order, as TCP would have it."""
        if both := self._cuts & {(one, other), (other, one)}:
            self._cuts -= both
            self.check(one, other)

    def reset(self, one: str, other: str) -> None:
        """End the connections between two hosts. The frames in flight are lost."""
        for cable in self._between(one, other):
            cable.reset("reset by the network")

    def check(self, *names: str) -> None:
        """Let the connections of all these hosts or endpoints notice a change of the cuts or pauses."""
        for cable in self._between(*names):
            cable.check()

    def is_cut(self, sender: CableEnd, receiver: CableEnd | None) -> bool:
        """Return whether nothing passes from one end to another."""
        if receiver is None:
            return False
        return sender.host.is_paused or receiver.host.is_paused or self.drops_packets(sender, receiver)

    def drops_packets(self, sender: CableEnd, receiver: CableEnd) -> bool:
        """Return whether not even TCP's own packets pass. The kernel of a paused process still sends those."""
        if sender.host.is_gone:
            return True
        if not self._cuts:
            return False
        if (sender.host.name, receiver.host.name) in self._cuts:
            return True
        return any((mine, theirs) in self._cuts for mine in sender.endpoints for theirs in receiver.endpoints)

    def post(self, end: CableEnd, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a callback at an end, after `delay_s`. Any thread may call this."""
        _schedule(end, end.loop.time() + self.delay_s if self.delay_s else None, callback, *arguments)

    def _between(self, *names: str) -> "list[Cable]":
        with self.lock:
            return [cable for cable in self.cables if all(map(cable.touches, names))]


class _Direction:
    """One direction of a connection."""

    def __init__(self, network: Cables, sender: CableEnd, receiver: CableEnd) -> None:
        self._network = network
        self._sender = sender
        self._receiver = receiver
        # the delayed deliveries in sending order, each with its time of arrival
        self._in_flight: collections.deque[tuple[float, _Delivery]] = collections.deque()
        # the deliveries that have arrived during a cut, or behind one that has
        self._held: list[_Delivery] = []
        self._is_dropped = False
        self.delay_s = 0.0  # the moving average of the frames' delays

    @property
    def is_cut(self) -> bool:
        return self._network.is_cut(self._sender, self._receiver)

    def post(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a callback at the receiver, after all earlier ones. A cut holds it back."""
        # the wrapper `_deliver` checks for a cut on arrival; `end` omits it
        self._send((self._deliver, ((callback, arguments),)))

    def end(self, on_closed: Callable[..., None], *arguments: Any) -> None:
        """Run a last callback at the receiver, even through a cut. The frames that a cut holds are lost."""
        self._send((on_closed, arguments))

    def signal(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a callback of flow control at the receiver. No fault hits it."""
        if self._network.latency_s is None or not self._sender.host.name or not self._receiver.host.name:
            self._network.post(self._receiver, callback, *arguments)
        else:
            callback(*arguments)  # both ends are on one loop, and a simulation saves a third of its callbacks

    def release(self) -> None:
        """Deliver the held frames, unless this direction is still cut."""
        held, self._held = self._held, []
        for delivery in held:
            self._deliver(delivery)

    def drop(self) -> None:
        """Lose all frames from now on, including the frames in flight."""
        self._is_dropped = True
        self._held.clear()

    def _send(self, delivery: _Delivery) -> None:
        network, sender, receiver = self._network, self._sender.host.name, self._receiver.host.name
        delay_s = network.delay_s
        if network.latency_s is not None and sender and receiver:
            delay_s += network.latency_s(sender, receiver)
        self.delay_s = (self.delay_s + delay_s) / 2 if self.delay_s else delay_s
        if not delay_s and not self._in_flight:
            _schedule(self._receiver, None, delivery[0], *delivery[1])
            return
        arrives_at = self._receiver.loop.time() + delay_s
        self._in_flight.append((arrives_at, delivery))
        if len(self._in_flight) == 1:
            _schedule(self._receiver, arrives_at, self._arrive)

    def _arrive(self) -> None:
        # the first delivery is due even if the timer has fired slightly early
        now = max(self._in_flight[0][0], self._receiver.loop.time())
        due = []
        while self._in_flight and self._in_flight[0][0] <= now:
            due.append(self._in_flight.popleft()[1])
        if self._in_flight:
            _schedule(self._receiver, self._in_flight[0][0], self._arrive)
        for callback, arguments in due:
            callback(*arguments)

    def _deliver(self, delivery: _Delivery) -> None:
        if self._is_dropped:
            return
        if self._held or self.is_cut:
            self._held.append(delivery)
        else:
            delivery[0](*delivery[1])


class Cable:
    """One simulated connection. Construct it while holding the network's lock.

    Args:
        dialler: The end that has dialled.
        listener: The end that listens.
        silence_timeout_s: The seconds of silence after which the dialler resets the connection.
        on_broken: Called at the dialler with the reason, when a silence or a reset has ended the connection.

    Attributes:
        up: The direction to the listener.
        down: The direction to the dialler.
    """

    def __init__(
        self,
        network: Cables,
        dialler: CableEnd,
        listener: CableEnd,
        silence_timeout_s: float,
        on_broken: Callable[[str], None],
    ) -> None:
        self.up = _Direction(network, dialler, listener)
        self.down = _Direction(network, listener, dialler)
        self._network = network
        self._dialler = dialler
        self._listener = listener
        self._silence_timeout_s = silence_timeout_s
        self._on_broken = on_broken
        # when the current cut began; None without one
        self._cut_at: float | None = None
        network.cables[self] = None
        if self.is_cut:
            self.check()

    @property
    def is_cut(self) -> bool:
        return self.up.is_cut or self.down.is_cut

    @property
    def loses_packets(self) -> bool:
        """Whether not even TCP's own packets pass in one of the directions."""
        drops = self._network.drops_packets
        return drops(self._dialler, self._listener) or drops(self._listener, self._dialler)

    def touches(self, name: str) -> bool:
        """Return whether an end has this host or endpoint."""
        return any(name == end.host.name or name in end.endpoints for end in (self._dialler, self._listener))

    def check(self) -> None:
        """Start or clear the silence timeout after a fault has changed, and deliver the frames that may pass."""
        if not self.is_cut:
            self._cut_at = None
        elif self._cut_at is None:
            self._cut_at = self._dialler.loop.time()
            _schedule(self._dialler, self._cut_at + self._silence_timeout_s, self._on_silence_timeout, self._cut_at)
        _schedule(self._listener, None, self.up.release)
        _schedule(self._dialler, None, self.down.release)

    def reset(self, why: str) -> None:
        """Lose the frames in flight, and notify the dialler."""
        self.up.drop()
        self.down.drop()
        _schedule(self._dialler, None, self._on_broken, why)

    def close(self, on_closed: Callable[..., None], *arguments: Any) -> None:
        """End the connection at the dialler. `on_closed` runs at the listener, after the frames that still arrive."""
        with self._network.lock:
            self._network.cables.pop(self, None)
        self._cut_at = None
        self.down.drop()
        self.up.end(on_closed, *arguments)

    def _on_silence_timeout(self, cut_at: float) -> None:
        # the timer is never cancelled, so ignore that of an earlier cut
        if self._cut_at == cut_at:
            self.reset("silent for too long")


def _schedule(end: CableEnd, when: float | None, callback: Callable[..., None], *arguments: Any) -> None:
    """Run a callback on an end's loop, from any thread: at the loop time `when`, or soon. Skip a closed loop."""
    if asyncio._get_running_loop() is end.loop:
        end.host.schedule(end.loop, when, callback, *arguments)
    elif end.loop.is_closed():
        pass
    elif when is None:
        end.loop.call_soon_threadsafe(callback, *arguments)
    else:
        end.loop.call_soon_threadsafe(end.loop.call_at, when, callback, *arguments)
