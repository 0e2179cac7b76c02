"""The executor of a service's or task's functions: on the event loop, on threads, or in worker processes.

It gives all three the same hooks, timeouts and cancellation. A process can be killed, but a thread cannot. A thread
that outlives its run is therefore *abandoned*: it keeps its slots until it ends, and the node reports it as a problem.

A *run* is one execution of a function, and a *slot* is one permit of a concurrency limit. `holding` is the run's
`HeldSlots`: its slots, and the clock that its timeout uses.
"""

import asyncio
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Cancelled, Error, WorkerDied, WorkerTimeout
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.runner.current_node import CurrentRun, current_run_var
from fdn.runner.django_connections import close_broken_async_connections
from fdn.runner.django_imports import import_web_modules, web_imports
from fdn.runner.function_runner import Runner
from fdn.runner.run_hooks import Hooks, call_off_loop, call_with_hooks, report_to_hooks
from fdn.runner.run_limits import RunLimits
from fdn.runner.slots import HeldSlots, RunTimeout, Slots
from fdn.runner.thread_pool import WorkerThreads
from fdn.runner.thread_run import GRACE_S, ThreadRun
from fdn.runner.virtual_time import hold_virtual_clock
from fdn.scopes.background import start_task
from fdn.scopes.process_exits import contain_exits
from fdn.scopes.submissions import confirmed
from fdn.values.units import format_duration

if TYPE_CHECKING:
    from fdn.workers.pool import WorkerPool

__all__ = ("FunctionExecutor",)

_log = logging.getLogger(__name__)
_NO_KEYWORDS: Final[Mapping[str, Any]] = {}
_NO_LIMITS: Final = RunLimits()
_DURABLE_KINDS: Final = ("task", "step")
_CONFIRMED_KINDS: Final = (*_DURABLE_KINDS, "model")  # a service or a subscription confirms its runs itself


