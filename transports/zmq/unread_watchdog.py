"""A watchdog thread, one per process, that enforces the limit on unread data (`fdn.transports.zmq.unread_limit`).

The event loops cannot do this. The limit matters most while they are stalled or slow, and they never see a message that
does not end.

Checking a connection costs about 10 us, so the thread checks the process's memory first. While that does not grow,
nothing piles up.
"""

import logging
import os
import threading
import time
import weakref
from typing import Final, Protocol

from fdn.transports.zmq.unread_limit import Traffic, resident, traffic

__all__ = ("UnreadWatchdog", "WatchedTransport", "watch")

logger = logging.getLogger(__name__)
_INTERVAL_S: Final = 0.1
_STEP_BYTES: Final = 8 * 2**20  # the growth of resident memory after which the connections are checked
_STEP_CPU_S: Final = 0.004  # about the processor time that receiving `_STEP_BYTES` takes
_COOLDOWN_FACTOR: Final = 20  # after a check, the watchdog waits this multiple of the check's duration


class WatchedTransport(Protocol):
    """A transport whose unread data the watchdog checks."""

    @property
    def is_full(self) -> bool:
        """Whether the unread data exceeds the limit."""

    def close_flooders(self, found: Traffic) -> None:
        """Close the connections that flood this transport, given the process's traffic. Called by another thread."""


class UnreadWatchdog:
    """Checks the unread data of all transports of this process, on one thread.

    Attributes:
        thread: The watchdog thread. It ends when there is nothing to watch.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # weak, because a transport may be dropped without `close`
        self._watched: weakref.WeakSet[WatchedTransport] = weakref.WeakSet()
        self.thread: threading.Thread | None = None
        self._baseline_bytes = 0  # resident memory at the last check, or the lowest value since
        self._not_before = 0.0

    def add(self, watched: WatchedTransport) -> None:
        """Watch a transport, and start the thread if it is not running."""
        with self._lock:
            self._watched.add(watched)
            if self.thread is None:
                self._baseline_bytes = resident()
                self.thread = threading.Thread(target=self._run, name="zmq-watch", daemon=True)
                self.thread.start()

    def discard(self, watched: WatchedTransport) -> None:
        """Stop watching a transport. Idempotent."""
        with self._lock:
            self._watched.discard(watched)

    def check(self) -> None:
        """Check all connections, if memory has grown by `_STEP_BYTES` or a transport is over its limit."""
        resident_bytes, began = resident(), time.monotonic()
        self._baseline_bytes = min(self._baseline_bytes, resident_bytes)
        with self._lock:
            watched = tuple(self._watched)
        if began < self._not_before or not (
            resident_bytes - self._baseline_bytes >= _STEP_BYTES or any(each.is_full for each in watched)
        ):
            return
        self._baseline_bytes = resident_bytes
        found = traffic()
        for each in watched:
            each.close_flooders(found)
        ended = time.monotonic()
        self._not_before = ended + _COOLDOWN_FACTOR * (ended - began)

    def _run(self) -> None:
        """Check periodically until no transport is left.

        Skip a check if the process used too little CPU to receive much.
        """
        checked_at_s = before_s = used_s = 0.0  # in processor time
        while True:
            is_idle = 0 < used_s - before_s < _STEP_CPU_S
            time.sleep(2 * _INTERVAL_S if is_idle else _INTERVAL_S)
            before_s, used_s = used_s, time.process_time()
            if used_s - checked_at_s < _STEP_CPU_S and self._watched:
                continue
            checked_at_s = used_s
            with self._lock:
                if not self._watched:
                    self.thread = None
                    return
            try:
                self.check()
            except Exception:  # an error in one check must not end the watchdog
                logger.exception("the check for unread data failed")


watch: Final = UnreadWatchdog()
os.register_at_fork(after_in_child=watch.__init__)  # type: ignore[misc]  # a child has no such thread, nor its sockets
