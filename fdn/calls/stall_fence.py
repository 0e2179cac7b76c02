"""Keeps a node that was frozen from forwarding the stale messages of clients that have moved on.

A client leaves a node that misses its heartbeats, and sends its newer messages through another node. The older messages
wait in the frozen node's sockets. So after such a stall, the node holds all clients' messages for a moment. It then
drops those of each client whose connection has ended without a goodbye.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from fdn.background import cancel, settle
from fdn.calls.client_probe import PROBE
from fdn.runtime.links.sessions import Session

__all__ = ("StallFence",)

_TICK_S: Final = 2.0
_STALL_S: Final = 4.5  # since the last tick; a client's heartbeats time out after 5 s
_HOLD_S: Final = 0.25  # for libzmq to read each connection up to its end


class StallFence:
    """All methods belong to the data plane's loop.

    Args:
        has_peers: Returns whether the cluster has another member, to which a client could have moved.

    Attributes:
        open_until: The loop time from which `is_shut` is true.
        on_thawed: Called at the end of a hold, with a function that tells whether a session is abandoned.
    """

    def __init__(self, has_peers: Callable[[], bool], loop: asyncio.AbstractEventLoop) -> None:
        self._has_peers = has_peers
        self._loop = loop
        self._sessions: set[Session] = set()
        self._ended: set[Session] = set()  # during the stall, or the hold
        self._timer: asyncio.TimerHandle | None = None
        self._opened: asyncio.Future[None] | None = None
        self.open_until = math.inf
        self.on_thawed: Callable[[Callable[[Session], bool]], None] = lambda is_abandoned: None

    def is_shut(self) -> bool:
        """Return whether the node has stalled, and does not know yet which clients have left it."""
        return self._loop.time() >= self.open_until

    async def opened(self) -> None:
        """Return at the end of the hold."""
        self._opened = self._opened or self._loop.create_future()
        await asyncio.shield(self._opened)

    def session_opened(self, session: Session) -> None:
        """Watch for stalls while a client has a session."""
        self._sessions.add(session)
        if self._timer is None:
            self._open()

    def session_closed(self, session: Session) -> None:
        """Note the end of a client's session."""
        self._sessions.discard(session)
        if self.is_shut():
            self._ended.add(session)

    def close(self) -> None:
        """Stop the timer."""
        self._sessions.clear()
        cancel(self._timer)
        self._open()

    def _tick(self) -> None:
        if self.is_shut() and self._has_peers():
            self._hold()
        else:
            self._open()

    def _hold(self) -> None:
        self._timer = self._loop.call_later(_HOLD_S, self._judge)

    def _judge(self) -> None:
        assert self._timer is not None
        if self._loop.time() >= self._timer.when() + _STALL_S:
            self._hold()  # the node has stalled again
            return
        self.on_thawed(self._is_abandoned)
        self._open()

    def _is_abandoned(self, session: Session) -> bool:
        if session in self._sessions:
            return not session.listener.send(session.source, PROBE) and session.listener.gone
        return session in self._ended and not session.has_said_bye

    def _open(self) -> None:
        self._ended.clear()
        self.open_until = self._loop.time() + _STALL_S if self._sessions else math.inf
        self._timer = self._loop.call_later(_TICK_S, self._tick) if self._sessions else None
        opened, self._opened = self._opened, None
        settle(opened)