class FunctionExecutor:
    """Runs the functions of one service, task or other name. Its threads and processes start on demand.

    With `pool`, every function runs in a worker process. Otherwise an `async def` runs on the loop, and any other
    function on a thread. A coroutine that such a function returns runs on the loop.

    Args:
        runner: The node's runner.
        name: The name in messages and problems.
        threads: The maximum number of concurrent threads. 0 leaves the limit to the caller's `RunLimits.holding`.
        pool: The options of the `WorkerPool`.
        function: The function that each worker process gets once, so that it keeps its state there.
    """

    def __init__(
        self,
        runner: Runner,
        name: str,
        *,
        threads: int = 0,
        pool: Mapping[str, Any] | None = None,
        function: Callable[..., Any] | None = None,
    ) -> None:
        self.name = name
        self.slots = Slots(threads) if threads else None
        self.pool: WorkerPool | None = None
        self._runner = runner
        self._function = function
        self._is_async = function is not None and is_async_handler(function)
        self._threads = WorkerThreads(f"fdn-{name}", starts_daemons=False)
        # The keys mirror `WorkerPool.stats`. Only "runs" and "timed_out" are counted here.
        self._counts = dict.fromkeys(("runs", "started", "died", "timed_out", "recycled"), 0)
        self._is_closed = False
        if pool is not None:
            self.pool = _new_pool(functools.partial(_in_worker, runner.hooks, bool(web_imports), function), name, pool)

    @property
    def threads(self) -> WorkerThreads:
        """The threads on which the plain functions run."""
        return self._threads

    @property
    def size(self) -> int:
        """The number of workers, or 0 without a limit."""
        return self.pool.size if self.pool else self.slots.size if self.slots else 0

    async def run(
        self,
        run: FunctionRun | None,
        function: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = _NO_KEYWORDS,
        limits: RunLimits = _NO_LIMITS,
    ) -> Any:
        """Return a function's result, or raise its error. Cancellation stops the function as far as possible.

        Args:
            run: The description of the run for the hooks. None skips the hooks and the cleanup, for a function that has
                its own or needs none.

        Raises:
            Error: The error of `limits.on_timeout`.
            WorkerDied: The worker process has died.
        """
        if run is not None and self._runner.hooks:
            # Record the call in a copy of the description, so that `_report_to_hooks` can show it to the hooks.
            run = run._copy()._note(call=(function, args, kwargs))
        if run is None or run.kind not in _CONFIRMED_KINDS:
            return await self._begin(run, function, args, kwargs, limits)
        work = self._await_begun(run, function, args, kwargs, limits)
        if run.kind not in _DURABLE_KINDS:
            return await confirmed(work)
        current_run_var.set(current := CurrentRun(self._runner.node, set()))
        try:
            return await confirmed(work)
        finally:
            if current.threads and (task := asyncio.current_task()) and task.cancelling():
                self._abandon_threads(limits)

    async def _await_begun(self, *arguments: Any) -> Any:
        """Await `_begin`. In an error's traceback, a closure would keep the function and its object alive."""
        return await self._begin(*arguments)

    def _begin(
        self,
        run: FunctionRun | None,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        limits: RunLimits,
    ) -> Any:
        """Return the awaitable that runs a function in a process, on a thread or on the loop."""
        if self.pool is not None:
            # None tells `_in_worker` to use the function that the process keeps.
            sent = None if function is self._function else function
            return _expose_to_faults(run, self._in_process(self.pool, run, (sent, args, kwargs), limits))
        if not (self._is_async if function is self._function else is_async_handler(function)):
            return _expose_to_faults(run, self._on_thread(run, function, args, kwargs, limits))
        close_broken_async_connections()
        if run is None or not (hooks := self._runner.hooks):
            work = function(*args, **kwargs)
        else:
            work = call_with_hooks(hooks, run, function, args, kwargs)
        return work if limits.timeout_s is None else self._run_with_timeout(run, limits.timeout_s, work, limits)

    async def warm(self) -> None:
        """Start the worker processes now."""
        if self.pool is not None:
            await self.pool.warm()

    async def wait_idle(self) -> None:
        """Return when the running and waiting calls have ended."""
        if self.pool is not None:
            await self.pool.wait_idle()
        elif self.slots is not None:
            holding = HeldSlots(asyncio.get_running_loop())
            try:
                # The semaphore is fair, so holding every slot means that all earlier calls have ended.
                for _ in range(self.slots.size):
                    await holding.take(self.slots)
            finally:
                holding.release()

    def stats(self) -> dict[str, Any]:
        """Return the number of workers, the current calls, the totals and the ids of the processes."""
        if self.pool is not None:
            return self.pool.stats()
        slots = self.slots or Slots(0)
        return {"size": slots.size, "waiting": slots.waiting, "running": slots.taken, **self._counts, "pids": []}

    def end_threads(self) -> None:
        """Let each thread end after its call. Nothing waits for them, not even the end of the process."""
        self._is_closed = True
        self._threads.end()

    async def close(self) -> None:
        """End the workers. Idempotent."""
        self.end_threads()
        if self.pool is not None:
            await self.pool.close()

    def _timeout_error(self, limits: RunLimits) -> Error:
        """Count a timeout, and return its error."""
        self._counts["timed_out"] += 1
        if limits.on_timeout is not None:
            return limits.on_timeout()
        limit = format_duration(limits.timeout_s or 0)
        return WorkerTimeout(f"{self.name} ran longer than its timeout of {limit}", hint="raise timeout=")

    async def _run_with_timeout(self, run: FunctionRun | None, seconds: float, work: Any, limits: RunLimits) -> Any:
        """Await `work` on the loop, and cancel it after `seconds` of the run's clock."""
        limit = asyncio.timeout(None)
        # `reschedule(0)` sets a deadline in the past, so `limit` expires at once.
        timer = RunTimeout(seconds, limits.holding, functools.partial(limit.reschedule, 0))
        try:
            async with limit:
                result = await work
        except TimeoutError:
            if not limit.expired():
                raise
            raise self._report_to_hooks(run, self._timeout_error(limits)) from None
        finally:
            timer.cancel()
            if limit.expired():
                self._abandon_threads(limits)
        if limit.expired():  # the function has caught its cancellation, so its result may be partial
            raise self._report_to_hooks(run, self._timeout_error(limits))
        return result

    async def _in_process(
        self, pool: "WorkerPool", run: FunctionRun | None, call: tuple[Any, ...], limits: RunLimits
    ) -> Any:
        try:
            # The first None selects the pool's own function, `_in_worker`. The second None means no keyword arguments.
            return await pool.apply(None, (run, *call), None, limits.timeout_s, limits.holding)
        except WorkerTimeout as error:
            raise self._report_to_hooks(run, error if limits.on_timeout is None else limits.on_timeout()) from None
        except WorkerDied as error:
            self._report_to_hooks(run, error)
            raise

    def _report_to_hooks(self, run: FunctionRun | None, error: Error) -> Error:
        """Report an error to the hooks that has ended a run from outside, and return the error."""
        report_to_hooks(self._runner.hooks, run, error)
        return error

    async def _on_thread(
        self,
        run: FunctionRun | None,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        limits: RunLimits,
    ) -> Any:
        """Run a function on a thread, and then any coroutine that it returns on the loop."""
        loop = asyncio.get_running_loop()
        holding = limits.holding or HeldSlots(loop)
        try:
            if self.slots is not None:
                await holding.take(self.slots)
            if self._is_closed:
                raise Cancelled(f"the workers of {self.name} have stopped", hint="their node is stopping")
            if limits.on_start is not None:
                limits.on_start()
            if run is None:
                bound = functools.partial(function, *args, **kwargs)
            else:
                bound = functools.partial(call_off_loop, self._runner.hooks, run, function, args, kwargs)
            call, began = ThreadRun(self.name, bound, loop), holding.time()
            self._counts["runs"] += 1
            self._threads.submit(call, call.notify_ended)
            with hold_virtual_clock(is_timed=limits.timeout_s is not None, function=self.name):
                result = await self._await_thread(run, call, began, holding, limits)
            if not inspect.iscoroutine(result):
                return result
            work = start_task(contain_exits(result), loop, context=call.context)
            if limits.timeout_s is None:
                return await work
            return await self._run_with_timeout(run, began + limits.timeout_s - holding.time(), work, limits)
        finally:
            if limits.holding is None:
                holding.release()

    async def _await_thread(
        self, run: FunctionRun | None, call: ThreadRun, began: float, holding: HeldSlots, limits: RunLimits
    ) -> Any:
        """Wait for a thread's result. At a timeout or cancellation, abandon the thread, and interrupt it if needed.

        - If the caller supplies no slots (`limits.holding`), the thread is left to finish, and the error is raised at
          once.
        - Otherwise the thread is interrupted: an exception is raised in it at its next Python instruction. A
          cancellation then waits until the thread has ended. A timeout waits at most `GRACE_S`.

        `fdn.runner.wait_location` reads the parameter `call` by its name.
        """
        must_stop = limits.holding is not None
        try:
            await asyncio.wait([call.ended], timeout=limits.timeout_s)
            # The run's clock pauses while it queues to reclaim a lent slot, so time may be left after the first wait.
            while not call.ended.done() and (left_s := holding.left_s(began + (limits.timeout_s or 0))):
                await asyncio.wait([call.ended], timeout=left_s)
        except asyncio.CancelledError as cancelled:
            vars(cancelled)["_thread_end"] = call.ended  # for `overdue_thread`
            self._abandon(call, holding)
            if must_stop:
                call.interrupt()
                await asyncio.wait([call.ended])
            raise
        if call.ended.done():
            return call.result()
        late = self._timeout_error(limits)
        self._abandon(call, holding)
        if must_stop:
            call.interrupt()
            await asyncio.wait([call.ended], timeout=GRACE_S)
        else:
            vars(late)["_thread_end"] = call.ended
        if not call.ended.done() and self._counts["timed_out"].bit_count() == 1:  # the first, second, fourth and so on
            _log.warning("a thread of %s is blocked past its timeout; only processes= can end it", self.name)
        raise self._report_to_hooks(run, late)

    def _abandon_threads(self, limits: RunLimits) -> None:
        """Abandon the threads that an interrupted coroutine has awaited, as with `asyncio.to_thread`."""
        if limits.holding is not None and (current := current_run_var.get()) is not None:
            while current.threads:
                call = current.threads.pop()
                call.name = self.name
                self._abandon(call, limits.holding)

    def _abandon(self, call: ThreadRun, holding: HeldSlots) -> None:
        """Stop waiting for a thread. It keeps its slots, and is tracked as abandoned until it ends."""
        holding.keep_until(call.ended)
        call.abandoned_at = call.ended.get_loop().time()
        self._runner.abandoned.add(call)
        call.ended.add_done_callback(lambda _: self._runner.abandoned.discard(call))


def _expose_to_faults(run: FunctionRun | None, work: Awaitable[Any]) -> Awaitable[Any]:
    """Let a test's fault injection hit a task or step off the loop, although it takes almost no virtual time."""
    expose = getattr(asyncio.get_running_loop(), "expose_to_faults", None)
    return work if expose is None or run is None or run.kind not in _DURABLE_KINDS else expose(work)


def _new_pool(function: Callable[..., Any], name: str, options: Mapping[str, Any]) -> "WorkerPool":
    from fdn.workers.pool import WorkerPool

    return WorkerPool(function, name=name, **{key: it for key, it in options.items() if key != "threads"})


def _in_worker(
    hooks: Hooks,
    has_web_modules: bool,
    kept: Any,
    run: FunctionRun | None,
    sent: Callable[..., Any] | None,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> Any:
    """Run a function inside a worker process: `sent`, or else the function that the process keeps."""
    if has_web_modules:
        import_web_modules()
    function = kept if sent is None else sent
    return function(*args, **kwargs) if run is None else call_off_loop(hooks, run, function, args, kwargs)
