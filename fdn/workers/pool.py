"""A pool of worker processes that runs one function for an event loop.

Workers start on demand. A worker that dies, exceeds a limit or is cancelled fails only its own call, and the next call
starts a replacement. While no worker can start, calls wait, and the pool tries again with back-off. The pool does not
bound its waiting calls: the mailbox or queue in front of it does.

A call first takes one of `size` slots, and then a worker. `apply` acquires the slot, and `_run_in_process` releases it.
A worker is in one of four states:

- Starting: a task of `_starts`, or `warm`, forks it and sends it the function. It belongs to no call, and becomes idle.
- Idle: it is in `_idle`. It may die there, so `_take_worker` checks `is_usable`.
- Busy: one call has it, and then passes it to `_put_back`.
- Exiting: it was stopped or killed. It stays in `_workers` until its process ends, but does not count against `size`.

`hold_virtual_clock` matters only in tests: it keeps virtual time from jumping ahead while a real process works.
"""

import asyncio
import contextlib
import contextvars
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from fdn.errors import BadRequest, Cancelled, ConfigError, Error, WorkerDied, WorkerTimeout
from fdn.runner.slots import HeldSlots, RunTimeout
from fdn.runner.virtual_time import hold_virtual_clock
from fdn.scopes.background import cancel, start_task
from fdn.scopes.context import plain_scope
from fdn.settings.workers import WorkerSettings
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration
from fdn.values.exception_reports import message_of
from fdn.values.imported_modules import imported
from fdn.values.monotonic_clock import monotonic
from fdn.values.units import format_duration, format_size
from fdn.workers.child import WorkerCall
from fdn.workers.copied_globals import CopiedGlobals
from fdn.workers.forkserver import ForkServer
from fdn.workers.loop_state import loop_pool_state
from fdn.workers.pickling import Definition, dumps
from fdn.workers.pinned_code import pin
from fdn.workers.pool_limits import pool_limits
from fdn.workers.worker_process import Callback, ProxiedObjects, WorkerProcess

__all__ = ("Callback", "WorkerPool")

_log = logging.getLogger(__name__)
_MEMORY_CHECK_S: Final = 0.05
_CLOSE_S: Final = 5.0  # the timeout for a killed process to end
_RETRY_MIN_S: Final = 0.1
_EXITING_MAX: Final = 8  # processes beyond the pool's size, which still run their exit handlers
_IDLE_S: Final = 60.0  # a process above the lower bound ends after it was not needed for this long
_Timers: TypeAlias = dict[str, asyncio.TimerHandle | RunTimeout]


class _PackedFunction(NamedTuple):
    """The pickle of a pool's function for one worker, its global variables, and its number in the pool."""

    buffers: Sequence[bytes | memoryview]
    copied: CopiedGlobals
    serial: int


