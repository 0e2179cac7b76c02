"""Durable subscriptions for programs with threads. The consumer runs on an event loop, and its handler on a thread."""

from __future__ import annotations  # puts the declared fields into `vars(cls)`, where the release's guard finds them

import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.client.port import ClientPort
from fdn.errors import ConfigError, Error
from fdn.receiving.cursor import return_own
from fdn.receiving.delivery import Outcome
from fdn.receiving.on_threads import OnThreads
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.background import as_future
from fdn.scopes.interruptions import cannot_wait, is_in_signal_handler, start_daemon
from fdn.services.streams.consumers.clients import client_subscription
from fdn.services.streams.consumers.event import DurableEvent
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.sync.loop_calls import LoopCall

__all__ = ("BlockingDurableSubscription", "subscribe_client", "subscribe_node")

T = TypeVar("T")


class BlockingDurableSubscription(OnThreads[DurableEvent[T]]):
    """Blocking form of `fdn.DurableSubscription`. Any thread may close it."""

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
        super().__init__()
        self._has_handler = subscription._has_handler
        self._retries = subscription._retries
        self._client_obstacle = wait_obstacle
        self._subscription = subscription
        self._is_ended = False
        self._calls: set[LoopCall[Any]] = set()  # those for which threads wait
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

    def close(self) -> None:
        """Let the running handler finish, and give all other events back. Repeated calls are harmless.

        Another thread's loop body or `with event:` counts as a handler. Any other holder of an event gets 5 s.
        A signal handler's call only begins the close, so that the interrupted thread can finish its event.
        """
        subscription = self._subscription
        if self._pid != os.getpid():
            return
        if self._wait_obstacle() and not self._is_over():
            start_daemon("fdn-durable-close", self.close)
        elif is_in_signal_handler() and subscription._unsettled:
            subscription._call(subscription._stop)
        else:
            subscription._is_shut = True
            return_own(self)
            self._run_on_loop(subscription.close)

    def drain(self) -> None:
        """Alias of `close`, which loses no event."""
        self.close()

    def wait_closed(self) -> None:
        """Wait until the subscription has ended. Raises `error` if it has stopped by itself."""
        self._run_on_loop(self._subscription.wait_closed)
        if self._subscription.error is not None:
            raise self._subscription.error

    @property
    def _source(self) -> DurableSubscription[T]:
        return self._subscription

    def _take_ready(self) -> None:
        return None  # a fetched event would go stale, so each read is a round trip

    async def _next(self, timeout_s: float, wanted: int = 1) -> Any:
        async def take(found: list[Any]) -> None:
            if (event := await self._subscription._next(timeout_s, wanted)) is not None:
                found.append(event)

        return next(iter(self._read(take)), None)

    async def _fill(self, batch: list[Any], size: int, timeout_s: float) -> bool:
        batch += (events := self._read(lambda found: self._subscription._fill(found, size - len(batch), timeout_s)))
        return bool(events)

    def _read(self, take: Callable[[list[Any]], Coroutine[Any, Any, object]]) -> list[Any]:
        """Return the events that `take` adds to a list. They go back if a signal handler's exception ends the wait."""
        found: list[Any] = []

        def give_back() -> None:
            for event in found:
                event._deliveries[0].settle(Outcome.UNREAD)

        try:
            self._run_on_loop(lambda: take(found))
        except BaseException:
            with contextlib.suppress(RuntimeError):  # the loop has closed
                if self._pid == os.getpid():
                    self._subscription._loop.call_soon_threadsafe(give_back)  # it follows the call's cancellation
            raise
        if not found and self._subscription.error is not None:
            raise self._subscription.error
        return found

    def _on_ended(self, watching: object) -> None:
        self._is_ended = True
        for call in self._calls.copy():
            call.end()

    def _is_over(self) -> bool:
        return self._is_ended or self._subscription._loop.is_closed() or sys.is_finalizing()

    def _abort(self) -> None:
        self._run_on_loop(self._subscription._abort)

    def _wait_obstacle(self) -> str:
        is_own_loop = asyncio._get_running_loop() is self._subscription._loop
        return "it runs on the subscription's own loop" if is_own_loop else self._client_obstacle()

    def _run_on_loop(self, make: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run a coroutine on the subscription's loop, and return its result.

        Return None if the subscription has ended, because its loop may end with it.
        """
        if self._pid != os.getpid():
            raise Error("this subscription was made before a fork", hint="subscribe again in the child")
        if self._is_over():
            return None
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        call, loop = LoopCall(make), self._subscription._loop
        try:
            self._calls.add(call)  # before the check, so that the end cannot miss the call
            call.start(loop)
            if not self._is_over():
                call.wait(None)
            return call.result() if call.has_result else None
        except BaseException:  # a signal handler may have raised
            call.cancel(loop)
            raise
        finally:
            self._calls.discard(call)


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
