"""A thread pool for handlers: threads start on demand, are reused, and are never joined at exit."""

import queue
import threading
from collections.abc import Callable

__all__ = ("WorkerThreads",)

_ThreadJob = Callable[[], object]


class _DisguisedDaemonThread(threading.Thread):
    """A daemon thread that appears as a non-daemon to its own code.

    A new thread inherits `daemon` from its creator. So the threads that a handler starts are not killed at exit.
    """

    _is_running = False

    @property
    def daemon(self) -> bool:  # type: ignore[override]
        return not (self._is_running and threading.current_thread() is self)

    def run(self) -> None:
        self._is_running = True
        super().run()


class WorkerThreads:
    """A pool that grows to the largest number of concurrent jobs. The submitter limits that number.

    The threads are daemons, so a blocked handler does not keep the process alive.

    Args:
        name: The prefix of the threads' names.
        starts_daemons: Whether a thread that a job starts is a daemon by default, and so is killed at exit.
    """

    def __init__(self, name: str, *, starts_daemons: bool = True) -> None:
        self._name = name
        self._thread_class = threading.Thread if starts_daemons else _DisguisedDaemonThread
        self._jobs: queue.SimpleQueue[tuple[_ThreadJob, _ThreadJob | None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._idle = 0
        self._threads = 0
        self._ended = False

    @property
    def threads(self) -> int:
        """The number of threads started so far."""
        return self._threads

    def submit(self, job: _ThreadJob, then: _ThreadJob | None = None) -> None:
        """Run `job` on an idle or new thread, and then `then` once that thread counts as idle. Neither may raise."""
        with self._lock:
            self._jobs.put((job, then))
            if self._idle:
                self._idle -= 1
                return
            self._threads += 1
            self._thread_class(target=self._work, name=f"{self._name}-{self._threads}", daemon=True).start()

    def end(self) -> None:
        """Let each thread end after the submitted jobs. Submit no job afterwards. Idempotent."""
        with self._lock:
            if not self._ended:
                self._ended = True
                for _ in range(self._threads):
                    self._jobs.put(None)

    def _work(self) -> None:
        while (taken := self._jobs.get()) is not None:
            job, then = taken
            job()
            with self._lock:
                self._idle += 1
            if then is not None:
                then()
            del taken, job, then  # an idle thread keeps no arguments and no result
