"""ZeroMQ sockets on an asyncio loop, without a future for every message.

`zmq.asyncio` costs about 30 us a message. Here the loop watches a socket's file descriptor. Each wake-up gives the
socket a *turn*, which drains it up to a budget.

- The descriptor is edge-triggered: it signals a change once. Reading `ZMQ_EVENTS` consumes that signal, and so does any
  send or receive. Code that touches the socket must read `ZMQ_EVENTS` afterwards and act on it, or the socket stalls
  with messages inside. `SocketPump.turn` does so after every receive, and `SocketPump.writable_after_send` after every
  send.
- With `Limits.spin_s`, a reactor that has just sent or received polls its data sockets for that long, before it lets
  the loop sleep. That saves wake-ups, and occupies a core.
- A flood on one socket must not starve the others. A socket that has used up its budget joins the backlog, which later
  passes of the loop serve. Coordination goes first, and events get half the time that data gets.
- Passes are long when many nodes share a loop, or the machine is busy. A fixed budget would then allow a message or two
  a pass, and control traffic would fall ever further behind. So the budget of a control-plane socket grows with the
  time that it has waited. Payload channels have credit, which slows their senders.
- A listener reads its peers in turns, one message each. A peer whose every message runs a slow handler would thus set
  the rate of all others. So after a slow message, a listener *reads ahead*: what waits goes before what comes later.
"""

import asyncio
import collections
import functools
import os
import select
from collections.abc import Callable
from typing import cast

import zmq

from fdn.transports.channel import Channel
from fdn.transports.limits import Limits

__all__ = ("Reactor", "SocketPump")

_POLLIN = int(zmq.POLLIN)
_POLLOUT = int(zmq.POLLOUT)
_EVENTS = zmq.EVENTS
# empty polls of one `_spin`, before the loop runs its other callbacks
_POLLS_PER_PASS = 16
_PASS_S = 0.04  # after a longer wait for its turn, a socket's budget is multiplied by the wait divided by this
_BUDGET_FACTOR_MAX = 25.0
_SLOW_S = 0.005  # a turn that exceeds its budget by this much has had a slow message
_AHEAD_MAX = 256
# Yield to the I/O threads and to other threads that wait for this core.
_yield_cpu: Callable[[], None] = getattr(os, "sched_yield", lambda: None)

# (order within a pass, share of `drain_s_max`)
_WEIGHTS = {
    Channel.COORDINATION: (0, 1.0),
    Channel.GOSSIP: (1, 1.0),
    Channel.DATA: (2, 1.0),
    Channel.EVENTS: (3, 0.5),
}