class WorkerPool:
    """Runs `function` in worker processes. Use it on one event loop, and close it.

    Args:
        function: Any callable. Each process gets a copy once, so a callable object keeps its state there.
        processes: The number of worker processes, or "auto" for one on each core, or a range such as "2..8".
        timeout: The time limit of a call, from the moment that a worker has it.
        memory: The limit of a process's resident memory.
        recycle_after: The number of calls after which a process is replaced.
        processes_min: The lower bound of `processes`. Further processes end after a minute without a call.
        name: The pool's name in messages.
        is_stateless: Whether a worker may be replaced when the program changes a variable that the function reads.
        library_threads: The threads of each numeric library in a worker. 0 leaves them to the environment.

    Attributes:
        size: The number of calls that run at once.
        start_failure: The reason why no further worker process can start, or empty.

    Raises:
        ConfigError: An option is invalid.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        *,
        processes: int | str = 0,
        timeout: Duration | None = None,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        processes_min: int | None = None,
        name: str = "",
        is_stateless: bool = False,
        library_threads: int = 0,
    ) -> None:
        self._library_threads = library_threads
        self._sent_calls = 0
        self._is_stateless = is_stateless
        self._serial = 0  # of the function's last pickle
        self._retired_serial = 0  # the workers of the pickles up to this one take no further call
        self.function = function
        self.name = name or getattr(function, "__qualname__", type(function).__qualname__)
        # 0 is the number of threads
        self.limits = pool_limits(self.name, processes, 0, timeout, memory, recycle_after)
        if processes_min is not None:
            self.limits = self.limits._replace(processes_min=processes_min)
        self.size = self.limits.size
        self._size_min = self.limits.processes if self.limits.processes_min is None else self.limits.processes_min
        self._shrinking: asyncio.TimerHandle | None = None
        self._busy_max = 0  # the peak of concurrent calls since the last check for idle processes
        if not self.size:
            raise ConfigError(f"the pool of {self.name} has no workers", hint="pass processes=N")
        self._slots = asyncio.Semaphore(self.size)
        self._server: ForkServer | None = None
        # every process that has not ended, also the starting and the exiting ones
        self._workers: set[WorkerProcess] = set()
        # a stack: the longest idle worker is first, and calls take the last
        self._idle: list[WorkerProcess] = []
        # the modules that the pickles refer to, for the forkserver to preload
        self._modules: set[str] = set()
        # the objects that stay in this process, and that workers use through proxies
        self._proxied = ProxiedObjects()
        self._counts = dict.fromkeys(("waiting", "running", "runs", "started", "died", "timed_out", "recycled"), 0)
        self._is_closed = False
        self.start_failure = ""
        # the running tasks of `_start_for_calls`
        self._starts: set[asyncio.Task[None]] = set()
        self._worker_waiters = 0  # calls that have a slot, and wait for a worker
        self._changed = asyncio.Event()  # a worker has become idle, or `start_failure` has begun or ended

    @property
    def capacity(self) -> int:
        """The number of calls that can run at once now: `size`, or the living workers while no other can start."""
        return sum(it.is_usable and it.runs > 0 for it in self._workers) if self.start_failure else self.size

    @property
    def ready(self) -> int:
        """The number of living workers that have finished their start."""
        return sum(it.is_usable and (it.runs > 0 or it in self._idle) for it in self._workers)

    def start_ahead(self, on_ready: Callable[[], None], *, is_busy: bool) -> None:
        """Start the missing processes together: up to the lower bound of a range, or all of them if `is_busy`.

        The pool then keeps at least one. `on_ready` is called after each start.

        Raises:
            ConfigError: The function cannot be sent to a process.
        """
        self._size_min = max(1, self._size_min)
        for _ in range((self.size if is_busy else self._size_min) - self.ready - len(self._starts)):
            if not (self._is_closed or (self.start_failure and self._starts)):
                starting = start_task(self._start_for_calls(self._pack_function()), context=contextvars.Context())
                starting.add_done_callback(lambda _: on_ready())
                self._starts.add(starting)

    async def wait_startable(self) -> None:
        """Return when `start_failure` is empty, or the pool is closed."""
        while self.start_failure:
            await self._next_change()

    async def run(self, /, *arguments: Any, **keywords: Any) -> Any:
        """Run the pool's function, and return its result or raise its exception. Cancellation kills the process.

        While no worker can start, the call waits. That time does not count against `timeout`.

        Raises:
            WorkerDied: The process ended, or exceeded `memory`.
            WorkerTimeout: The call exceeded `timeout`.
            BadRequest: An argument or the result cannot be pickled. For a result, the fact `bad_result` is true.
            ConfigError: The function cannot be sent to a process, or a worker with state has an outdated variable.
        """
        return await self.apply(None, arguments, keywords)

    async def apply(
        self,
        function: Callable[..., Any] | None,
        arguments: Sequence[Any] = (),
        keywords: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
        holding: HeldSlots | None = None,
        memory: int | None = None,
    ) -> Any:
        """Like `run`, for a function that is sent with each call. None means the pool's function.

        Args:
            timeout_s: Replaces the pool's `timeout`.
            holding: The run's slots, which it lends while no worker can start. The timeout uses the run's clock.
            memory: Replaces the pool's `memory`.
        """
        counts = self._counts
        counts["waiting"] += 1
        try:
            await self._slots.acquire()
        finally:
            counts["waiting"] -= 1
        counts["running"] += 1
        self._busy_max = max(self._busy_max, counts["running"])
        try:
            timeout_s = timeout_s or self.limits.timeout
            memory = memory or self.limits.memory
            return await self._run_in_process(function, arguments, keywords or {}, timeout_s, holding, memory)
        except (WorkerDied, WorkerTimeout) as error:
            counts[kind := "died" if isinstance(error, WorkerDied) else "timed_out"] += 1
            if counts[kind].bit_count() == 1:  # the first, second, fourth and so on
                _log.warning("%s", error.message, extra={"pool": self.name, kind: counts[kind]})
            raise
        finally:
            counts["running"] -= 1
            counts["runs"] += 1

    async def warm(self) -> None:
        """Start the processes now, up to the lower bound of a range. Unlike `run`, it raises if one cannot start."""
        for _ in range(self._size_min):
            async with self._slots:
                if sum(worker.is_usable for worker in self._workers) < self._size_min:
                    self._idle.append(await self._start_worker(self._pack_function()))
                    self._set_start_failure("")

    def preload(self, modules: Iterable[str]) -> None:
        """Let the forkserver import these modules for later workers."""
        self._modules.update(modules)

    def renew(self) -> None:
        """Let only new workers take the following calls. Any thread may call it."""
        self._retired_serial = self._serial

    def compare_variables(self) -> None:
        """Let each worker's next call also notice a change in place of a large variable."""
        checksums: dict[int, int | None] = {}
        for worker in self._workers:
            worker.copied.compare_fully(checksums)

    async def wait_idle(self) -> None:
        """Return when the running and waiting calls have ended."""
        async with contextlib.AsyncExitStack() as held:
            for _ in range(self.size):
                await held.enter_async_context(self._slots)

    def stats(self) -> dict[str, Any]:
        """Return the pool's size, its current calls, its totals and the ids of its processes."""
        return {"size": self.size, **self._counts, "pids": sorted(it.pid for it in self._workers if it.is_usable)}

    def interrupt(self) -> None:
        """Send SIGINT to the processes, as `WorkerProcess.interrupt` does."""
        for worker in self._workers:
            worker.interrupt()

    async def close(self) -> None:
        """Stop the idle processes, kill the others, and wait for their end. Calls raise `Cancelled`. Idempotent."""
        self._is_closed = True
        cancel(self._shrinking)
        server, self._server = self._server, None
        try:
            cancel(*self._starts)
            self._set_start_failure("")
            for worker in self._workers:
                if worker.is_usable:
                    self._stop(worker) if worker in self._idle else worker.kill(self._closed_error())
            if ends := [worker.ended for worker in self._workers if worker.pid]:
                with hold_virtual_clock(is_timed=True):
                    await asyncio.wait(ends, timeout=_settings().exit_timeout_s + _CLOSE_S)
        finally:
            if server is not None:
                server.release()

    def _closed_error(self) -> Error:
        return Cancelled(f"the workers of {self.name} have stopped", hint="their node is stopping")

    def _timeout_error(self, timeout_s: float) -> WorkerTimeout:
        limit = format_duration(timeout_s)
        return WorkerTimeout(f"{self.name} ran longer than its timeout of {limit}", hint="raise timeout=")

    async def _run_in_process(
        self,
        function: Any,
        arguments: Sequence[Any],
        keywords: Mapping[str, Any],
        timeout_s: float | None,
        holding: HeldSlots | None,
        memory: int | None,
    ) -> Any:
        """Run a call on a worker, within the time and memory limits. It releases the slot that `apply` has acquired."""
        loop, proxied, worker = asyncio.get_running_loop(), ProxiedObjects(), None
        timers: _Timers = {}
        try:
            has_otel = imported("fdn.scopes.otel") is not None
            # 0.0 is a placeholder for `clock_offset_s`, which is set once a worker is taken
            call = WorkerCall(function, arguments, keywords, plain_scope(), 0.0, _log_levels(), has_otel)
            if not self._idle:
                self._pack(call, ProxiedObjects())  # only to collect the modules to preload
            worker = await self._take_worker(holding)
            # earlier calls with a higher limit may have left memory behind
            while memory != self.limits.memory and worker.runs and _is_nearly_full(worker, memory):
                self._stop(worker)
                worker = await self._take_worker(holding)
            call = call._replace(clock_offset_s=loop.time() - monotonic())
            self._sent_calls += 1
            buffers = self._pack(call, proxied, f"call {self._sent_calls} of {self.name}")
            self._proxied.update(proxied)
            if timeout_s is not None:
                timers["time"] = RunTimeout(timeout_s, holding, lambda: worker.kill(self._timeout_error(timeout_s)))
            if memory is not None:
                timers["memory"] = loop.call_later(_MEMORY_CHECK_S, self._check_memory, worker, timers, memory)
            worker.runs += 1
            with hold_virtual_clock(is_timed=True):
                return await worker.exchange(buffers)
        finally:
            for timer in timers.values():
                timer.cancel()
            # a callback is valid only during its call; the node and the metrics stay proxied
            for key in (key for key, it in proxied.items() if isinstance(it, Callback)):
                self._proxied.pop(key, None)
            if worker is not None and worker.is_usable:
                self._put_back(worker, memory)
            self._slots.release()

    def _pack(self, call: WorkerCall, proxied: ProxiedObjects, stream: str | None = None) -> list[bytes | memoryview]:
        try:
            return dumps(tuple(call), proxied.replace, self._modules, stream=stream)
        except Exception as error:
            raise BadRequest(
                f"a call of {self.name} cannot be sent to a worker process: {message_of(error)}",
                hint="pass plain data, and open connections, files and locks inside the function",
            ) from error

    async def _take_worker(self, holding: HeldSlots | None) -> WorkerProcess:
        """Return an idle or a new worker with the node's present code. Wait while none can start."""
        serial = self._serial  # a later pickle is new enough, even if a variable keeps changing
        while not self._is_closed:
            if self._idle:
                worker = self._idle[-1]  # it stays idle if the call is refused
                assert self._server is not None
                if worker.is_usable and worker.serial <= serial and self._is_outdated(worker):
                    self._stop(worker)
                self._idle.pop()
                if worker.is_usable and (worker.code is self._server.code() or await self._update(worker)):
                    return worker
                continue
            # start one worker for each waiting call; this call is not yet counted among the waiters
            if not self.start_failure and len(self._starts) <= self._worker_waiters:
                starting = self._start_for_calls(self._pack_function())
                # the empty context keeps the caller's context variables out of work that outlives the call
                self._starts.add(start_task(starting, context=contextvars.Context()))
            self._worker_waiters += 1
            try:
                async with holding.lend() if holding and self.start_failure else contextlib.nullcontext():
                    await self._next_change()
            finally:
                self._worker_waiters -= 1
        raise self._closed_error()

    def _is_outdated(self, worker: WorkerProcess) -> bool:
        """Return whether a new worker must replace this one. Raise `ConfigError` if that would lose its state."""
        if worker.serial <= self._retired_serial:
            return True
        if not (name := worker.copied.changed()):
            return False
        if worker.runs and (worker.copied.own_state or not self._is_stateless):
            state = ", ".join(sorted(worker.copied.own_state)) or "its instance"
            raise ConfigError(
                f"the variable {name} has changed, but a new worker of {self.name} would lose the state in {state}",
                hint=f"pass {name} as an argument, or assign it before the first call",
            )
        return True

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _update(self, worker: WorkerProcess) -> bool:
        """Send a worker the modules that the node has imported since the worker's last update.

        Returns:
            Whether the worker is usable. It is stopped if the node has reloaded one of its modules.
        """
        assert self._server is not None
        worker.code = self._server.code()
        # `pin` runs in the worker, and returns False if the worker has imported another version of a module
        call = WorkerCall(pin, [worker.code], {}, None, 0.0, _log_levels())
        with contextlib.suppress(Error), hold_virtual_clock(is_timed=False):
            if await worker.exchange(dumps(tuple(call))):
                return True
        self._stop(worker)
        return False

    async def _start_for_calls(self, function: _PackedFunction) -> None:
        """Start a worker, and add it to the idle workers.

        The start outlives a caller that gives up. If several concurrent starts fail, only the last one retries, with
        backoff.
        """
        backoff_s = _RETRY_MIN_S
        try:
            while sum(worker.is_usable for worker in self._workers) < self.size:
                try:
                    self._idle.append(await self._start_worker(function))
                    self._shrink_later()
                    break
                except Exception as error:
                    self._set_start_failure(error.message if isinstance(error, Error) else message_of(error))
                if len(self._starts) > 1:
                    return
                await asyncio.sleep(backoff_s)
                backoff_s = Backoff(_RETRY_MIN_S, _settings().retry_max_s).after(backoff_s)
            if self.start_failure:
                _log.info("worker processes of %s start again", self.name)
            self._set_start_failure("")
        finally:
            self._starts.discard(asyncio.current_task())

    async def _report_slow_start(self) -> None:
        """Report a slow start as a start failure.

        The start continues, because an import may be loading a large model.
        """
        for rounds in itertools.count(1):
            await asyncio.sleep(slow_s := _settings().slow_start_s)
            self._set_start_failure(f"its start has taken {format_duration(rounds * slow_s)}; an import may hang")

    def _set_start_failure(self, reason: str) -> None:
        """Set or clear the reason why no worker can start, publish it as a problem, and wake the waiting calls."""
        # by pool: its name, the reason, and the wall time at which the failure began
        failures = loop_pool_state(asyncio.get_running_loop()).failures
        if not reason or self._is_closed:
            reason = ""
            failures.pop(self, None)
        elif self in failures:
            failures[self] = self.name, reason, failures[self][2]
        else:
            _log.warning("no worker process of %s can start, so its work waits: %s", self.name, reason)
            failures[self] = self.name, reason, time.time()
        # wake the waiters, unless one failure merely replaces another
        if not (reason and self.start_failure):
            self._changed.set()
        self.start_failure = reason

    def _pack_function(self) -> _PackedFunction:
        copied = CopiedGlobals(ProxiedObjects().replace)
        self._serial += 1
        try:
            stream = f"worker {self._serial} of {self.name}"
            buffers = dumps(
                Definition(self.function),
                self._proxied.replace,
                self._modules,
                copied.record,
                stream=stream,
                on_variable=copied.record_variable,
            )
        except Exception as error:
            raise ConfigError(
                f"{self.name} cannot be sent to a worker process, because of an object that it refers to: "
                f"{message_of(error)}",
                hint="open connections, files and locks inside the function, or at the top of an imported module",
            ) from error
        return _PackedFunction(buffers, copied, self._serial)

    async def _start_worker(self, function: _PackedFunction) -> WorkerProcess:
        if len(self._workers) >= self.size + _EXITING_MAX:
            with hold_virtual_clock(is_timed=True):
                await asyncio.wait([it.ended for it in self._workers], return_when=asyncio.FIRST_COMPLETED)
        if self._is_closed:
            raise self._closed_error()
        self._server = self._server or ForkServer.acquire(self._library_threads)
        worker = WorkerProcess(self.name, self._proxied, self._server)
        worker.copied = function.copied
        worker.serial = function.serial
        self._workers.add(worker)
        worker.ended.add_done_callback(lambda _: self._workers.discard(worker), context=contextvars.Context())
        watch = start_task(self._report_slow_start(), context=contextvars.Context())
        try:
            with hold_virtual_clock(is_timed=False):
                await worker.fork(self._modules)
                await worker.exchange(function.buffers)
        except BaseException:
            worker.kill()
            raise
        finally:
            watch.cancel()
        self._counts["started"] += 1
        return worker

    def _check_memory(self, worker: WorkerProcess, timers: _Timers, limit: int) -> None:
        if (used := worker.memory_bytes()) <= limit:
            timers["memory"] = asyncio.get_running_loop().call_later(
                _MEMORY_CHECK_S, self._check_memory, worker, timers, limit
            )
            return
        message = f"the worker process of {self.name} used {format_size(used)}, above its limit of {format_size(limit)}"
        # -9 is the exit code after SIGKILL
        worker.kill(WorkerDied(message, hint="raise memory=", exit_code=-9, memory_bytes=used))

    def _put_back(self, worker: WorkerProcess, limit: int | None) -> None:
        """Keep a worker for the next call, unless it is due for recycling."""
        runs_max = self.limits.recycle_after
        if (runs_max and worker.runs >= runs_max) or _is_nearly_full(worker, limit):
            _log.debug("recycled worker process %d of %s after %d calls", worker.pid, self.name, worker.runs)
            self._counts["recycled"] += 1
            self._stop(worker)
        else:
            self._idle.append(worker)
            self._changed.set()
            self._shrink_later()

    def _stop(self, worker: WorkerProcess) -> None:
        if not worker.ended.done():
            # under virtual time, hold the clock until the real process has ended
            held = contextlib.ExitStack()
            held.enter_context(hold_virtual_clock(is_timed=True))
            worker.ended.add_done_callback(lambda _: held.close(), context=contextvars.Context())
            worker.stop(_settings().exit_timeout_s)

    def _shrink_later(self) -> None:
        if self._shrinking is None and len(self._workers) > self._size_min and self._size_min < self.size:
            self._busy_max = self._counts["running"]
            loop = asyncio.get_running_loop()
            self._shrinking = loop.call_later(_IDLE_S, self._shrink, context=contextvars.Context())

    def _shrink(self) -> None:
        """End the idle processes that the last period did not need, the longest idle first."""
        self._shrinking = None
        self._idle = [worker for worker in self._idle if worker.is_usable]
        surplus = sum(worker.is_usable for worker in self._workers) - max(self._size_min, self._busy_max)
        for _ in range(min(surplus, len(self._idle))):
            self._stop(self._idle.pop(0))
        self._shrink_later()


def _is_nearly_full(worker: WorkerProcess, limit: int | None) -> bool:
    """Return whether a worker is above 80% of a memory limit, and so is replaced between calls."""
    return limit is not None and worker.memory_bytes() > 0.8 * limit


def _settings() -> WorkerSettings:
    return loop_pool_state(asyncio.get_running_loop()).settings


def _log_levels() -> dict[str, int]:
    loggers = list(logging.root.manager.loggerDict.items())
    return {"": logging.root.level} | {name: level for name, it in loggers if (level := getattr(it, "level", 0))}
