"""The casts and events of threads that must not wait for a blocking client or node.

- A signal handler or finalizer may have interrupted the code for which it would wait. Its message is queued here, and
  its call returns at once.
- A logging handler holds a lock for which fdn's threads wait when they log. Its message is queued here, and its call
  waits for the outcome unless that happens.

One thread sends the queue in order, and logs the failures for which no caller waits. A thread's later requests follow
its queued messages. No method takes a lock, because a handler may interrupt each of them too.
"""

import collections
import contextlib
import contextvars
import functools
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, Protocol

from fdn.errors import DeadlineExceeded, Overloaded, Unreachable
from fdn.messages.drop_log import DropLog
from fdn.scopes.interruptions import cannot_wait, holds_logging_lock
from fdn.sync.log_queue import LogQueue, SerialWorker
from fdn.values.monotonic_clock import monotonic

__all__ = ("LOGGING_DEADLOCK", "POLL_S", "DeferredSends")

POLL_S: Final = 0.02  # between two checks for a deadlock
LOGGING_DEADLOCK: Final = "its thread is inside a logging handler, for which fdn waits"
_MESSAGES_MAX: Final = 65_536
_BYTES_MAX: Final = 64 * 1024 * 1024


class _Owner(Protocol):
    """The part of a blocking client or node that this module uses."""

    def _wait_obstacle(self) -> str:
        """Return why this thread must not wait, or the empty string."""

    def _is_stalled(self) -> bool:
        """Return whether a thread that the sends need may be waiting for a logging handler."""

    def _can_send_own_log(self) -> bool:
        """Return whether a logging handler can forward a line that the owner writes now."""

    def _snapshot(self, payload: Any) -> tuple[Any, int]:
        """Return an encoded copy of a payload, and its size in bytes."""


class _Message:
    """One queued cast or event. `send` is None once it has an outcome."""

    def __init__(self, kind: str, target: str, send: Callable[[], Any], size: int, *, is_awaited: bool) -> None:
        self.kind = kind
        self.target = target
        self.send: Callable[[], Any] | None = send
        self.size = size
        self.is_awaited = is_awaited
        self.is_log_line = holds_logging_lock()
        self.queued_at = monotonic()
        self.result: Any = None
        self.error: Exception | None = None
        self.ended: queue.SimpleQueue[None] = queue.SimpleQueue()


# the message whose sending has caused the running code
_cause: contextvars.ContextVar[_Message | None] = contextvars.ContextVar("fdn_deferred_send", default=None)


