"""A watchdog thread, one per process, that enforces the limit on unread data.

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
_STEP_BYTES: Final = 8 * 2**20  # of growth, after which connections are looked at
_STEP_CPU_S: Final = 0.004  # about the processor time that receiving `_STEP_BYTES` takes
_SHARE: Final = 20  # of the time that may go into looking


class Watched(Protocol):
    """A transport."""

    @property
    def is_full(self) -> bool:
        """Whether more waits to be read than should."""

    def relieve(self, found: Traffic) -> None:
        """Close the connections that flood this transport, given the traffic of the process. Called by
        another thread.
        """


class TransportWatch:
    """Checks the unread data of all transports of this process, on one thread.

    Attributes:
        thread: The watchdog thread. It ends when there is nothing to watch.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._watched: weakref.WeakSet[Watched] = weakref.WeakSet()  # it may be forgotten without a word
        self.thread: threading.Thread | None = None
        self._had = 0  # memory at the last look
        self._not_before = 0.0

    def add(self, watched: Watched) -> None:
        """Look at this one from now on."""
        with self._lock:
            self._watched.add(watched)
            if self.thread is None:
                self._had = resident()
                self.thread = threading.Thread(target=self._run, name="zmq-watch", daemon=True)
                self.thread.start()

    def discard(self, watched: Watched) -> None:
        """Look at it no more. Idempotent."""
        with self._lock:
            self._watched.discard(watched)

    def look(self) -> None:
        """Look once."""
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
