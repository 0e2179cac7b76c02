"""Virtual time: a deterministic event loop whose clock jumps over idle periods.

A minute of heartbeats takes milliseconds, and gives the same result in every run. Only threads take real time, and the
clock stops while the loop waits for one. fdn's own disk jobs run one after another. While the loop waits for an
application's slow thread, an external server or a library's thread, the clock runs at real speed.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import dataclasses
import functools
import heapq
import inspect
import itertools
import random
import selectors
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, ParamSpec, TypeVar, TypeVarTuple

from fdn.scopes.context import clock_var, seed_ids
from fdn.testing.disk import disk_of
from fdn.testing.external_sockets import ExternalSockets
from fdn.testing.external_threads import CREATOR_NAMES, ExternalThreads
from fdn.testing.machine import ORIGIN, NumberedFuture, OwnedCallback, OwnedTask, OwnedTimer, SimulatedMachine
from fdn.transports.offload import EXECUTOR, DiskExecutor
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import use_sources

__all__ = ("STARTS_AT", "VirtualLoop", "until", "virtual")

# The budget of processor time for one test. Without it, a loop that is never idle would hang the test. It is not wall
# time, which depends on the machine's other load. A shared host can still triple it, so it is far above a test's need.
_BUSY_S_MAX: Final = 60.0
_THREAD_S_MAX: Final = 120.0  # the longest real wait for a thread
_SLOW_S: Final = 0.25  # a shorter run of an application's thread takes no virtual time, and so stays deterministic
_JOB_S_MAX: Final = 1.0  # the longest time that the loop blocks on one of fdn's own disk jobs
_RESOLUTION_S: Final = 1e-9  # the machine's own resolution would change the order of close timers
_THREAD_POLL_S: Final = 0.01  # a library's thread may become idle without waking the loop
# Under `poll_rarely`, a busy loop polls its sockets in one of this many iterations.
_TURNS_PER_POLL: Final = 16
# The first reading of the virtual clock.
STARTS_AT: Final = 1000.0
_P = ParamSpec("_P")
_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")


@dataclasses.dataclass(slots=True, eq=False)
class _ThreadWait:
    """The loop's wait for an application's function on a thread."""

    machine: SimulatedMachine | None
    waited_s: float = 0.0  # real time
    passed_s: float = 0.0  # virtual time, which follows the real time once the thread counts as slow


class _VirtualTimeSelector(selectors.DefaultSelector):
    """A selector that advances the virtual clock by the timeout, instead of blocking for it."""

    def __init__(self, busy_s_max: float) -> None:
        super().__init__()
        self._busy_s_max = busy_s_max
        self.now = STARTS_AT
        self.pending_threads = 0  # the number of executor calls whose results the loop still awaits
        # For each block of `hold_clock`: its machine, and whether the clock runs at real speed.
        self.holds: list[tuple[SimulatedMachine | None, bool]] = []
        self.thread_waits: list[_ThreadWait] = []  # each also counts among `pending_threads` or `holds`
        self.polls_rarely = False  # whether a busy loop skips most of its `select` system calls
        self.external_sockets = ExternalSockets()
        self.external_threads = ExternalThreads()
        self._turns = itertools.count()
        # While one of these returns true, the clock runs at real speed during a wait for a thread.
        self.needs_real_time: list[Callable[[], object]] = []
        self.cpu_deadline = time.thread_time() + busy_s_max
        self._checks_from = time.perf_counter() + busy_s_max  # reading processor time costs a system call

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        self.external_sockets.on_watched(key.fd, is_read=bool(events & selectors.EVENT_READ))
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = self._wait_or_jump(timeout)
        for key, events in ready:
            if events & selectors.EVENT_READ:
                self.external_sockets.on_readable(key.fd)
        return ready

    def _wait_at_real_speed(self, timeout: float) -> list[tuple[selectors.SelectorKey, int]]:
        began = time.monotonic()
        ready = super().select(timeout)
        self.now += min(timeout, time.monotonic() - began) if ready else timeout
        return ready

    def _wait_beside_threads(self, waits: list[_ThreadWait], timeout: float) -> list[tuple[selectors.SelectorKey, int]]:
        """Stop the clock until each thread has run for `_SLOW_S`. Then let it catch up, and run at real speed."""
        began = time.monotonic()
        wait_s = max(max(_SLOW_S, it.passed_s + timeout) - it.waited_s for it in waits)
        ready = super().select(min(wait_s, _THREAD_S_MAX))
        took_s = time.monotonic() - began
        for it in waits:
            it.waited_s += took_s
        if ready or wait_s > _THREAD_S_MAX:
            timeout = min(timeout, *(max(it.waited_s - it.passed_s, 0) if it.waited_s > _SLOW_S else 0 for it in waits))
        for it in waits:
            it.passed_s += timeout
        self.now += timeout
        return ready

    def _wait_or_jump(self, timeout: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return the ready events.

        If there are none, wait for a thread or an external server, or else advance the clock.

        Raises:
            RuntimeError: The budget of processor time is spent, a thread did not end, or the loop is deadlocked.
        """
        if time.perf_counter() > self._checks_from and time.thread_time() > self.cpu_deadline:
            passed = self.now - STARTS_AT
            raise RuntimeError(
                f"{self._busy_s_max:g} seconds of work brought no end, at {passed:.3f} virtual ones; "
                "something on this loop is never idle, or never ends; to pass hours, use Cluster.skip while no "
                "task runs"
            )
        if self.polls_rarely and timeout is not None and timeout <= 0 and next(self._turns) % _TURNS_PER_POLL:
            return []
        # Before the poll, which then sees the result of a thread that has become idle.
        awaits_library = timeout != 0 and self.external_threads.is_awaited()
        ready = super().select(0)
        if ready or (timeout is not None and timeout <= 0):
            return ready
        # A paused machine cannot end its block before time has passed.
        speeds = [is_real for machine, is_real in self.holds if machine is None or not machine.is_paused]
        if self.pending_threads or speeds:
            if timeout is not None and (any(speeds) or any(needs() for needs in self.needs_real_time)):
                return self._wait_at_real_speed(timeout)
            waits = [it for it in self.thread_waits if it.machine is None or not it.machine.is_paused]
            # Any other wait, such as that for a disk job or a starting worker, stops the clock.
            if timeout is not None and len(waits) == self.pending_threads + len(speeds):
                ready = self._wait_beside_threads(waits, timeout)
                is_stuck = min(it.waited_s for it in waits) > _THREAD_S_MAX
            else:
                ready = super().select(_THREAD_S_MAX)
                is_stuck = not ready
            if is_stuck:
                raise RuntimeError(
                    f"a thread that the loop waits for did not end within {_THREAD_S_MAX:g} real seconds"
                )
            return ready
        if awaits_library:
            return self._wait_at_real_speed(min(_THREAD_POLL_S, timeout or _THREAD_POLL_S))
        if reply_wait_s := self.external_sockets.wait_s(self.get_map()):
            return self._wait_at_real_speed(min(reply_wait_s, timeout or reply_wait_s))
        if timeout is None:
            raise RuntimeError("nothing is left that could ever wake the loop")
        self.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on a virtual clock.

    Args:
        busy_s_max: Seconds of processor time after which the loop raises `RuntimeError`.

    Attributes:
        machine: The simulated machine whose work runs now, or None for the test's own work. New tasks and callbacks
            inherit it.
        expose_to_faults: Wraps each task or step that runs off the loop, if `under_faults` has set it.
    """

    def __init__(self, busy_s_max: float = _BUSY_S_MAX) -> None:
        self._virtual_selector = _VirtualTimeSelector(busy_s_max)
        # The disk jobs that have outlasted `_JOB_S_MAX`. While one runs, the loop blocks on no further job.
        self._slow_jobs: set[concurrent.futures.Future[Any]] = set()
        self.machine: SimulatedMachine | None = None
        self.expose_to_faults: Callable[[Awaitable[Any]], Awaitable[Any]] | None = None
        self._numbers = itertools.count()
        self._ids: random.Random | None = None
        super().__init__(self._virtual_selector)
        self._clock_resolution = _RESOLUTION_S
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        """Virtual seconds."""
        return self._virtual_selector.now

    def call_at(
        self, when: float, callback: Callable[[*_Ts], object], *args: *_Ts, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback. If `when` is at most a nanosecond away, first advance the clock to it.

        asyncio fires a timer up to a nanosecond early.
        """
        if 0 < when - self._virtual_selector.now <= _RESOLUTION_S:
            # a callback that waits for this time would otherwise arm its timer for ever
            self._virtual_selector.now = when
        if self.machine is None:
            return super().call_at(when, callback, *args, context=context)
        timer = OwnedTimer(when, callback, args, self, context)
        timer.own(self.machine)
        heapq.heappush(self._scheduled, timer)  # type: ignore[attr-defined]
        return timer

    def _call_soon(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> asyncio.Handle:
        """Queue a callback. A task's step belongs to the task's machine, and not to the machine that wakes it."""
        task = getattr(callback, "__self__", None)
        if type(task) is OwnedTask:
            machine = task.machine
        else:  # another thread has nothing to do with the machine that happens to run
            machine = self.machine if self._thread_id == threading.get_ident() else None  # type: ignore[attr-defined]
        if machine is None:
            handle = asyncio.Handle(callback, args, self, context)
        else:
            handle = OwnedCallback(callback, args, self, context)
            handle.machine = machine
        self._ready.append(handle)  # type: ignore[attr-defined]
        if type(task) is OwnedTask and task.after_step is not None:
            self._ready.append(asyncio.Handle(task.after_step, (task,), self))  # type: ignore[attr-defined]
        return handle

    def _write_to_self(self) -> None:
        # This wakes the selector, which is needed only from another thread.
        if self._thread_id != threading.get_ident():  # type: ignore[attr-defined]
            super()._write_to_self()  # type: ignore[misc]

    async def _create_connection_transport(self, sock: Any, *arguments: Any, **options: Any) -> Any:
        """Create a client's transport, and record its writes. The selector sees no write that succeeds at once."""
        transport, protocol = await super()._create_connection_transport(sock, *arguments, **options)  # type: ignore[misc]

        def tracked_write(write: Callable[[Any], None], data: Any) -> None:
            self._virtual_selector.external_sockets.on_written(sock.fileno())
            write(data)

        transport.write = functools.partial(tracked_write, transport.write)
        transport.writelines = functools.partial(tracked_write, transport.writelines)
        return transport, protocol

    def poll_rarely(self) -> None:
        """Poll sockets and pipes only rarely while callbacks are ready, which makes a long simulation faster."""
        self._virtual_selector.polls_rarely = True

    def create_future(self) -> "asyncio.Future[Any]":
        """Return a future whose hash, and hence its order in a set, does not depend on its memory address."""
        future: NumberedFuture = NumberedFuture(loop=self)
        future.number = next(self._numbers)
        if (creator := sys._getframe(1)).f_code.co_name in CREATOR_NAMES:
            self._virtual_selector.external_threads.on_future(future, creator)
        return future

    def _make_task(self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> "asyncio.Task[Any]":
        return OwnedTask(work, next(self._numbers), self.machine, loop=self, **options)

    def use_seeded_ids(self, seed: object, wall: Callable[[], float]) -> None:
        """Make fdn's ids deterministic until this loop closes: they derive from `wall` and all seeds given so far."""
        self._ids = random.Random(f"{self._ids and self._ids.getrandbits(64)} {seed}")
        use_sources((self._ids.randbytes, wall))
        seed_ids(self._ids.getrandbits(128))

    def close(self) -> None:
        """Close the loop, and restore the system's randomness and clock as the source of fdn's ids."""
        if self._ids is not None:
            self._ids = None
            use_sources()
            seed_ids()
        super().close()

    def advance_clock(self, seconds: float) -> None:
        """Advance the clock without running anything, as if the process had been stopped or not scheduled."""
        self._virtual_selector.now += seconds

    async def sleep_uncharged(self, seconds: float) -> None:
        """Sleep, and then add the sleep's processor time to the budget `busy_s_max`."""
        began = time.thread_time()
        await asyncio.sleep(seconds)
        self._virtual_selector.cpu_deadline += time.thread_time() - began

    def keep_real_time(self, needs: Callable[[], object]) -> None:
        """While `needs()` is true and the loop waits for a thread, run the clock at real speed."""
        self._virtual_selector.needs_real_time.append(needs)

    @contextlib.contextmanager
    def hold_clock(self, *, real_speed: bool, function: str = "") -> Iterator[None]:
        """While the block waits for another process, stop the clock, or run it at real speed.

        Args:
            function: The name of the application's function that runs on a thread meanwhile. The clock stops only
                until that thread counts as slow.
        """
        hold = self.machine, real_speed
        waits = [_ThreadWait(self.machine)] if function else []
        self._virtual_selector.holds.append(hold)
        self._virtual_selector.thread_waits += waits
        try:
            yield
        finally:
            self._virtual_selector.holds.remove(hold)
            for wait in waits:
                self._virtual_selector.thread_waits.remove(wait)

    def run_in_executor(
        self, executor: concurrent.futures.Executor | None, func: Callable[[*_Ts], _T], *args: *_Ts
    ) -> "asyncio.Future[_T]":
        """Run a job on a thread. Virtual time does not pass until its result has arrived, unless a node's job is slow.

        The loop blocks on fdn's own jobs, so that the speed of a thread cannot change the order of events.
        """
        wait = None
        if executor is not None and (executor is EXECUTOR or isinstance(executor, DiskExecutor)):
            self._check_closed()  # type: ignore[attr-defined]
            # A simulated disk runs the job itself.
            if (disk := disk_of(executor, self.machine)) is not None:
                return disk.run(executor, functools.partial(func, *args))
            job = executor.submit(func, *args)
            self._slow_jobs = {each for each in self._slow_jobs if not each.done()}
            if not self._slow_jobs:  # a test may block a disk job, and this job may be queued behind it
                self._slow_jobs = concurrent.futures.wait([job], _JOB_S_MAX).not_done
            future = asyncio.wrap_future(job, loop=self)
        else:
            future = super().run_in_executor(executor, func, *args)
            if self.machine or ORIGIN.get():
                self._virtual_selector.thread_waits.append(wait := _ThreadWait(None))
        self._virtual_selector.pending_threads += 1
        # An empty context: the callback must not keep the caller's context alive.
        future.add_done_callback(functools.partial(self._on_thread_done, wait), context=contextvars.Context())
        return future

    async def shutdown_default_executor(self, *arguments: Any) -> None:
        """Shut down the default executor. Virtual time does not pass while the loop waits for its threads."""
        self._virtual_selector.pending_threads += 1
        try:
            await super().shutdown_default_executor(*arguments)
        finally:
            self._virtual_selector.pending_threads -= 1

    def _on_thread_done(self, wait: _ThreadWait | None, future: "asyncio.Future[Any]") -> None:
        if wait is not None:
            self._virtual_selector.thread_waits.remove(wait)
        self._virtual_selector.pending_threads -= 1


def virtual(test: Callable[_P, Awaitable[None]]) -> Callable[_P, None]:
    """Run an async test in virtual time. An exception in a loop callback fails the test.

    ```python
    @fdn.testing.virtual
    async def test_an_hour_passes() -> None:
        await asyncio.sleep(3600)
    ```
    """

    @functools.wraps(test)
    def run(*arguments: _P.args, **keywords: _P.kwargs) -> None:
        faults: list[dict[str, Any]] = []

        async def watched() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
            clock_var.set(asyncio.get_running_loop().time)
            await test(*arguments, **keywords)

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(watched())
        assert not faults, f"callbacks failed: {faults}"

    return run


async def until(condition: Callable[[], object], what: str = "", timeout_s: Duration = 60.0) -> None:
    """Wait in virtual time until `condition()` is true. If it returns a coroutine, the coroutine's result counts.

    Raises:
        AssertionError: The condition stayed false for `timeout_s` virtual seconds.
    """
    timeout_s = to_seconds("timeout_s", timeout_s, required=True)
    loop = asyncio.get_running_loop()
    gives_up_at = loop.time() + timeout_s
    while not await _awaited(condition(), gives_up_at):
        assert loop.time() < gives_up_at, f"not within {timeout_s:g} virtual seconds: {what or condition}"
        await asyncio.sleep(0.005)


async def _awaited(value: object, gives_up_at: float) -> object:
    """Return a value, or the result of a coroutine. A coroutine that still runs at `gives_up_at` gives False."""
    if not inspect.iscoroutine(value):
        return value
    try:
        async with asyncio.timeout_at(gives_up_at) as limit:
            return await value
    except TimeoutError:
        if limit.expired():
            return False
        raise
