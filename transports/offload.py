"""Threads for the library's blocking work.

The default executor of an event loop belongs to the program. Sharing it would let either side starve the other.
"""

import collections
import concurrent.futures
import contextlib
import functools
import os
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    import queue

__all__ = ("EXECUTOR", "DiskExecutor", "DiskThread", "JobThread", "OnDemandExecutor", "offload")

_Task = tuple[concurrent.futures.Future[Any], Callable[[], Any]]


class DiskExecutor(concurrent.futures.Executor):
    """An executor whose jobs are short and need no event loop. A loop with virtual time waits for each job.

    Attributes:
        finished: The number of finished jobs, for a watchdog. A simulated disk counts the jobs that it runs itself.
        is_busy: Whether a job is running.
    """

    finished = 0
    is_busy = False


class DiskThread(DiskExecutor):
    """One thread that runs a store's jobs in order. It starts with the first job.

    Unlike a `ThreadPoolExecutor`, it still works during the interpreter's exit, when a node closes its stores.
    """

    def __init__(self, name: str) -> None:
        import queue  # a client needs only `EXECUTOR`

        self._jobs: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=_run_in_order, args=(self._jobs,), name=name, daemon=True)
        self._is_shut_down = False
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        """Run `fn` after the earlier jobs. Only one thread may submit."""
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        job = (future, functools.partial(fn, *args, **kwargs))
        if self._thread.ident is None:
            with contextlib.suppress(RuntimeError):  # Python starts no thread during the exit
                self._thread.start()
        if self._thread.ident is not None:
            self._jobs.put(job)
        elif deliver := _run(job):
            deliver()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the thread after the submitted jobs."""
        self._is_shut_down = True
        self._jobs.put(None)
        if wait and self._thread.ident is not None:
            self._thread.join()


def _run_in_order(jobs: "queue.SimpleQueue[_Task | None]") -> None:
    while (job := jobs.get()) is not None:
        if deliver := _run(job):
            deliver()
        del job, deliver  # an idle thread keeps no arguments and no result


class JobThread(threading.Thread):
    """A thread of an `OnDemandExecutor`. It ends with its jobs, so it is no sign that the program goes on."""


class OnDemandExecutor(concurrent.futures.Executor):
    """An executor without idle threads. It needs no shutdown, and starts empty in a forked child.

    Args:
        threads_max: Number of jobs that run at once. Further jobs wait.
        daemon: Whether the process may exit while a job runs.
    """

    def __init__(self, name: str, threads_max: int, *, daemon: bool) -> None:
        self._name = name
        self._threads_max = threads_max
        self._daemon = daemon
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        """Run `fn` on a thread."""
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        job = (future, functools.partial(fn, *args, **kwargs))
        with self._lock:
            if self._threads >= self._threads_max:
                self._jobs.append(job)
                return future
            with contextlib.suppress(RuntimeError):
                JobThread(target=self._work, args=(job,), name=self._name, daemon=self._daemon).start()
                self._threads += 1
                return future
        if deliver := _run(job):  # Python starts no thread during the exit
            deliver()
        return future

    def reap(self) -> None:
        """Wait for the exit of the threads that have finished their last job."""
        with self._lock:
            finished = list(self._finished)
        for thread in finished:
            thread.join()

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._jobs: collections.deque[_Task] = collections.deque()
        self._finished: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        self._threads = 0

    def _work(self, job: _Task | None) -> None:
        while job is not None:
            deliver = _run(job)
            with self._lock:
                job = self._jobs.popleft() if self._jobs else None
                if job is None:
                    self._threads -= 1
                    self._finished.add(threading.current_thread())
            if deliver is not None:
                deliver()


def _run(job: _Task) -> Callable[[], None] | None:
    """Run a job, and return the function that completes its future. Return None for a cancelled job."""
    future, function = job
    if not future.set_running_or_notify_cancel():
        return None
    try:
        return functools.partial(future.set_result, function())
    except BaseException as error:
        return functools.partial(future.set_exception, error)


EXECUTOR: Final = OnDemandExecutor("offload", 32, daemon=False)  # exit waits until files are written


def offload[*Ts, T](function: Callable[[*Ts], T], *arguments: *Ts) -> "asyncio.Future[T]":
    """Run a blocking function on a thread of the library. Use it in place of `asyncio.to_thread`."""
    import asyncio  # the blocking client imports this module and needs no loop

    future = asyncio.get_running_loop().run_in_executor(EXECUTOR, function, *arguments)
    future.add_done_callback(lambda _: EXECUTOR.reap())  # a stopped node leaves no thread behind
    return future
