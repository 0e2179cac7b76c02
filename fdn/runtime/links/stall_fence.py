"""Keeps a node that was frozen from acting on the stale messages of clients that have moved to another node.

A client leaves a node that misses its heartbeats, and sends its newer messages through another node. The older messages
wait in the frozen node's sockets, and would arrive out of order. So after such a stall, the fence is *shut*: the node
holds back all clients' messages for a moment. It then marks each session whose connection has ended without a goodbye,
and the messages of a marked session are dropped.

A periodic timer keeps `open_until` in the future. A stall delays that timer, so the fence is shut before the node
handles any message.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel, settle
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("PROBE", "StallFence", "has_left")

# A CREDIT for an epoch that never exists. Receivers ignore it: see spec 0001, section 6.
PROBE: Final = Envelope(Kind.CREDIT, "", 0, 0, None, msgspec.Raw(msgspec.msgpack.encode((0, 0, 0))))
_TICK_S: Final = 2.0
_STALL_S: Final = 4.5  # since the last tick; a client's heartbeats time out after 5 s
_HOLD_S: Final = 0.25  # for libzmq to read each connection up to its end
_AFTERMATH_S: Final = 3.0  # for the node to read its backlog, and to remove the clients that have left
_HOLDS_MAX: Final = 8  # consecutive holds, while messages still arrive or the loop is late


def has_left(client: Session) -> bool:
    """Send a probe, and return whether the connection has ended. A full queue means that the client is only slow."""
    return not client.listener.send(client.source, PROBE) and client.listener.gone


class StallFence:
    """Detects a stall of this node, and finds the clients that have left. Each plane has one, on its loop.

    Args:
        has_peers: Returns whether the cluster has another member, to which a client could have moved.

    Attributes:
        sessions: The open sessions of clients.
        open_until: The loop time from which `is_shut` is true.
        count_held: Returns the number of messages that wait.
        on_abandoned: Called with each session that its client has left during the stall.
        on_opened: Called whenever the fence is opened.
    """

    def __init__(self, has_peers: Callable[[], bool], loop: asyncio.AbstractEventLoop) -> None:
        self._has_peers = has_peers
        self._loop = loop
        self.sessions: dict[Session, None] = {}
        self._ended: list[Session] = []  # sessions that have ended without a goodbye, during the stall or the hold
        self._timer: asyncio.TimerHandle | None = None
        self._opened: asyncio.Future[None] | None = None
        self._reopened_at = -math.inf
        self.open_until = math.inf
        # `int()` is 0, until the owner sets the real counter.
        self.count_held: Callable[[], int] = int
        self.on_abandoned: Callable[[Session], None] = lambda session: None
        self.on_opened: Callable[[], object] = bool

    def is_shut(self) -> bool:
        """Return whether the node has stalled, and does not know yet which clients have left it."""
        return self._loop.time() >= self.open_until

    def has_just_stalled(self) -> bool:
        """Return whether the messages that this node reads or holds may be older than a client's move."""
        now = self._loop.time()
        return now >= self.open_until > -math.inf or now < self._reopened_at + _AFTERMATH_S

    async def opened(self) -> None:
        """Return when the fence opens."""
        self._opened = self._opened or self._loop.create_future()
        await asyncio.shield(self._opened)

    def session_opened(self, session: Session) -> None:
        """Watch for stalls while a client has a session."""
        self.sessions[session] = None
        # `open_until` is infinity while no client has a session, and minus infinity after `close`.
        if self._timer is None and self.open_until > 0:
            self._open()

    def session_closed(self, session: Session) -> None:
        """Note the end of a client's session."""
        self.sessions.pop(session, None)
        if self.is_shut() and not session.has_sent_bye:
            self._ended.append(session)

    def close(self) -> None:
        """Shut the fence for good."""
        cancel(self._timer)
        self.open_until = -math.inf

    def _tick(self) -> None:
        if self.is_shut() and self._has_peers():
            self._hold(_HOLDS_MAX)
        else:
            self._open()

    def _hold(self, holds_left: int) -> None:
        self._timer = self._loop.call_later(_HOLD_S, self._end_hold, holds_left - 1, self.count_held())

    def _end_hold(self, holds_left: int, held_before: int) -> None:
        """End one hold: extend it while input may be unread, or else report the abandoned sessions and open."""
        assert self._timer is not None
        gone = list(filter(has_left, self.sessions))
        late_s = self._loop.time() - self._timer.when()
        if late_s >= _STALL_S:
            self._hold(_HOLDS_MAX)  # the node has stalled again
        elif holds_left and (late_s >= _HOLD_S / 2 or self.count_held() != held_before):
            self._hold(holds_left)  # a goodbye, or the end of a connection, may still be unread
        else:
            for session in (*gone, *self._ended):
                self.on_abandoned(session)
            self._reopened_at = self._loop.time()
            self._open()

    def _open(self) -> None:
        self._ended.clear()
        self.open_until = self._loop.time() + _STALL_S if self.sessions else math.inf
        self._timer = self._loop.call_later(_TICK_S, self._tick) if self.sessions else None
        opened, self._opened = self._opened, None
        settle(opened)
        self.on_opened()
