"""Durable subscriptions for programs with threads. The consumer runs on an event loop, and its handler on a thread."""

import asyncio
import concurrent.futures
import functools
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from fdn.client.port import ClientPort
from fdn.errors import ConfigError
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.background import as_future
from fdn.scopes.interruptions import cannot_wait, start_daemon
from fdn.services.streams.consumers.clients import client_subscription
from fdn.services.streams.consumers.event import DurableEvent
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.values.durations import NO_LIMIT_S, Duration

__all__ = ("BlockingDurableSubscription", "subscribe_client", "subscribe_node")

T = TypeVar("T")


class BlockingDurableSubscription(Generic[T]):
    """Blocking form of `fdn.DurableSubscription`. Read it from one thread; any thread may close it."""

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
        # resolved when the subscription has ended, so that other threads can wait for that
        self._ended: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self._watching = as_future(subscription._ended.wait())
        self._watching.add_done_callback(lambda _: threads.end())
        self._watching.add_done_callback(self._ended.set_result)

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
        self._run_on_loop(lambda: self._subscription.__aexit__(kind, error, traceback))

    def __iter__(self) -> Self:
        # read in the caller's thread, because the loop's thread cannot see its exception
        is_after_error = isinstance(sys.exception(), Exception)
        self._run_on_loop(lambda: self._subscription._begin_loop(is_after_error))
        return self

    def __next__(self) -> DurableEvent[T]:
        if (event := self.next(NO_LIMIT_S)) is None:
            raise StopIteration
        return event

    def next(self, timeout: Duration) -> DurableEvent[T] | None:
        """Acknowledge the last event. Return the next event, or None after `timeout` or after `close`."""
        event: DurableEvent[T] | None = self._run_on_loop(lambda: self._subscription.next(timeout))
        if event is None and self._subscription.error is not None:
            raise self._subscription.error
        return event

    def mark_handled(self) -> None:
        """Acknowledge the last event without requesting the next one, for example before `break`."""
        self._run_on_loop(self._subscription.mark_handled)

    def mark_failed(self, error: BaseException) -> None:
        """Fail the last event, as a handler does by raising `error`."""
        self._run_on_loop(lambda: self._subscription.mark_failed(error))

    def close(self) -> None:
        """Let the running handler finish, and give all other events back. Repeated calls are harmless."""
        if self._wait_obstacle() and not self._ended.done() and not sys.is_finalizing():
            start_daemon("fdn-durable-close", self.close)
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

    def _abort(self) -> None:
        self._run_on_loop(self._subscription._abort)

    def _wait_obstacle(self) -> str:
        is_own_loop = asyncio._get_running_loop() is self._subscription._loop
        return "it runs on the subscription's own loop" if is_own_loop else self._client_obstacle()

    def _run_on_loop(self, act: Callable[[], Any]) -> Any:
        """Run `act` on the subscription's loop, and return its result.

        Return None if the subscription has ended, because its loop may end with it.
        """

        async def there() -> Any:
            result = act()
            return await result if inspect.isawaitable(result) else result

        if self._ended.done() or sys.is_finalizing():
            return None
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        future = asyncio.run_coroutine_threadsafe(there(), self._subscription._loop)
        try:
            concurrent.futures.wait([future, self._ended], return_when=concurrent.futures.FIRST_COMPLETED)
        except BaseException:
            future.cancel()
            raise
        return future.result() if future.done() and not future.cancelled() else None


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
    return None if handler is None else functools.partial(on_thread, threads, handler)
