"""`node.executor()`: a `concurrent.futures.Executor` over the cluster's workers, or over this machine's.

Each future is backed by one task on the node's loop, and passes through these states:

1. Submitted, on any thread, which copies the call: `_tasks` maps the future to None.
2. Waiting for a worker: `_begin` has started the task. Up to here, `future.cancel()` succeeds, and the function never
   runs.
3. Running: the work has called `begin`, because a worker is free. Only `abort` or the node's stop can cancel it.
4. Settled: the task has ended, and the future has left `_tasks`. Its done callbacks may still be queued for the
   callback thread, so `shutdown` waits for that thread too.
"""

import asyncio
import collections
import concurrent.futures
import contextlib
import functools
import logging
import threading
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from fdn.errors import BadRequest, Cancelled, Error
from fdn.scopes.background import start_task
from fdn.values.exception_reports import message_of
from fdn.workers.call_copies import CallCopies, PickledCall, run_pickled
from fdn.workers.chunk_scheduler import Call, ChunkScheduler, ItemFailure, RegisteredFunction, registered
from fdn.workers.pool_limits import cores
from fdn.workers.task_options import queue_limits, refuse_limits, runnable, task_of, with_task_retries

if TYPE_CHECKING:
    from fdn.workers.map_node import MapNode
    from fdn.workers.pool import WorkerPool

__all__ = ("NodeExecutor",)

_log = logging.getLogger(__name__)
_P = ParamSpec("_P")
_T = TypeVar("_T")
Job = tuple[Callable[..., Any], Sequence[Any], Mapping[str, Any]]
# A unit of work. Its argument marks the future as running, and returns False if the future was cancelled.
Work = Callable[[Callable[[], bool]], Coroutine[Any, Any, Any]]


class _ExecutorFuture(concurrent.futures.Future[_T]):
    """A future that refuses to block the node's loop, and keeps its done callbacks off that loop."""

    def __init__(self, executor: "NodeExecutor") -> None:
        super().__init__()
        self._executor = executor

    def result(self, timeout: float | None = None) -> _T:
        if not self.done():
            self._executor._check_thread()
        return super().result(timeout)

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[_T]], object]) -> None:
        super().add_done_callback(functools.partial(self._executor._call_back, fn))


