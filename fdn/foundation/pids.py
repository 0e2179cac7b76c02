"""Elixir's processes, emulated: `self`, `spawn`, `send` and `receive`. A pid is a thread with a bounded mailbox."""

import collections
import contextvars
import itertools
import logging
import secrets
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any, Final

__all__ = ("MAILBOX_MAX", "Pid", "current_pid", "is_alive", "is_pid", "pid_named", "receive", "spawn")

MAILBOX_MAX: Final = 10_000

_log = logging.getLogger(__name__)
_local: Final = threading.local()
_origin: Final = secrets.token_hex(4)
_numbers: Final = itertools.count(1)
_by_name: "weakref.WeakValueDictionary[str, Pid]" = weakref.WeakValueDictionary()


class Pid:
    """A thread with a mailbox. A pid from another process has only its name, and is not alive here.

    Attributes:
        name: Text that identifies the pid in the cluster.
        mailbox: The unread messages, oldest first.
        dropped: The number of messages that a full mailbox has refused.
        on_crash: The functions that a spawned pid's thread calls when an exception or `exit` has ended it.
    """

    def __init__(self, thread: threading.Thread | None, name: str = "") -> None:
        self.name = name or f"<{_origin}.{next(_numbers)}>"
        self.mailbox: collections.deque[Any] = collections.deque()
        self.dropped = 0
        self.on_crash: set[Callable[[Pid], object]] = set()
        self._thread = thread
        self._changed = threading.Condition()
        self._has_exited = False
        _by_name[self.name] = self

    def __repr__(self) -> str:
        return f"#PID{self.name}"

    def __deepcopy__(self, memo: object) -> "Pid":
        return self

    def is_alive(self) -> bool:
        """Return whether the thread runs, and nobody has called `exit`."""
        return self._thread is not None and not self._has_exited and self._thread.is_alive()

    def _has_ended(self) -> bool:
        """Return whether this process has run the pid, and the pid has ended."""
        return self._thread is not None and not self.is_alive()

    def send(self, message: Any, limit: int = MAILBOX_MAX, timeout: float = 0) -> bool:
        """Add a message, and return whether it fitted. Waits `timeout` ms while `limit` messages are unread."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self.mailbox) < limit or self._has_exited, timeout / 1000):
                self.dropped += 1
                if self.dropped.bit_count() == 1:
                    _log.warning("%r has %d unread messages, and has refused %d", self, limit, self.dropped)
                return False
            if not self._has_exited:
                self.mailbox.append(message)
                self._changed.notify_all()
            return not self._has_exited

    def exit(self) -> None:
        """End the pid. Python cannot kill a thread, so the thread ends at its next `receive`."""
        with self._changed:
            self._has_exited = True
            self.mailbox.clear()
            self._changed.notify_all()

    def join(self, timeout: float | None = None) -> None:
        """Wait up to `timeout` ms for the end of the thread."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(None if timeout is None else max(timeout, 0) / 1000)

    def _receive(self, timeout: float | None) -> Any:
        with self._changed:
            seconds = None if timeout is None else timeout / 1000
            if not self._changed.wait_for(lambda: self.mailbox or self._has_exited, seconds):
                raise TimeoutError(f"{self!r} got no message within {timeout} ms")
            if self._has_exited:
                raise SystemExit
            self._changed.notify_all()
            return self.mailbox.popleft()


def current_pid() -> Pid:
    """Return the pid of the calling thread."""
    pid: Pid | None = getattr(_local, "pid", None)
    if pid is None:
        pid = _local.pid = Pid(threading.current_thread())
    return pid


def receive(timeout: float | None = None) -> Any:
    """Return the calling thread's next message. Raises `TimeoutError` after `timeout` ms."""
    return current_pid()._receive(timeout)


def spawn(function: Callable[..., object], *arguments: Any) -> Pid:
    """Run a function on a new thread, and return its pid. An exception ends the pid, and is logged."""

    def run() -> None:
        _local.pid = pid
        has_crashed = False
        try:
            contextvars.Context().run(function, *arguments)
        except SystemExit:
            has_crashed = pid._has_exited  # by `Pid.exit`; the function's own `sys.exit` is a return
        except Exception as error:
            has_crashed = True
            _log.exception("%r has crashed", pid)
            if pid.on_crash:  # a stored log record must not keep the references of the pid's locks alive
                traceback.clear_frames(error.__traceback__)
        finally:
            pid.exit()
        if has_crashed:
            for clean_up in pid.on_crash:
                clean_up(pid)

    thread = threading.Thread(target=run, name="fdn-foundation-pid", daemon=True)
    pid = Pid(thread)
    thread.start()
    return pid


def pid_named(name: str) -> Pid:
    """Return the pid with this name, which may belong to another process."""
    return _by_name.get(name) or Pid(None, name)


def is_pid(value: object) -> bool:
    """Return whether a registry can hold the value: a `Pid`, thread, process, task or future."""
    return hasattr(value, "is_alive") or hasattr(value, "done")


def is_alive(pid: Any) -> bool:
    """Return whether a `Pid`, thread, process, task or future still runs."""
    return bool(pid.is_alive() if hasattr(pid, "is_alive") else not pid.done())
