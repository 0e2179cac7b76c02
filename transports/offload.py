"""Threads for the library's blocking work.

The default executor of an event loop belongs to the program. Sharing it would let either side starve the other.
"""

import collections
import concurrent.futures
import functools
import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, TypeVarTuple

if TYPE_CHECKING:
    import asyncio

__all__ = ("EXECUTOR", "OnDemandExecutor", "offload")

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")


class OnDemandExecutor(concurrent.futures.Executor):
    """An executor without idle threads. It needs no shutdown, and starts empty in a forked child.

    Args:
        name: Name of the threads.
        threads_max: Number of jobs that run at once. Further jobs wait.
        daemon: Whether the process may exit while a job runs.
    """

    def __init__(self, name: str, threads_max: int, *, daemon: bool) -> None:
        self._name = name
        self._threads_max = threads_max
        self._daemon = daemon
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> concurrent.futures.Future[_T]:
        """Run `fn` on a thread."""
        future: concurrent.futures.Future[_T] = concurrent.futures.Future()
        with self._lock:
            if self._threads < self._threads_max:
                threading.Thread(target=self._work, name=self._name, daemon=self._daemon).start()
                self._threads += 1
            self._jobs.append((future, functools.partial(fn, *args, **kwargs)))
        return future

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._jobs: collections.deque[tuple[concurrent.futures.Future[Any], Callable[[], Any]]] = collections.deque()
        self._threads = 0

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._jobs:
                    self._threads -= 1
                    return
                future, job = self._jobs.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job())
                except BaseException as error:
                    future.set_exception(error)


EXECUTOR: Final = OnDemandExecutor("offload", 32, daemon=False)  # exit waits until files are written


def offload(function: Callable[[*_Ts], _T], *arguments: *_Ts) -> "asyncio.Future[_T]":
    """Run a blocking function on a thread of the library. Use it in place of `asyncio.to_thread`."""
    import asyncio  # the blocking client imports this module and needs no loop

    return asyncio.get_running_loop().run_in_executor(EXECUTOR, function, *arguments)