class Reactor:
    """Schedules the sockets of one transport on one loop: the backlog of unread sockets, and busy polling.

    Args:
        limits: Provides the budget of a turn, and `spin_s`.

    Attributes:
        turns: A counter of the turns of all sockets. It starts at 1.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits) -> None:
        self.loop = loop
        self.limits = limits
        self.turns = 1
        self._backlog: set[SocketPump] = set()
        self._spin_s = limits.spin_s
        self._spun: dict[int, SocketPump] = {}  # the sockets that are busy-polled, by descriptor
        self._poller = select.poll() if limits.spin_s else None
        self._spin_until = 0.0
        self._spinning = False
        self._spun_turns = 0  # `turns` after the latest `_spin`

    def reschedule(self, pump: "SocketPump") -> None:
        """Give `pump` another turn, after everything that the loop has ready now."""
        if not self._backlog:
            self.loop.call_soon(self._run_backlog)
        self._backlog.add(pump)

    def watch(self, pump: "SocketPump") -> bool:
        """Poll this socket while spinning. Return whether this reactor spins at all, and so needs `extend_spin`."""
        if self._poller is None or not pump.carries_payloads:
            return False
        self._spun[pump.fd] = pump
        self._poller.register(pump.fd, select.POLLIN)
        return True

    def unwatch(self, pump: "SocketPump") -> None:
        """Stop polling this socket while spinning. Idempotent."""
        if self._poller is not None and self._spun.pop(pump.fd, None) is not None:
            self._poller.unregister(pump.fd)

    def extend_spin(self) -> None:
        """Start or extend the busy polling after a send or receive, because another message may follow soon."""
        self._spin_until = self.loop.time() + self._spin_s
        if not self._spinning:
            self._spinning = True
            self.loop.call_soon(self._spin)

    def _spin(self) -> None:
        assert self._poller is not None
        poll = self._poller.poll
        # If the loop has read a socket since, the tasks that it woke are queued behind this callback.
        polls = _POLLS_PER_PASS if self._spun_turns == self.turns else 0
        try:
            # On a busy machine one yield can outlast `spin_s`.
            while not (ready := poll(0)) and polls and self.loop.time() < self._spin_until:
                polls -= 1
                _yield_cpu()
            for fd, _ in ready:
                if pump := self._spun.get(fd):
                    pump.turn()
        except BaseException:
            self._spinning = False
            raise
        self._spun_turns = self.turns
        if self._spun and self.loop.time() < self._spin_until:
            self.loop.call_soon(self._spin)
        else:
            self._spinning = False

    def _run_backlog(self) -> None:
        """Give each socket of the backlog one turn, in the order of their channels."""
        # reversed, because `pop` takes from the end
        waiting = sorted(self._backlog, key=_rank, reverse=True)
        self._backlog = set()
        try:
            while waiting:
                waiting.pop().turn()
        finally:
            for pump in waiting:  # left over after an exception; their edges are consumed, so they need another turn
                self.reschedule(pump)


class SocketPump:
    """Reads one socket for a reactor, and reports when it is writable.

    Args:
        socket: Must not be touched without reading its events afterwards; its descriptor is edge-triggered.
        channel: Sets the order and the time budget of the socket's turns.
        read: Receives one message, without blocking; called while there is one.
        on_writable: Called whenever the socket would accept a message.
        reads_first: Whether a wake-up begins with `read`, and not with reading `ZMQ_EVENTS`. That suits a socket which
            nearly always wakes for a message. Its `read` must tolerate an empty socket.
        read_ahead: Receives one waiting message, and returns the function that handles it.

    Attributes:
        fd: The socket's descriptor.
        was_empty: Set when a turn ends with nothing left to read. The code that reads this flag resets it.
    """

    def __init__(
        self,
        reactor: Reactor,
        socket: "zmq.Socket[bytes]",
        channel: Channel,
        read: Callable[[], None],
        on_writable: Callable[[], None] | None = None,
        reads_first: bool = False,
        read_ahead: Callable[[], Callable[[], None]] | None = None,
    ) -> None:
        self.rank, share = _WEIGHTS[channel]
        self.carries_payloads = channel.carries_payloads
        self._reactor = reactor
        self._get = cast(Callable[[int], int], socket.get)  # the options read here are numbers
        self._read = read
        self._read_ahead = read_ahead
        self._ahead: collections.deque[Callable[[], None]] = collections.deque()
        self._on_writable = on_writable
        self._now = reactor.loop.time
        self._messages_max = reactor.limits.drain_messages_max
        self._turn_s_max = reactor.limits.drain_s_max * share
        self._left_at = 0.0  # when the last turn ended with messages unread; 0.0 if it left none
        self.fd = self._get(zmq.FD)
        self._open = True
        self.was_empty = False
        self._spins = reactor.watch(self)
        reactor.loop.add_reader(self.fd, functools.partial(self.turn, True) if reads_first else self.turn)
        reactor.reschedule(self)  # events from before the registration have left no edge

    def turn(self, expects_message: bool = False) -> None:
        """Read the waiting messages, up to the budget."""
        if not self._open:
            return
        if self._ahead:
            self._handle_ahead()
            return
        events = _POLLIN if expects_message else self._get(_EVENTS)
        # the budget is computed only for a second message: `turn_ends` in loop time, and `left` in messages
        turn_ends = 0.0
        left = 0
        is_first = True  # one message is always read, and most turns have no second
        self._reactor.turns += 1
        try:
            while True:
                if events & _POLLOUT and self._on_writable is not None:
                    self._on_writable()
                if not events & _POLLIN:
                    self.was_empty = True
                    self._left_at = 0.0
                    return
                if is_first:
                    is_first = False
                else:
                    if not turn_ends:
                        factor = self._budget_factor()
                        left = int(self._messages_max * factor) - 1
                        turn_ends = self._now() + self._turn_s_max * factor
                    if left <= 0 or self._now() >= turn_ends:
                        self._left_at = self._now()
                        self._reactor.reschedule(self)
                        if self._read_ahead is not None and self._left_at >= turn_ends + _SLOW_S:
                            while len(self._ahead) < _AHEAD_MAX and self._get(_EVENTS) & _POLLIN:
                                self._ahead.append(self._read_ahead())
                        return
                    left -= 1
                self._read()
                if self._spins:
                    self._reactor.extend_spin()
                if not self._open:
                    return
                events = self._get(_EVENTS)
        except BaseException:
            # The edge is consumed: without another turn a bug in one handler would silence the socket for ever.
            self._reactor.reschedule(self)
            raise

    def _handle_ahead(self) -> None:
        """Handle the messages that were read ahead, up to the budget."""
        self._reactor.turns += 1
        turn_ends = self._now() + self._turn_s_max
        try:
            while self._ahead:
                self._ahead.popleft()()
                if self._now() >= turn_ends:
                    return
        finally:
            self._reactor.reschedule(self)  # also after the last one, because the socket's edge is consumed

    def _budget_factor(self) -> float:
        """Return the factor on this turn's budget.

        It exceeds 1 only for a control-plane socket that has waited long.
        """
        if not self._left_at or self.carries_payloads:
            return 1.0
        return min(_BUDGET_FACTOR_MAX, max(1.0, (self._now() - self._left_at) / _PASS_S))

    def writable_after_send(self) -> bool:
        """Read the events after a send, and return whether the socket is writable.

        Schedule a turn if a message waits.
        """
        if self._spins:
            self._reactor.extend_spin()
        events = self._get(_EVENTS)
        if events & _POLLIN:
            self._reactor.reschedule(self)
        return events & _POLLOUT != 0

    def readable(self) -> bool:
        """Return whether a message waits."""
        return bool(self._get(_EVENTS) & _POLLIN)

    def close(self) -> None:
        """Stop watching; to be called before the socket is closed. Idempotent."""
        if self._open:
            self._open = False
            self._ahead.clear()
            self._read_ahead = None
            self._reactor.unwatch(self)
            self._reactor.loop.remove_reader(self.fd)
            self._read = self._on_writable = lambda: None  # breaks a reference cycle with the callbacks' owner


def _rank(pump: SocketPump) -> int:
    return pump.rank
