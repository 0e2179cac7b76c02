"""Takes the mesh service of a pid out of load balancing when the pid ends, and frees its name for a successor.

The service is held, and not withdrawn, because a program may withdraw it before it registers a new pid.
"""

import contextlib
import threading
from typing import Final, NamedTuple

from fdn.errors import Error, NotFound
from fdn.foundation.pids import Pid
from fdn.foundation.session import FoundationSession

__all__ = ("PidServices",)

_POLL_S: Final = 0.1  # a thread that `spawn` has not started does not report its end


class _Registration(NamedTuple):
    pid: Pid
    workers: object  # tells this service from a later one of its name


class PidServices:
    """The mesh services of one session whose targets are pids."""

    def __init__(self, session: FoundationSession) -> None:
        self._session = session
        self._registrations: dict[str, _Registration] = {}
        self._held: dict[str, _Registration] = {}
        self._is_monitoring = False

    def add(self, service: str, pid: Pid) -> None:
        """Monitor the pid of a service that the node has just begun to serve."""
        self._registrations[service] = _Registration(pid, self._workers_of(service))
        if not self._is_monitoring:
            self._is_monitoring = True
            threading.Thread(target=self._monitor, name="fdn-foundation-monitor", daemon=True).start()

    def free(self, service: str) -> None:
        """Withdraw a service if its pid has ended."""
        if self._is_orphaned(service):
            with contextlib.suppress(NotFound):
                self._session.node.withdraw(service)

    def _monitor(self) -> None:
        node = self._session.node
        while not self._session.ended.wait(_POLL_S) and not node._is_ending:
            for service, registration in self._registrations.copy().items():
                if registration.pid._has_ended() and self._held.get(service) is not registration:
                    self._held[service] = registration
                    with contextlib.suppress(RuntimeError):  # the node's loop has closed
                        node._node._loop.call_soon_threadsafe(self._hold, service)

    def _hold(self, service: str) -> None:
        """Hold a service if its pid has ended. This runs on the node's loop, so no successor comes in between."""
        if self._is_orphaned(service):
            with contextlib.suppress(Error):  # the node stops
                self._session.node._node.registry.hold(service)

    def _is_orphaned(self, service: str) -> bool:
        found = self._registrations.get(service)
        return found is not None and found.pid._has_ended() and found.workers is self._workers_of(service)

    def _workers_of(self, service: str) -> object:
        return self._session.node._node._dispatcher.workers_of(service)
