"""Detects dead clients by probing them.

A client that crashes sends no goodbye, and libzmq reports the lost connection only on a send. So the node periodically
sends a no-op message to each client whose open work may stay silent. Such work is an unread stream, or a service that
the client offers.
"""

import asyncio
import collections
from collections.abc import Callable
from typing import Final

from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import has_left

__all__ = ("ClientProbe",)

_PROBE_S: Final = 1.0  # between two probes of one client


class ClientProbe:
    """Probes the watched clients periodically."""

    def __init__(self, end_session: Callable[[Session, str], None], loop: asyncio.AbstractEventLoop) -> None:
        self._end_session = end_session
        self._loop = loop
        self._watched: collections.Counter[Session] = collections.Counter()
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, session: Session) -> None:
        """Start probing a client. Watches are counted: each needs its own `release`."""
        self._watched[session] += 1
        if self._timer is None:
            self._timer = self._loop.call_later(_PROBE_S, self._probe_all)

    def release(self, session: Session) -> None:
        """End one watch of a client. Probing stops with the last watch."""
        self._watched[session] -= 1
        if self._watched[session] <= 0:
            del self._watched[session]

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _probe_all(self) -> None:
        self._timer = None
        for session in list(self._watched):
            if has_left(session):
                self._end_session(session, "it is gone")
        if self._watched:
            self._timer = self._loop.call_later(_PROBE_S, self._probe_all)
