"""The blocking form of an `fdn.Client` that runs on an event loop. Both forms share one id and one connection.

An app's lifespans, interceptors and `async def` handlers need a loop. So `fdn.sync.Client(app=)` is this class, with a
loop on a thread of its own. A handler on a thread also gets its asyncio client in this form.
"""

import asyncio
import contextlib
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Self, TypeVar

from fdn.client import client as asyncio_client
from fdn.client.awaitables import resolved
from fdn.client.client_operations import Steps
from fdn.client.client_stops import DRAIN_S
from fdn.client.receivers import closed_meanwhile
from fdn.client.services import BLOCKING_CONCURRENCY
from fdn.client.serving import ClientJob, ServedName, own_service_var
from fdn.errors import Error
from fdn.receiving.cursor import finish_readers, holds_event
from fdn.receiving.on_threads import run_at_once
from fdn.receiving.source import own_subscription_var
from fdn.runner.slot_lending import holding_var, wait_in_slices
from fdn.scopes.interruptions import cannot_wait, is_in_signal_handler, lending_logging_lock, start_daemon
from fdn.scopes.process_exits import run_loop
from fdn.sync.client import Client
from fdn.sync.client_streams import ClientService, ClientStream
from fdn.sync.deferred_sends import DeferredSends
from fdn.sync.log_queue import LogQueue
from fdn.sync.loop_calls import LoopCall, threads_in_logging
from fdn.sync.node_streams import iterate_on_thread
from fdn.sync.readers import BlockingStream
from fdn.values.durations import Duration

__all__ = ("LoopClient",)

T = TypeVar("T")


