"""The orderly exit of a worker process: its threads finish, its exit handlers run, and its files are flushed."""

import atexit
import gc
import os
import sys
import threading
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final, NoReturn

from fdn.workers.child import flush_output
from fdn.workers.fork_safety import open_descriptors

__all__ = ("WorkerExit", "guard_deletions")

_DELETIONS: Final = ("os.remove", "os.rmdir", "shutil.rmtree")  # audit events whose arguments are a path and a `dir_fd`
_STANDARD_STREAMS: Final = {0, 1, 2}


class _SharedPathError(PermissionError):
    """An exit handler has tried to delete a path that the node or other workers may use."""


class WorkerExit:
    """Ends a worker through Python's normal exit. Create it before any import, so that its exit handler runs last."""

    def __init__(self) -> None:
        self._descriptor: int | None = None
        self._handlers = threading.Lock()  # held by the thread that runs the exit handlers
        atexit.register(self._skip_teardown)

    def begin(self, descriptor: int, timeout_s: float) -> NoReturn:
        """Exit. `descriptor` is the socket to the node. The worker's threads get half of `timeout_s`."""
        self._descriptor = descriptor
        if any(not it.daemon for it in threading.enumerate() if it is not threading.current_thread()):
            atexit.register(self._handlers.acquire)
            timer = threading.Timer(timeout_s / 2, self._abandon_threads)
            timer.daemon = True
            timer.start()
        sys.exit(0)

    def _abandon_threads(self) -> None:
        """Run the exit handlers and exit without waiting for the threads, unless the main thread runs the handlers."""
        if self._handlers.acquire(blocking=False):
            atexit.unregister(self._handlers.acquire)
            atexit._run_exitfuncs()
            os._exit(0)

    def _skip_teardown(self) -> None:
        """Exit without the interpreter's teardown, unless a file is still open.

        The teardown would copy every page that is shared with the forkserver, and only open files need it.
        """
        if self._descriptor is not None:
            flush_output()
            if open_descriptors() <= {self._descriptor, *_STANDARD_STREAMS}:
                os._exit(0)
            gc.unfreeze()  # the globals of a shared module may hold such a file


def guard_deletions(made: Collection[str]) -> None:
    """Make every later deletion of a path outside `made` fail quietly.

    The node has imported the same modules, and so has registered the same exit handlers. This process must not delete
    the files that the node still uses.
    """

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _DELETIONS and arguments[-1] in (None, -1):  # `rmtree` names its entries by descriptor
            path = Path(os.path.realpath(os.fsdecode(arguments[0])))
            if not any(path.is_relative_to(it) for it in made):
                raise _SharedPathError(f"{path} does not belong to this worker process")

    def on_unraisable(report: Any) -> None:
        if report.exc_type is not _SharedPathError:
            sys.__unraisablehook__(report)

    def on_exception(kind: type[BaseException], *details: Any) -> None:
        if kind is not _SharedPathError:
            sys.__excepthook__(kind, *details)

    sys.unraisablehook = on_unraisable
    sys.excepthook = on_exception  # `weakref.finalize` reports here
    sys.addaudithook(audit)