class NodeExecutor(concurrent.futures.Executor):
    """An executor that any thread may use. `fdn.Node.executor` documents it. Without `pool`, it uses the cluster."""

    def __init__(self, node: "MapNode", pool: "WorkerPool | None") -> None:
        self._node, self._pool = node, pool
        self._loop, self._thread = node._loop, node._thread
        self._local_slots = asyncio.Semaphore(pool.size if pool else 1)
        self._task_slots: dict[str, asyncio.Semaphore] = {}  # of the tasks with `slots`, by name
        self._copies = CallCopies()
        self._schedulers: dict[tuple[str, object], ChunkScheduler] = {}
        # each unsettled future, with its task; None until `_begin` has run on the loop
        self._tasks: dict[concurrent.futures.Future[Any], asyncio.Task[None] | None] = {}
        self._lock = threading.Lock()
        self._is_shut = False
        # One thread runs the callbacks in order, as in a `ProcessPoolExecutor`. It ends when no callback is left.
        self._callbacks: collections.deque[Callable[[], object]] = collections.deque()
        self._callback_thread: threading.Thread | None = None
        # shares `_lock`; notified when a future leaves `_tasks`, and when the callback thread ends
        self._settled = threading.Condition(self._lock)

    @property
    def _max_workers(self) -> int:
        """The number of workers, estimated for a cluster. Dask reads this name."""
        return self._pool.size if self._pool else cores() * len(self._node.reachable())

    @property
    def _has_ended(self) -> bool:
        """Whether the executor was shut down, and has no unfinished call."""
        with self._lock:
            return self._is_shut and all(future.done() for future in self._tasks)

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> concurrent.futures.Future[_T]:
        """Schedule `fn(*args, **kwargs)`.

        Raises:
            BadRequest: A cluster's executor gets an unregistered function, or a local one a task with a queue's limit.
            RuntimeError: The executor was shut down, or its node has stopped.
        """
        run = self._prepare([(fn, args, kwargs)])

        async def work(begin: Callable[[], bool]) -> Any:
            # a batch of one call
            return next(iter(await run(begin)), None)

        return self._schedule(work)

    def map(self, fn: Callable[..., _T], *iterables: Iterable[Any], **options: Any) -> Iterator[_T]:
        """See `concurrent.futures.Executor.map`."""
        self.begin_map()
        return super().map(fn, *iterables, **options)

    def begin_map(self) -> None:
        """Let the nodes compare a function's variables in full before its next call."""
        self._schedulers = {}  # a new scheduler's first probes do so

    def submit_batch(self, jobs: Sequence[Job]) -> concurrent.futures.Future[list[Any]]:
        """Schedule calls, which share chunks in a cluster. The future gets all results, or the first error."""
        return self._schedule(self._prepare(jobs))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls. `cancel_futures` cancels the calls that have not begun, and `wait` awaits the rest."""
        with self._lock:
            self._is_shut, futures = True, list(self._tasks)
        # with `cancel_futures`, this also cancels each future that has not begun
        unfinished = [it for it in futures if not (it.done() or (cancel_futures and it.cancel()))]
        if wait and unfinished:
            self._check_thread()
            concurrent.futures.wait(unfinished)
        if wait and threading.get_ident() != self._thread and threading.current_thread() is not self._callback_thread:
            with self._settled:
                self._settled.wait_for(self._has_called_back)

    def abort(self, futures: Collection[concurrent.futures.Future[Any]] | None = None) -> None:
        """Cancel these calls, or all calls, and kill the workers that run them."""
        with self._lock:
            tasks = {future: task for future, task in self._tasks.items() if futures is None or future in futures}
        for future, task in tasks.items():
            # a future that has begun cannot be cancelled, so its task is
            if not future.cancel() and task is not None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(task.cancel)

    def _prepare(self, jobs: Sequence[Job]) -> Work:
        """Check and copy calls, and return the work that gives their results."""
        if self._pool is None:
            functions = [(registered(function), args, kwargs) for function, args, kwargs in jobs]
            calls = [(it, self._copies.snapshots(*it.call(args, kwargs))) for it, args, kwargs in functions]
            return functools.partial(self._run_on_cluster, calls)
        for task in filter(None, (task_of(function) for function, _, _ in jobs)):
            refuse_limits(task.name, queue_limits(task))
        try:
            pickled = [
                (task := task_of(it), self._copies.pickled(runnable(it, task), args, kwargs))
                for it, args, kwargs in jobs
            ]
        except Exception as error:
            return functools.partial(_refuse_unpicklable, error)
        return functools.partial(self._run_locally, pickled)

    def _has_called_back(self) -> bool:
        """Return whether all done callbacks have run. A cancelled future ran its callbacks when it was cancelled."""
        return self._callback_thread is None and all(future.cancelled() for future in self._tasks)

    def _call_back(self, callback: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """Run a future's callback on the current thread, or on the callback thread if this is the node's loop."""
        if threading.get_ident() != self._thread:
            callback(future)
            return
        with self._lock:
            self._callbacks.append(functools.partial(callback, future))
            if self._callback_thread is None:
                self._callback_thread = threading.Thread(target=self._run_callbacks, name="fdn-callbacks", daemon=False)
                self._callback_thread.start()

    def _run_callbacks(self) -> None:
        while True:
            with self._settled:
                if not self._callbacks:
                    self._callback_thread = None
                    self._settled.notify_all()
                    return
                callback = self._callbacks.popleft()
            try:
                callback()
            except BaseException:
                _log.exception("a done callback of an executor's future failed")

    def _check_thread(self) -> None:
        """Raise `Error` on the node's loop, where a blocking wait would deadlock."""
        if threading.get_ident() == self._thread:
            raise Error(
                "waiting for an executor on the node's own loop would wait for itself",
                hint="use `await loop.run_in_executor(executor, ...)`, `await asyncio.to_thread(...)` or fdn.sync.Node",
            )

    def _schedule(self, work: Work) -> concurrent.futures.Future[Any]:
        future = _ExecutorFuture[Any](self)
        with self._lock:
            if self._is_shut or self._node._state != "running":
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._tasks[future] = None
        self._loop.call_soon_threadsafe(self._begin, future, work)
        return future

    def _begin(self, future: concurrent.futures.Future[Any], work: Work) -> None:
        """Start a future's work as a task on the node's loop, and resolve the future when the task ends."""
        # cached, because a future allows this call only once, and both the work and `settle` make it
        begin = functools.cache(future.set_running_or_notify_cancel)

        def settle(task: "asyncio.Task[Any]") -> None:
            stopped = Cancelled("the call was stopped with its executor or node", hint="keep the node running")
            error = stopped if task.cancelled() else task.exception()
            if begin():
                future.set_result(task.result()) if error is None else future.set_exception(error)
            with self._settled:
                del self._tasks[future]
                if not self._tasks:
                    self._copies.forget()
                self._settled.notify_all()

        task = start_task(work(begin))
        with self._lock:
            self._tasks[future] = task
        task.add_done_callback(settle)
        self._node._track_task(task)

    async def _run_locally(self, calls: Sequence[tuple[Any, PickledCall]], begin: Callable[[], bool]) -> list[Any]:
        async with self._local_slots:
            return [await self._run_in_worker(task, call) for task, call in calls] if begin() else []

    async def _run_in_worker(self, task: Any, call: PickledCall) -> Any:
        """Run a call in the local pool, with the options of its task if it has one."""
        assert self._pool is not None
        self._pool.preload(call.modules)
        attempt = functools.partial(self._pool.apply, run_pickled, call.arguments())
        if task is None:
            return await attempt()
        async with self._task_slots.setdefault(task.name, asyncio.Semaphore(task.slots or self._pool.size)):
            limited = functools.partial(attempt, timeout_s=task.pool.timeout, memory=task.pool.memory)
            return await with_task_retries(task, limited)

    async def _run_on_cluster(
        self, calls: Sequence[tuple[RegisteredFunction, Call]], begin: Callable[[], bool]
    ) -> list[Any]:
        results: list[Any] = [None] * len(calls)
        # one chunk for each function; an edited function has the same name, and may need other nodes
        for key, first in {(function.name, function.function): function for function, _ in calls}.items():
            scheduler = self._schedulers.get(key) or self._schedulers.setdefault(key, ChunkScheduler(self._node, first))
            chunk = {at: call for at, (it, call) in enumerate(calls) if (it.name, it.function) == key}
            # not strict: the scheduler returns no outcomes if the future was cancelled
            for at, outcome in zip(chunk, await scheduler.run(list(chunk.values()), begin), strict=False):
                if type(outcome) is ItemFailure:
                    raise outcome.error
                results[at] = outcome
        return results


async def _refuse_unpicklable(error: Exception, begin: Callable[[], bool]) -> None:
    raise BadRequest(
        f"a call of the local executor cannot be sent to a worker process: {message_of(error)}",
        hint="pass plain data, and open connections, files and locks inside the function",
    ) from error
