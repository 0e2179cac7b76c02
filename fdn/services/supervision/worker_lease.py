"""A watchdog lease that kills a child's worker process when its node's process is frozen.

The cluster replaces the children of a frozen node, so a worker that kept running would be a duplicate.

A thread of the node touches a file, and a thread of the worker watches that file. A blocked event loop does not end the
lease, just as it does not end the node's membership.
"""

import contextlib
import logging
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any, Final

__all__ = ("WorkerLease",)

_log = logging.getLogger(__name__)
_TICKS: Final = 8  # renewals in one lease period


class _LeasedFunction:
    """The worker's side of the lease: a picklable wrapper that starts the watchdog, and then calls the function."""

    def __init__(self, function: Callable[..., Any], path: str, tick_s: float) -> None:
        self._function, self._path, self._tick_s = function, path, tick_s

    def __call__(self, /, **arguments: Any) -> Any:
        with contextlib.suppress(FileNotFoundError):  # a cleaner of temporary files has removed it; run without a lease
            descriptor = os.open(self._path, os.O_RDWR)
            os.unlink(self._path)
            threading.Thread(target=self._watch, args=(descriptor,), name="fdn-child-lease", daemon=True).start()
        return self._function(**arguments)

    def _watch(self, descriptor: int) -> None:
        """Kill the worker's process group when the renewals stop. First grow the file, for `has_lapsed`.

        This counts ticks and not seconds, so that a pause of the whole machine kills no worker.
        """
        seen, missed = None, 0
        while missed < _TICKS:
            time.sleep(self._tick_s)
            seen, before = os.fstat(descriptor).st_mtime, seen
            missed = missed + 1 if seen == before else 0
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, 1)
        os.killpg(os.getpid(), signal.SIGKILL)


class WorkerLease:
    """The node's side of one lease. Close it when the run has ended.

    Attributes:
        function: The function that the worker must run in place of the child's own.
    """

    def __init__(self, function: Callable[..., Any], seconds: float) -> None:
        self.function = function
        self._is_closed = threading.Event()
        self._descriptor: int | None = None
        try:
            self._descriptor, self._path = tempfile.mkstemp(prefix="fdn-lease-")
        except OSError as error:
            _log.warning("a child will go on while this node is frozen, as its lease cannot be made: %s", error)
            return
        self.function = _LeasedFunction(function, self._path, seconds / _TICKS)
        renewing = os.dup(self._descriptor), seconds / _TICKS
        threading.Thread(target=self._renew, args=renewing, name="fdn-child-lease", daemon=True).start()

    @property
    def has_lapsed(self) -> bool:
        """Whether the worker has killed itself, because the lease expired."""
        return self._descriptor is not None and os.fstat(self._descriptor).st_size > 0

    def close(self) -> None:
        """Stop the renewals, and remove the file."""
        self._is_closed.set()
        if self._descriptor is not None:
            os.close(self._descriptor)
            with contextlib.suppress(OSError):
                os.unlink(self._path)

    def _renew(self, descriptor: int, tick_s: float) -> None:
        count = 0
        while not self._is_closed.wait(tick_s):
            count += 2  # some file systems store times with a resolution of two seconds
            with contextlib.suppress(OSError):
                os.utime(descriptor, (count, count))
        os.close(descriptor)