class LoopClient(Client):
    """Runs the operations of `fdn.sync.Client` on the loop of `_inner`, whose state it reads as its own."""

    def __init__(self, *seeds: str, **options: Any) -> None:
        self._attach(asyncio_client.Client(*seeds, **options))
        vars(self._inner)["_blocking_form"] = self
        self._owns_loop = True

    @classmethod
    def _wrap(cls, inner: asyncio_client.Client) -> Self:
        blocking = object.__new__(cls)
        blocking._attach(inner)
        return blocking

    def _attach(self, inner: asyncio_client.Client) -> None:
        self._inner = inner
        self._owns_loop = False
        self._own_loop: tuple[asyncio.AbstractEventLoop, asyncio.Event, threading.Thread] | None = None
        self._starting = threading.Lock()
        self._calls: set[LoopCall[Any]] = set()  # the calls for which threads wait
        self._group_readers = weakref.WeakSet()
        self._log = LogQueue()
        self._deferred = DeferredSends(self._log, "fdn.client")

    # The base class has defaults for these, which would hide those of `_inner`.
    _app_run = property(lambda self: self._inner._app_run)
    _interceptors = property(lambda self: self._inner._interceptors)
    _dispatch = property(lambda self: self._inner._dispatch)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Leave the end to the inner client."""

    # -- life cycle

    def connect(self, *, wait: Duration = 0.0) -> None:
        self._inner._check_process()
        with self._starting:
            if self._owns_loop and self._own_loop is None:
                started = threading.Event()
                threading.Thread(target=self._run_loop, args=(started,), name="fdn-client-app", daemon=True).start()
                started.wait()
        try:
            self._do(lambda: self._inner.connect(wait=wait))
        except BaseException:
            if self._owns_loop:
                self.close()
            raise

    def close(self) -> None:
        if self._pid != os.getpid() or sys.is_finalizing() or self._running_loop() is None:
            return
        is_own_handler = getattr(own_subscription_var.get(), "_client", None) is self
        if self._wait_obstacle() or is_own_handler or (holds_event() and is_in_signal_handler()):
            start_daemon("fdn-client-close", self.close)
            return
        self._deferred.wait_all(self)
        groups = (*self._group_readers.copy(), *self._durable_subscriptions.copy())
        run_at_once(lambda: finish_readers(*(it for it in groups if not it._has_handler), work_s=DRAIN_S))
        for subscription in list(self._durable_subscriptions):
            (subscription.close if subscription._has_handler else subscription._abort)()
        with contextlib.suppress(Error):  # another thread has closed the client first
            self._do(self._inner.close)
        # A handler's close goes on in the background, and needs the loop.
        if not self._inner._is_app_running and (own_loop := self._own_loop) is not None:
            loop, ended, thread = own_loop
            with contextlib.suppress(RuntimeError):  # another thread has ended the loop
                loop.call_soon_threadsafe(ended.set)
            thread.join()

    def wait_stopped(self) -> None:
        try:
            self._do(self._inner.wait_stopped)
        except Error as error:
            if "closed_meanwhile" not in error.facts:
                raise

    def _run_loop(self, started: threading.Event) -> None:
        async def until_ended() -> None:
            self._own_loop = asyncio.get_running_loop(), (ended := asyncio.Event()), threading.current_thread()
            started.set()
            await ended.wait()

        try:
            run_loop(until_ended())
        finally:
            self._own_loop = None
            for call in self._calls.copy():
                call.end()

    # -- the methods that the interceptors see

    def call(self, *arguments: Any, **options: Any) -> Any:
        return self._do(lambda: self._inner.call(*arguments, **_with_async_items(options)))

    def call_all(self, *arguments: Any, **options: Any) -> Any:
        return self._do(lambda: self._inner.call_all(*arguments, **options))

    def stream(self, *arguments: Any, **options: Any) -> Any:
        return _LoopStream(self._inner.stream(*arguments, **_with_async_items(options)), self)

    def cast(self, target: str, payload: Any = ..., **options: Any) -> None:
        self._send_one_way("cast", self._inner.cast, target, payload, options)

    def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        for payload in payloads:
            self.cast(target, payload)

    def publish(self, subject: str, payload: Any = ..., **options: Any) -> Any:
        return self._send_one_way("event", self._inner.publish, subject, payload, options)

    def _send_one_way(self, kind: str, method: Any, target: str, payload: Any, options: dict[str, Any]) -> Any:
        def send(value: Any) -> Any:
            return self._do(lambda: method(target, value, **options))

        needs_result = bool(options.get("id") is not None or options.get("durable") or options.get("confirm"))
        return self._deferred.send(self, kind, target, payload, send, needs_result=needs_result)

    def serve(self, name: str, target: Any, **options: Any) -> ClientService:
        options["threads"] = options.get("threads") or options.get("concurrency") or BLOCKING_CONCURRENCY
        return ClientService(self, self._do(lambda: resolved(self._inner.serve(name, target, **options)))._service)

    def work(self, task: Callable[..., Any]) -> ClientService:
        return ClientService(self, self._do(lambda: self._inner.work(task))._service)

    # -- the driver

    def _running_loop(self) -> asyncio.AbstractEventLoop | None:
        loop = self._inner._loop if (own := self._own_loop) is None else own[0]
        return None if loop is None or loop.is_closed() else loop

    def _do(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the loop, with the context of this thread, and wait for its result."""
        self._check_process()
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        if self._deferred.queued:
            self._deferred.wait_own(self)
        call = LoopCall(make)
        try:
            self._calls.add(call)  # before the check, so that the end of the loop cannot miss the call
            if (loop := self._running_loop()) is None:
                raise _not_running()
            try:
                call.start(loop)
                if holding_var.get() is not None:  # a timeout reaches a task's thread only between two blocking calls
                    wait_in_slices(call.wait, math.inf)
                else:
                    with lending_logging_lock():
                        call.wait(None)
            except BaseException:
                call.cancel(loop)
                raise
            if not call.has_result:
                raise closed_meanwhile()
            return call.result()
        finally:
            self._calls.discard(call)

    def _run_steps(self, steps: Steps[T]) -> T:
        if self._operations.closed and self._app is not None and not self._inner._is_app_running:
            try:
                next(steps)  # a read of an ended subscription needs no loop
            except StopIteration as done:
                result: T = done.value
                return result
            self._operations.closed = True
            raise _not_running()
        return self._do(lambda: self._inner._run_steps(steps))

    def _run_now(self, function: Callable[..., T], *arguments: Any) -> T:
        run: Callable[..., T] = self._inner._run_now
        if (loop := self._running_loop()) is None or asyncio._get_running_loop() is loop:
            return run(function, *arguments)
        return self._do(lambda: _called(run, function, *arguments))

    def _postpone(self, work: Callable[[], object]) -> None:
        self._inner._from_finalizer(lambda it: it(), work)

    def _check_process(self) -> None:
        self._inner._check_process()

    def _wait_obstacle(self) -> str:
        if (loop := self._running_loop()) is not None and asyncio._get_running_loop() is loop:
            return "it runs on the client's own loop"
        return "the interpreter has ended its threads; use `atexit`" if sys.is_finalizing() else ""

    def _is_stalled(self, timeout_s: float = 0.0) -> bool:
        return bool(threads_in_logging())

    def _runners(self) -> dict[ClientJob, Any]:
        return self._inner._runners().copy()

    def _own_service(self) -> ServedName | None:
        title = own_service_var.get()
        return next((job.service for job in self._runners() if job.service.title is title), None)


class _LoopStream(ClientStream[Any]):
    def __init__(self, stream: Any, client: LoopClient) -> None:
        self.target = stream.target

        def close(aclose: Callable[[], Coroutine[Any, Any, None]]) -> None:
            with contextlib.suppress(Error):  # the client's close has ended the stream
                client._do(aclose)

        BlockingStream.__init__(self, stream, client._do, close)


def _not_running() -> Error:
    return Error("this client does not run", hint="connect it first, or use `with`", closed_meanwhile=True)


async def _called(function: Callable[..., T], *arguments: Any) -> T:
    return function(*arguments)


def _with_async_items(options: dict[str, Any]) -> dict[str, Any]:
    """Move a request stream to a thread, because its iterator may block."""
    return options if options.get("items") is None else options | {"items": iterate_on_thread(iter(options["items"]))}
