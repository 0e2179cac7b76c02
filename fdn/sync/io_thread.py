"""The I/O thread of `fdn.sync.Client`. It is the only thread that polls the client's sockets.

It holds the client's lock while it reads the sockets and runs the core's timers, and releases the lock to poll. Other
threads wake it through a pipe.
"""

import os
import select
import threading
import time
from typing import TYPE_CHECKING

from fdn.client.client_operations import FOREVER

if TYPE_CHECKING:
    from fdn.sync.client import Client

__all__ = ("ClientIoThread",)


class ClientIoThread:
    """The thread that polls a blocking client's sockets, and passes received messages to the core.

    Attributes:
        until: The time at which the current poll times out.
        sends_at: The time at which the thread sends the rest of a burst; 0 outside a burst.
        watch_changes: The client's count of descriptor changes when the thread last updated its poll set.
    """

    def __init__(self, client: "Client") -> None:
        self.until = 0.0
        self.sends_at = 0.0
        self.watch_changes = 0
        self._client = client
        self._reads, self._writes = os.pipe()
        os.set_blocking(self._reads, False)
        os.set_blocking(self._writes, False)
        self._watched: frozenset[int] = frozenset()
        self._thread = threading.Thread(target=self._run, name=f"fdn-{client.id}", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Interrupt the thread's poll."""
        try:
            os.write(self._writes, b"\0")
        except BlockingIOError:
            pass  # the pipe is full, so the thread wakes anyway

    def join(self) -> None:
        """Wait for the thread to end. The client must have detached it, which makes it end soon."""
        if self._thread is not threading.current_thread():
            self._thread.join()

    def _run(self) -> None:
        client = self._client
        poll = select.poll()
        poll.register(self._reads, select.POLLIN)
        readable: dict[int, int] = {}
        try:
            while True:
                with client._lock:
                    if client._io_thread is not self:
                        return
                    more = client._sockets.pump(readable)
                    if client._sockets.is_idle and not client._core.has_effects:
                        client._release_resources()
                        return
                    self._watch(poll, frozenset(client._watched))
                    self.watch_changes = client._watch_changes
                    deadline = client._core.next_deadline()
                    if self.sends_at <= time.monotonic():
                        self.sends_at = 0.0
                    self.until = min(deadline or FOREVER, self.sends_at or FOREVER)
                readable = self._sleep(poll, 0.0 if more else self.until)
        finally:
            os.close(self._reads)
            os.close(self._writes)

    def _watch(self, poll: "select.poll", wanted: frozenset[int]) -> None:
        if wanted != self._watched:
            for descriptor in self._watched - wanted:
                poll.unregister(descriptor)
            for descriptor in wanted - self._watched:
                poll.register(descriptor, select.POLLIN)
            self._watched = wanted

    def _sleep(self, poll: "select.poll", until: float) -> dict[int, int]:
        """Wait, and return the events of the readable descriptors."""
        left_ms = None if until == FOREVER else max(0.0, (until - time.monotonic()) * 1000 + 1)
        readable = dict(poll.poll(left_ms and min(left_ms, 2**31 - 1)))  # poll() takes a C int
        if self._reads in readable:
            os.read(self._reads, 4096)
        return readable
