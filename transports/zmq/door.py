"""Who may stay connected to a listener: not who keeps silent about who it is, nor who floods us.

libzmq has no call that closes one connection of a bound socket, and would keep those that say nothing for ever. But it
tells the descriptor of each when it comes and goes and with whatever comes over it, and one whose descriptor is shut
down ends like any that its peer has closed.

A descriptor may belong to somebody else by the time that it is looked at. So nothing is shut down that is no connection
of this very listener; at worst another peer of it has to dial again.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import zmq

from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.zmq.unread import shut

__all__ = ("Door",)

_LOOKS: Final = 4


class Door:
    """One listener's.

    Args:
        loop: For the time.
        endpoint: Where the listener is bound.
        limits: For `introduction_s`, `strangers_max` and `flood_per_s`.
        catch_up: Has `on_event` told of all that has happened so far.
        is_full: Whether nobody else may connect for now.

    Attributes:
        turned_away: Connections that were closed, since the start.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        endpoint: str,
        limits: Limits,
        catch_up: Callable[[], None],
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        where = Endpoint.parse(endpoint)
        self._here = where.host if where.scheme == "ipc" else where.port
        self._loop = loop
        self._pause_s = limits.introduction_s / _LOOKS
        self._strangers_max = limits.strangers_max
        self._catch_up = catch_up
        self._is_full = is_full
        self._strangers: dict[int, int] = {}  # descriptor -> times that it was found waiting; who came first is first
        self._descriptors: dict[bytes, int] = {}  # by routing id, of those that have introduced themselves
        self._sources: dict[int, bytes] = {}  # the other way round
        self._nameless: set[bytes] = set()  # routing ids of peers whose descriptor nobody tells
        self._timer: asyncio.TimerHandle | None = None
        self._flood_per_s = limits.flood_per_s
        self._blamed: dict[bytes, int] = {}  # by routing id, in this second
        self._second_ends = 0.0
        self.turned_away = 0

    @property
    def strangers(self) -> int:
        """Connections that have not introduced themselves."""
        return len(self._strangers)

    def on_event(self, event: int, descriptor: int) -> None:
        """Take in what the listener's monitor tells."""
        if event == zmq.EVENT_ACCEPTED:
            if self._is_full():
                self._shut(descriptor)
                return
            if len(self._strangers) >= self._strangers_max:
                self._turn_away(next(iter(self._strangers)))  # an honest peer needs a moment: who waits longest is none
            self._wait(descriptor)
        elif event == zmq.EVENT_DISCONNECTED:
            self._strangers.pop(descriptor, None)
            self._descriptors.pop(self._sources.pop(descriptor, b""), None)
            if not self._strangers:
                self._nameless.clear()  # they were among them

    def admit(self, source: bytes, descriptor: int | None) -> None:
        """This one has introduced itself: it may stay. Without a descriptor it may be any of the strangers."""
        self._catch_up()  # its message may have overtaken the word that it came, or that another of its number went
        if descriptor is None:
            self._nameless.add(source)
            return
        self._strangers.pop(descriptor, None)
        # What a connection sent last may be read when its descriptor is another's already.
        self._descriptors.pop(self._sources.get(descriptor, b""), None)
        self._descriptors[source], self._sources[descriptor] = descriptor, source

    def descriptor(self, source: bytes) -> int | None:
        """That of one that has introduced itself, if it is known."""
        return self._descriptors.get(source)

    def expel(self, source: bytes) -> None:
        """This one is a stranger again. It has some time left: to read our goodbye, or to introduce itself anew."""
        self._catch_up()
        self._nameless.discard(source)
        descriptor = self._descriptors.pop(source, None)
        if descriptor is not None:
            del self._sources[descriptor]
            self._wait(descriptor)

    def blame(self, source: bytes, messages: int) -> bool:
        """So many more came on this connection that count as a flood. Whether it is to be `hung_up` for that."""
        now = self._loop.time()
        if now >= self._second_ends:
            self._second_ends = now + 1
            self._blamed.clear()
        sum_ = self._blamed[source] = self._blamed.get(source, 0) + messages
        return sum_ > self._flood_per_s >= sum_ - messages  # once: what it has sent already is still coming

    def hang_up(self, descriptor: int | None) -> str:
        """Close a connection at once. Returns the address of the other end, for people; nothing if it is not known."""
        if descriptor is None:
            return ""
        self._strangers.pop(descriptor, None)
        return self._shut(descriptor)

    def close(self) -> None:
        """Look no more. Idempotent."""
        self._strangers.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _wait(self, descriptor: int) -> None:
        self._strangers.pop(descriptor, None)
        self._strangers[descriptor] = 0
        if self._timer is None:
            self._timer = self._loop.call_later(self._pause_s, self._look)

    def _look(self) -> None:
        # Looks are counted, not seconds: while this loop stood still it has read nothing, so nobody could get in.
        self._timer = None
        for descriptor, looks in [] if self._nameless else list(self._strangers.items()):
            if looks + 1 >= _LOOKS:
                self._turn_away(descriptor)
            else:
                self._strangers[descriptor] = looks + 1
        if self._strangers:
            self._timer = self._loop.call_later(self._pause_s, self._look)

    def _turn_away(self, descriptor: int) -> None:
        del self._strangers[descriptor]
        self._shut(descriptor)

    def _shut(self, descriptor: int) -> str:
        other = shut(descriptor, self._here)
        self.turned_away += other != ""
        return other