class DeferredSends:
    """The queue of one client or node.

    Attributes:
        queued: The messages, oldest first. A message stays until it has an outcome.
        senders: The threads that are inside a send that may wait.
        thread: The id of the thread that sends the queue, or 0.
    """

    def __init__(self, log: LogQueue, logger: str) -> None:
        self.queued: collections.deque[_Message] = collections.deque()
        self.senders: set[int] = set()
        self.thread = 0
        self._bytes = 0
        self._stalled: _Message | None = None  # the last message for which a logging handler has stopped waiting
        self._log = log
        self._drops = DropLog(functools.partial(log.add, logger, is_sendable=False), lambda seconds: None)
        self._own = threading.local()  # `last` is the thread's newest message
        self._worker = SerialWorker("fdn-deferred-sends", self.queued)

    def send(
        self, owner: _Owner, kind: str, target: str, payload: Any, send: Callable[[Any], Any], *, needs_result: bool
    ) -> Any:
        """Call `send` with the payload, on this thread if that is safe. Return its result, or None if it is deferred.

        Raises:
            Error: The caller needs the result, and must not wait.
            Overloaded: The queue is full.
        """
        thread = threading.get_ident()
        obstacle = owner._wait_obstacle()
        if obstacle and (needs_result or sys.is_finalizing()):
            raise cannot_wait(obstacle)
        is_logging = holds_logging_lock()
        if self._would_recurse(owner, is_logging=is_logging):
            return None
        is_nested = thread in self.senders or thread == self.thread
        if is_nested and needs_result:
            return send(payload)
        is_stalled = is_logging and self._stalled is not None and self._stalled.send is not None
        is_awaited = needs_result or not (obstacle or is_nested or is_stalled or self._log.current)
        try:
            self.senders.add(thread)
            if is_awaited and not is_logging and not self.has_own():
                return send(payload)
            payload, size = owner._snapshot(payload)
            context = contextvars.copy_context()
            message = _Message(kind, str(target), lambda: context.run(send, payload), size, is_awaited=is_awaited)
            context.run(_cause.set, message)
            self._put(message)
            return self._outcome(owner, message, needs_result=needs_result) if is_awaited else None
        finally:
            if not is_nested or thread == self.thread:
                self.senders.discard(thread)

    def has_own(self) -> bool:
        """Return whether a message of this thread is queued."""
        return bool(self.queued) and hasattr(self._own, "last") and self._own.last.send is not None

    def wait_own(self, owner: _Owner) -> None:
        """Wait for the outcome of this thread's messages, so that its next request does not overtake them."""
        if self.has_own():
            self._wait(owner, self._own.last)

    def wait_all(self, owner: _Owner) -> None:
        """Wait for the outcome of the messages that are queued now, unless this thread must not wait."""
        with contextlib.suppress(IndexError):
            self._wait(owner, self.queued[-1])

    def _would_recurse(self, owner: _Owner, *, is_logging: bool) -> bool:
        """Return whether a handler forwards a log line whose sending would cause the next such line."""
        line, cause = self._log.current, _cause.get()
        if line is not None and is_logging and not (line.is_sendable and owner._can_send_own_log()):
            if line.is_warning and sys.stderr is not None:  # that handler may be the only one
                sys.stderr.write(f"{line.text}\n")
            return True
        return is_logging and line is None and cause is not None and cause.is_log_line and cause.send is not None

    def _put(self, message: _Message) -> None:
        if len(self.queued) >= _MESSAGES_MAX or self._bytes >= _BYTES_MAX:
            raise Overloaded(
                f"{len(self.queued)} messages of signal handlers, finalizers or logging handlers wait to be sent",
                hint="nothing was sent; send fewer from there",
            )
        self._bytes += message.size
        self._own.last = message
        self.queued.append(message)
        self._worker.start(self._send_all)

    def _outcome(self, owner: _Owner, message: _Message, *, needs_result: bool) -> Any:
        try:
            self._wait(owner, message)
        finally:
            message.is_awaited = message.send is None
        if message.send is not None and needs_result:
            raise cannot_wait(f"{LOGGING_DEADLOCK}; the message is still being sent")
        if message.error is not None:
            raise message.error
        return message.result

    def _wait(self, owner: _Owner, message: _Message) -> None:
        while message.send is not None and threading.get_ident() != self.thread and not owner._wait_obstacle():
            try:
                message.ended.get(timeout=POLL_S)
            except queue.Empty:
                if holds_logging_lock() and owner._is_stalled():
                    self._stalled = message
                    return
                self._worker.start(self._send_all)  # the caller may have interrupted `_put`

    def _send_all(self) -> None:
        self.thread = threading.get_ident()
        # By target, the start and the error of the last attempt that has used up its time.
        outages: dict[str, tuple[float, Exception | None]] = {}
        while self.queued:
            message, began_at = self.queued[0], monotonic()
            failed_at, failure = outages.get(message.target, (0.0, None))
            try:
                if message.queued_at < failed_at:  # it has waited for as long as that attempt
                    message.error = failure
                elif message.send is not None:
                    message.result = message.send()
                    outages.clear()
            except Exception as error:
                message.error = error
                if isinstance(error, Unreachable | DeadlineExceeded):
                    outages[message.target] = began_at, error
            self._finish(message)
        self.thread = 0

    def _report(self, message: _Message, *, is_due: bool) -> None:
        if is_due and message.error is not None:
            self._drops.report(message.kind, message.target, message.error)
        if len(self.queued) == 1:
            self._drops.flush()

    def _finish(self, message: _Message) -> None:
        was_awaited = message.is_awaited
        self._report(message, is_due=not was_awaited)  # before a closing thread learns of the outcome
        self._bytes -= message.size
        message.send = None
        self._report(message, is_due=was_awaited and not message.is_awaited)  # its caller has just given up
        self.queued.popleft()
        message.ended.put(None)
        if self._log.lines:
            self._log.write_in_background()
