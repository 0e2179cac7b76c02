"""The I/O thread of `fdn.sync.Client`. It is the only thread that polls the client's sockets.

It holds the client's lock while it reads the sockets and runs the core's timers, and releases the lock to poll. Other
threads wake it through a pipe. While it polls, it has only a weak reference to an idle client.
"""

import os
import select
import threading
import time
import weakref
from typing import TYPE_CHECKING, Final

from fdn.client.client_operations import FOREVER
from fdn.client.client_reference import ClientReference
from fdn.values.monotonic_clock import monotonic

if TYPE_CHECKING:
    from fdn.sync.client_driver import BlockingDriver

__all__ = ("ClientIoThread", "WatchedDescriptors")

_LEAVE_POLL_S: Final = 0.0001
_LEAVE_POLLS_MAX: Final = 10_000  # a finalizer may block the thread beside its poll


class WatchedDescriptors:
    """The file descriptors that the I/O thread must poll.

    Attributes:
        has_changed: Whether the thread's poll set is outdated.
        poller: The thread that polls the descriptors, or None.
    """

    def __init__(self) -> None:
        self.descriptors: set[int] = set()
        self.has_changed = False
        self.poller: ClientIoThread | None = None

    def add(self, descriptor: int) -> None:
        self.descriptors.add(descriptor)
        self.has_changed = True

    def discard(self, descriptor: int) -> None:
        """Stop polling a descriptor, so that the caller may close it."""
        self.descriptors.discard(descriptor)
        self.has_changed = True
        if self.poller is not None:
            self.poller.leave_poll()


class ClientIoThread:
    """The thread that polls a blocking client's sockets, and passes received messages to the core.

    Attributes:
        id: The thread's id, once it runs.
        until: The time at which the current poll times out.
        sends_at: The time at which the thread sends the rest of a burst; 0 outside a burst.
    """

    def __init__(self, client: "ClientReference[BlockingDriver]", name: str) -> None:
        self.id = 0
        self.until = 0.0
        self.sends_at = 0.0
        self._client = client
        self._is_ended = self._is_polling = False
        self._reads, self._writes = os.pipe()
        # The pipe lasts as long as this object, because a finalizer may call `wake` without the lock.
        for descriptor in (self._reads, self._writes):
            os.set_blocking(descriptor, False)
            weakref.finalize(self, os.close, descriptor).atexit = False
        self._watched: frozenset[int] = frozenset()
        self._thread = threading.Thread(target=self._run, name=f"fdn-{name}", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Interrupt the thread's poll."""
        try:
            os.write(self._writes, b"\0")
        except BlockingIOError:
            pass  # the pipe is full, so the thread wakes anyway

    def leave_poll(self) -> None:
        """Wait for the end of the current poll. The caller holds the client's lock, so no further poll begins.

        gevent aborts the process if a descriptor is closed during a poll.
        """
        for _ in range(_LEAVE_POLLS_MAX):
            if not self._is_polling:
                return
            self.wake()
            time.sleep(_LEAVE_POLL_S)

    def end(self) -> None:
        """Let the thread end soon."""
        self._is_ended = True
        self.wake()

    def join(self) -> None:
        """Wait until the thread has followed `end`."""
        if self._thread is not threading.current_thread():
            self._thread.join()

    def _run(self) -> None:
        self.id = threading.get_ident()
        poll = select.poll()
        poll.register(self._reads, select.POLLIN)
        readable: dict[int, int] = {}
        while not self._is_ended:
            readable = self._sleep(poll, self._pump(poll, readable))

    def _pump(self, poll: "select.poll", readable: dict[int, int]) -> float:
        """Do one round of I/O, and return the time of the next one."""
        if (client := self._client.get()) is None:  # its finalizer renews the reference, and wakes this thread
            self._watch(poll, frozenset())
            return FOREVER
        with client._lock:
            if client._io_thread is not self:
                self._is_ended = True
                self._watch(poll, frozenset())  # the descriptors are closed
                return 0.0
            client._run_postponed()
            more = client._sockets.pump(readable)
            client._update_pin()
            # No node was reached, or the node is gone for good. The next operation starts a new thread.
            if client._sockets.is_idle and not client._core.has_effects:
                client._detach_threads()
                client._sockets.close()
            self._watch(poll, frozenset(client._watched.descriptors))
            client._watched.has_changed = False
            if self.sends_at <= monotonic():
                self.sends_at = 0.0
            self.until = min(client._core.next_deadline() or FOREVER, self.sends_at or FOREVER)
            self._is_polling = True
        if client._log.lines:
            client._log.write_in_background()
        return 0.0 if more else self.until

    def _watch(self, poll: "select.poll", wanted: frozenset[int]) -> None:
        if wanted != self._watched:
            for descriptor in self._watched - wanted:
                poll.unregister(descriptor)
            for descriptor in wanted - self._watched:
                poll.register(descriptor, select.POLLIN)
            self._watched = wanted

    def _sleep(self, poll: "select.poll", until: float) -> dict[int, int]:
        """Wait, and return the events of the readable descriptors."""
        left_ms = None if until == FOREVER else max(0.0, (until - monotonic()) * 1000 + 1)
        readable = dict(poll.poll(left_ms and min(left_ms, 2**31 - 1)))  # poll() takes a C int
        self._is_polling = False
        if self._reads in readable:
            os.read(self._reads, 4096)
        return readable
