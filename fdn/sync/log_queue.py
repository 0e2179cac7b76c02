"""The log lines of a blocking class, which wait here until a thread may run the program's logging handlers.

A handler may block, and may use the client that logs. So it runs neither under the client's lock nor on its I/O thread.
"""

import collections
import contextvars
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from fdn.scopes.interruptions import holds_logging_lock, start_daemon
from fdn.values.monotonic_clock import monotonic

__all__ = ("LogQueue", "SerialWorker")

_LINES_MAX: Final = 1024
_START_S: Final = 0.25  # a thread that has not begun by then counts as lost; a signal may have interrupted its start
_WRITER_S: Final = 1.0  # how long a thread waits for the lines that another thread writes


class SerialWorker:
    """Runs a function on at most one background thread, which ends when `queue` is empty."""

    def __init__(self, name: str, queue: "collections.deque[Any]") -> None:
        self._name = name
        self._queue = queue
        self._running = threading.Lock()
        self._starting_until = 0.0

    def start(self, work: Callable[[], object]) -> None:
        """Make the thread call `work` until the queue is empty. This method never waits."""

        def run() -> None:
            self._starting_until = 0.0
            # The queue is checked after each release, so no entry is left behind.
            while self._queue and self._running.acquire(blocking=False):
                try:
                    work()
                finally:
                    self._running.release()

        if self._running.locked() or (now := monotonic()) < self._starting_until:
            return
        try:
            self._starting_until = now + _START_S
            start_daemon(self._name, run)
        except BaseException:
            self._starting_until = 0.0
            raise


class _Line(NamedTuple):
    logger: str
    text: str
    is_warning: bool
    is_sendable: bool
    context: contextvars.Context


class LogQueue:
    """The unwritten log lines of one client or node.

    Attributes:
        lines: The lines, oldest first. A line stays until its handlers have returned.
        writing: The lock of the thread that writes the lines.
    """

    def __init__(self) -> None:
        self.lines: collections.deque[_Line] = collections.deque()
        self._omitted = 0
        self.writing: Any = threading.RLock()
        self._worker = SerialWorker("fdn-log", self.lines)

    def add(self, logger: str, text: str, is_warning: bool = True, *, is_sendable: bool = True) -> None:
        """Queue a line. `is_sendable` is false if a handler's attempt to publish it would cause another such line."""
        if len(self.lines) >= _LINES_MAX:
            self._omitted += 1
            return
        context = contextvars.copy_context()
        self.lines.append(_Line(logger, text, is_warning=is_warning, is_sendable=is_sendable, context=context))

    @property
    def current(self) -> _Line | None:
        """The line whose handlers run on this thread, or None."""
        return self.lines[0] if self.writing._is_owned() and self.lines else None

    def write(self) -> None:
        """Write the lines on this thread, unless it is inside a logging handler or another writer is slow."""
        if self.writing._is_owned() or holds_logging_lock() or not self._write_all():
            self.write_in_background()

    def write_in_background(self) -> None:
        """Write the lines on another thread."""
        self._worker.start(self._write_all)

    def _write_all(self) -> bool:
        try:
            if not self.writing.acquire(timeout=_WRITER_S):
                return False
            while self.lines:
                line = self.lines[0]
                try:
                    line.context.run(_write, line)
                finally:
                    self.lines.popleft()
                if self._omitted and not self.lines:
                    omitted, self._omitted = self._omitted, 0
                    self.add(line.logger, f"omitted {omitted} log line(s), because a logging handler was slow")
            return True
        finally:
            if self.writing._is_owned():
                self.writing.release()


def _write(line: _Line) -> None:
    import logging  # imported late, because it would take a fifth of the client's import-time budget

    try:
        logging.getLogger(line.logger).log(logging.WARNING if line.is_warning else logging.INFO, "%s", line.text)
    except Exception:  # a handler's failure must not fail the request of the thread that writes
        logging.Handler().handleError(logging.makeLogRecord({"msg": line.text}))
