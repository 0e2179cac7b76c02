"""Durable subscriptions for programs with threads. The consumer runs on an event loop, and its handler on a thread."""

import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import os
import queue
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

from fdn.client.port import ClientPort
from fdn.errors import ConfigError, Error
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.background import as_future, done_within, start_task
from fdn.scopes.interruptions import cannot_wait, is_in_signal_handler, start_daemon
from fdn.services.streams.consumers.clients import client_subscription
from fdn.services.streams.consumers.event import DurableEvent
from fdn.services.streams.consumers.readers import origin_var, thread_var
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.values.durations import NO_LIMIT_S, Duration
from fdn.warnings.state import LOOP_ACKNOWLEDGES

__all__ = ("BlockingDurableSubscription", "subscribe_client", "subscribe_node")

T = TypeVar("T")
_LEFT_S: Final = 1.0  # how long a thread keeps the event at which it has left its loop, so that it can still fail it
_ABORT_S: Final = 1.0  # how long a client's close waits for the threads that have events
_local = threading.local()


class _ThreadReader:
    """A thread as a subscription's `Reader`. Each job of a `ThreadPoolExecutor` counts as a thread of its own."""

    def __init__(self, job: "concurrent.futures.Future[Any] | None") -> None:
        self._error: BaseException | None = None
        self._callbacks: dict[Callable[[Any], object], asyncio.AbstractEventLoop] = {}
        # the last `for` loop of this thread over each subscription; the reference is dead once the loop is left
        self.loops: weakref.WeakKeyDictionary[DurableSubscription[Any], weakref.ref[Any]] = weakref.WeakKeyDictionary()
        self._is_job = job is not None
        if job is not None:
            self._token: weakref.ref[Any] = weakref.ref(job)
            job.add_done_callback(self._on_job_done)
            return
        thread = threading.current_thread()
        _local.token = set()  # Python frees it when the thread ends
        self._token = weakref.ref(_local.token, lambda _: self._notify())
        # `threading.excepthook` would not do, because the program may replace it.
        if (report := getattr(thread, "_invoke_excepthook", None)) is not None:
            vars(thread)["_invoke_excepthook"] = functools.partial(self._on_raised, report)

    @classmethod
    def current(cls) -> "_ThreadReader":
        reader: _ThreadReader | None = getattr(_local, "reader", None)
        if reader is None or (reader._is_job and reader.done()):
            reader = _local.reader = cls(_current_job())
        return reader

    def done(self) -> bool:
        return self._error is not None or self._token() is None or self._finished_job() is not None

    def cancelled(self) -> bool:
        return not isinstance(self.exception(), Exception | None)

    def exception(self) -> BaseException | None:
        job = self._finished_job()
        return self._error if job is None else job.exception()

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None:
        self._callbacks[callback] = asyncio.get_running_loop()

    def remove_done_callback(self, callback: Callable[[Any], object], /) -> None:
        self._callbacks.pop(callback, None)

    def _finished_job(self) -> "concurrent.futures.Future[Any] | None":
        # A future wakes its waiters before it runs `_on_job_done`.
        job = self._token() if self._is_job else None
        return job if job is not None and job.done() else None

    def _on_job_done(self, job: "concurrent.futures.Future[Any]") -> None:
        self._error = job.exception()
        self._notify()

    def _on_raised(self, report: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
        self._error = sys.exception()
        self._notify()
        report(thread)

    def _notify(self) -> None:
        for callback, loop in self._callbacks.copy().items():
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(callback, self)


def _current_job() -> "concurrent.futures.Future[Any] | None":
    """Return the future of the `ThreadPoolExecutor` job that this thread runs. Only the pool's own frame knows it.

    That frame is private to CPython. Without it, the result is None, and the jobs of one thread count as one reader.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_qualname != "_WorkItem.run":
        frame = frame.f_back
    return getattr(frame and frame.f_locals.get("self"), "future", None)


class _LoopIterator(Generic[T]):
    """The iterator of one `for` loop. Python frees it when the thread leaves the loop."""

    def __init__(self, events: "BlockingDurableSubscription[T]") -> None:
        self._events = events
        self._key = object()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._events, name)  # programs use the result of `iter` as the subscription

    def __enter__(self) -> "BlockingDurableSubscription[T]":
        return self._events

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._events.__exit__(kind, error, traceback)

    def __iter__(self) -> Iterator[DurableEvent[T]]:
        return iter(self._events)

    def __next__(self) -> DurableEvent[T]:
        if (event := self._events._read(NO_LIMIT_S, self._key)) is None:
            raise StopIteration
        return event

    def __del__(self) -> None:
        try:  # the interpreter's exit may have cleared `contextlib`
            self._events._subscription._loop.call_soon_threadsafe(self._events._on_loop_left, self._key)
        except RuntimeError:
            pass  # the event loop has closed


class BlockingDurableSubscription(Generic[T]):
    """Blocking form of `fdn.DurableSubscription`. Any thread may close it.

    Threads that loop over it side by side each acknowledge only their own event, as tasks do.
    """

    pattern: str  # the subject or pattern
    durable: str  # the name of the group
    handled: int  # events that this consumer has finished
    failed: int  # runs that raised, and payloads that did not fit
    error: Exception | None  # the reason why the subscription has stopped by itself
    pending: int  # events that this consumer holds and has not finished
    closed: bool  # whether the subscription has ended
    problem: str  # the reason why the subscription gets no events, or empty

    def __init__(
        self, subscription: DurableSubscription[T], threads: WorkerThreads, wait_obstacle: Callable[[], str] = str
    ) -> None:
        self._client_obstacle = wait_obstacle
        self._subscription = subscription
        self._pid = os.getpid()
        self._has_ended = False
        # The calls for which threads wait. A signal's exception could leave the lock of a future taken.
        self._calls: set[queue.SimpleQueue[asyncio.Task[Any] | None]] = set()
        self._last_reads = subscription._last_reads
        self._watching = as_future(subscription._ended.wait())
        self._watching.add_done_callback(lambda _: threads.end())
        self._watching.add_done_callback(self._on_ended)

    # The attributes annotated above are read from the subscription. Type checkers must not see this, or they would
    # accept any name.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name in BlockingDurableSubscription.__annotations__:
                return getattr(self._subscription, name)
            raise AttributeError(name)

    def __repr__(self) -> str:
        return f"<blocking {self._subscription!r}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._pid == os.getpid():
            self._run_on_loop(lambda: self._subscription.__aexit__(kind, error, traceback))

    def __iter__(self) -> Iterator[DurableEvent[T]]:
        # read in the caller's thread, because the loop's thread cannot see its exception
        is_after_error = isinstance(sys.exception(), Exception)
        self._run_on_loop(lambda: self._subscription._begin_loop(is_after_error))
        thread, iterator = _ThreadReader.current(), _LoopIterator(self)
        thread.loops[self._subscription] = weakref.ref(iterator)
        self._warn_of_withheld_event(thread)
        return iterator

    def __next__(self) -> DurableEvent[T]:
        if (event := self.next(NO_LIMIT_S)) is None:
            raise StopIteration
        return event

    def next(self, timeout: Duration) -> DurableEvent[T] | None:
        """Acknowledge the last event. Return the next event, or None after `timeout` or after `close`."""
        return self._read(timeout, None)

    def mark_handled(self) -> None:
        """Acknowledge the last event without requesting the next one, for example before `break`."""
        self._run_on_loop(self._subscription.mark_handled)

    def mark_failed(self, error: BaseException) -> None:
        """Fail the last event, as a handler does by raising `error`."""
        self._run_on_loop(lambda: self._subscription.mark_failed(error))

    def close(self) -> None:
        """Let the running handler finish, and give all other events back. Repeated calls are harmless.

        The loop of another thread gets 5 s to finish its event, which goes back unless that thread marks it.
        So does a loop that a signal handler has interrupted: the signal handler's call only begins the close.
        """
        if self._pid != os.getpid():
            return
        if self._wait_obstacle() and not self._has_ended and not sys.is_finalizing():
            start_daemon("fdn-durable-close", self.close)
        elif is_in_signal_handler():
            self._run_on_loop(self._close_for_signal)
        else:
            self._run_on_loop(self._subscription.close)

    def drain(self) -> None:
        """Alias of `close`, which loses no event."""
        self.close()

    def wait_closed(self) -> None:
        """Wait until the subscription has ended. Raises `error` if it has stopped by itself."""
        self._run_on_loop(self._subscription.wait_closed)
        if self._subscription.error is not None:
            raise self._subscription.error

    def _warn_of_withheld_event(self, thread: _ThreadReader) -> None:
        """Warn if the thread has left a loop over another subscription of the group, and still holds its event.

        The program may still mark that event, so it cannot go back to the group.
        """
        for earlier, loop in list(thread.loops.items()):
            is_left = loop() is None and earlier.durable == self.durable and earlier.pattern == self.pattern
            if is_left and not earlier.closed and thread in earlier._owners.copy().values():
                detail = "it withholds the event at which its loop was left, until it or its node or client is closed"
                place = f"an earlier subscription to the durable group {self.durable}"
                earlier._port.warnings.warn(LOOP_ACKNOWLEDGES, place, detail)

    def _read(self, timeout: Duration, loop_key: object) -> DurableEvent[T] | None:
        """Request the next event, for the `for` loop with `loop_key`, or for none."""
        origin_var.set(_ThreadReader.current())
        event: DurableEvent[T] | None = self._run_on_loop(functools.partial(self._next, timeout, loop_key))
        if event is None and self._subscription.error is not None:
            raise self._subscription.error
        return event

    async def _next(self, timeout: Duration, loop_key: object) -> DurableEvent[T] | None:
        subscription = self._subscription
        looping = (subscription._owners.get(task) for key, task in self._last_reads.items() if key is not loop_key)
        if any(it is not None and it is not thread_var.get() for it in looping):
            subscription._is_shared = True
        if loop_key is not None:
            self._last_reads[loop_key] = asyncio.current_task()
        return await subscription.next(timeout)

    def _on_loop_left(self, loop_key: object) -> None:
        if (task := self._last_reads.pop(loop_key, None)) in self._subscription._owners:
            self._subscription._loop.call_later(_LEFT_S, self._subscription._on_loop_left, task)

    async def _close_for_signal(self) -> None:
        if thread_var.get() in self._subscription._owners.values():
            self._subscription._stop()
        else:
            await self._subscription.close()

    def _on_ended(self, watching: object) -> None:
        self._has_ended = True
        for call in self._calls.copy():
            call.put(None)

    def _is_over(self) -> bool:
        return self._has_ended or self._subscription._loop.is_closed() or sys.is_finalizing()

    def _abort(self) -> None:
        self._run_on_loop(self._abort_on_loop)

    async def _abort_on_loop(self) -> None:
        subscription = self._subscription
        if subscription._running and not subscription._is_in_handler:
            subscription._add_closer()
            subscription._stop()
            await done_within(_ABORT_S, subscription._ended.wait())  # nothing can cancel a thread
            if subscription._handler is not None and subscription._running:
                subscription._warn_still_running()
        await subscription._abort()

    def _wait_obstacle(self) -> str:
        is_own_loop = asyncio._get_running_loop() is self._subscription._loop
        return "it runs on the subscription's own loop" if is_own_loop else self._client_obstacle()

    def _run_on_loop(self, act: Callable[[], Any]) -> Any:
        """Run `act` on the subscription's loop, and return its result.

        Return None if the subscription has ended, because its loop may end with it.
        """
        if self._pid != os.getpid():
            raise Error("this subscription was made before a fork", hint="subscribe again in the child")
        if self._is_over():
            return None
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        loop, thread = self._subscription._loop, _ThreadReader.current()
        call: queue.SimpleQueue[asyncio.Task[Any] | None] = queue.SimpleQueue()
        begun: list[asyncio.Task[Any]] = []

        async def there() -> Any:
            thread_var.set(thread)
            result = act()
            return await result if inspect.isawaitable(result) else result

        def on_done(task: "asyncio.Task[Any]") -> None:
            if not task.cancelled():
                task.exception()  # otherwise asyncio would log it, if the thread waits no longer
            call.put(task)

        def begin() -> None:
            begun.append(start_task(there(), loop))
            begun[0].add_done_callback(on_done)

        def abandon() -> None:
            if begun:
                self._subscription._abandon(begun[0])

        try:
            self._calls.add(call)  # before the check, so that the end cannot miss the call
            try:
                loop.call_soon_threadsafe(begin)
            except RuntimeError:
                if not loop.is_closed():
                    raise
            task = None if self._is_over() else call.get()
            self._calls.discard(call)
            return None if task is None or task.cancelled() else task.result()
        except BaseException:  # a signal handler may have raised, so the program never gets the result
            self._calls.discard(call)
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(abandon)
            raise


async def subscribe_node(node: Any, pattern: str, handler: Any, **options: Any) -> BlockingDurableSubscription[Any]:
    """Subscribe on the loop of a blocking node's `fdn.Node`."""
    threads = WorkerThreads(f"fdn-sync-{pattern}")
    opening = node._subscribe_durably(pattern, _threaded(handler, threads), takes_event=True, **options)
    return BlockingDurableSubscription(await opening, threads)


def subscribe_client(client: Any, pattern: str, handler: Any, **options: Any) -> BlockingDurableSubscription[Any]:
    """Subscribe for a blocking client, on an event loop that lasts as long as the subscription."""
    threads = WorkerThreads(f"fdn-sync-{pattern}")
    opened: concurrent.futures.Future[BlockingDurableSubscription[Any]] = concurrent.futures.Future()

    async def run() -> None:
        try:
            port = _ThreadedPort(client, threads)
            inner = await client_subscription(port, lambda _: None, pattern, _threaded(handler, threads), **options)
        except Exception as error:
            threads.end()
            opened.set_exception(error)
            return
        subscription = BlockingDurableSubscription(inner, threads, client._wait_obstacle)
        client._durable_subscriptions.add(subscription)
        opened.set_result(subscription)
        await subscription._watching
        client._durable_subscriptions.discard(subscription)

    client._operations.closed = False  # a new subscription reconnects, as every new request does
    threading.Thread(target=asyncio.run, args=(run(),), name=f"fdn-durable-{pattern}", daemon=True).start()
    return opened.result()


class _ThreadedPort(ClientPort):
    """Lets an event loop use a blocking client."""

    def __init__(self, client: Any, threads: WorkerThreads) -> None:
        super().__init__(client)
        self._threads = threads

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        # `steps` describes the request, and `_run_steps` carries it out. That blocks, so it runs on a thread.
        steps = self.client._operations.request_if_open(name, payload, timeout_s)
        return await on_thread(self._threads, self.client._run_steps, steps)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def _threaded(handler: Any, threads: WorkerThreads) -> Callable[..., Awaitable[Any]] | None:
    if handler is not None and (inspect.iscoroutinefunction(handler) or not callable(handler)):
        raise ConfigError(f"handler={handler!r}", hint="pass a plain function: it runs on a thread")
    return None if handler is None else functools.partial(on_thread, threads, _run_handler, handler)


def _run_handler(handler: Callable[[DurableEvent[Any]], object], event: DurableEvent[Any]) -> None:
    result = handler(event)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler has returned a coroutine, which nothing awaits; pass a plain function")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        function = inspect.unwrap(handler)  # a plain function may return a generator after its work
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("the handler is a generator, so its body has not run")
