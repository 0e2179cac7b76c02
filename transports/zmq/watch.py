"""A watchdog thread, one per process, that enforces the limit on unread data (`fdn.transports.zmq.unread`).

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

from fdn.transports.zmq.unread import Traffic, resident, traffic

__all__ = ("TransportWatch", "Watched", "watch")

logger = logging.getLogger("transports.zmq.watch")
_PAUSE_S: Final = 0.1
_STEP_BYTES: Final = 8 * 2**20  # the growth of resident memory after which the connections are checked
_STEP_CPU_S: Final = 0.004  # about the processor time that receiving `_STEP_BYTES` takes
_SHARE: Final = 20  # after a check, the watchdog waits this multiple of the check's duration


class Watched(Protocol):
    """A transport whose unread data the watchdog checks."""

    @property
    def is_full(self) -> bool:
        """Whether the unread data exceeds the limit."""

    def relieve(self, found: Traffic) -> None:
        """Close the connections that flood this transport, given the process's traffic. Called by another thread."""


class TransportWatch:
    """Checks the unread data of all transports of this process, on one thread.

    Attributes:
        thread: The watchdog thread. It ends when there is nothing to watch.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # weak, because a transport may be dropped without `close`
        self._watched: weakref.WeakSet[Watched] = weakref.WeakSet()
        self.thread: threading.Thread | None = None
        self._had = 0  # resident memory at the last check, or the lowest value since
        self._not_before = 0.0

    def add(self, watched: Watched) -> None:
        """Watch a transport, and start the thread if it is not running."""
        with self._lock:
            self._watched.add(watched)
            if self.thread is None:
                self._had = resident()
                self.thread = threading.Thread(target=self._run, name="zmq-watch", daemon=True)
                self.thread.start()

    def discard(self, watched: Watched) -> None:
        """Stop watching a transport. Idempotent."""
        with self._lock:
            self._watched.discard(watched)

    def look(self) -> None:
        """Check all connections, if memory has grown by `_STEP_BYTES` or a transport is over its limit."""
        has, began = resident(), time.monotonic()
        self._had = min(self._had, has)
        with self._lock:
            watched = tuple(self._watched)
        if began < self._not_before or not (has - self._had >= _STEP_BYTES or any(each.is_full for each in watched)):
            return
        self._had = has
        found = traffic()
        for each in watched:
            each.relieve(found)
        ended = time.monotonic()
        self._not_before = ended + _SHARE * (ended - began)

    def _run(self) -> None:
        """Check periodically until no transport is left.

        Skip a check if the process used too little CPU to receive much.
        """
        looked_at_s = before_s = used_s = 0.0  # in processor time
        while True:
            is_idle = 0 < used_s - before_s < _STEP_CPU_S
            time.sleep(2 * _PAUSE_S if is_idle else _PAUSE_S)
            before_s, used_s = used_s, time.process_time()
            if used_s - looked_at_s < _STEP_CPU_S and self._watched:
                continue
            looked_at_s = used_s
            with self._lock:
                if not self._watched:
                    self.thread = None
                    return
            try:
                self.look()
            except Exception:  # an error in one check must not end the watchdog
                logger.exception("the check for unread data failed")


watch: Final = TransportWatch()
os.register_at_fork(after_in_child=watch.__init__)  # type: ignore[misc]  # a child has no such thread, nor its sockets
