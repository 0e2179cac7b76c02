"""The handles that an asyncio client returns: services, streamed replies and subscriptions."""

import sys
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic

from fdn.client.decoded import Decoded
from fdn.client.inbox import ClientEvent, Inbox
from fdn.client.pending import Pending, ReplyStream
from fdn.client.scopes import handling
from fdn.client.serving import ServedName
from fdn.client.verbs import END, FOREVER, Steps
from fdn.errors import Error
from fdn.messages.rerun_pauses import rerun_pauses
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    import asyncio

    from fdn.client.client import Client

__all__ = ("ClientService", "ClientStream", "ClientSubscription", "end_task")


class ClientService:
    """A service of a client. It serves until `withdraw`.

    Attributes:
        name: The name that callers use.
    """

    def __init__(self, client: "Client", service: ServedName) -> None:
        self.name = service.name
        self._client = client
        self._service = service

    def __repr__(self) -> str:
        return f"<service {self.name!r} running={self.running}>"

    async def __aenter__(self) -> "ClientService":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.withdraw()

    @property
    def running(self) -> int:
        """The number of running calls."""
        return self._service.running

    async def withdraw(self) -> None:
        """Stop accepting calls, and let running calls finish. Repeated calls are harmless."""
        self._client._now(self._client._core.withdraw, self._service)

    async def aclose(self) -> None:
        """Alias of `withdraw`, for `contextlib.aclosing`."""
        await self.withdraw()

    async def wait(self) -> None:
        """Wait until the service is withdrawn.

        Raises:
            Error: The node ended the service, or the client lost the node and has `reconnect=False`.
        """
        await self._client._do(self._client._verbs.ended(self._service))


class ClientStream(Generic[Decoded]):
    """A streamed reply to a client. Read it from one task.

    The first read sends the call. A handler's error follows its last item. Use `async with` or `aclose()` to stop the
    remote generator early.

    Attributes:
        target: The called name.
    """

    def __init__(
        self,
        client: "Client",
        opening: Steps[Pending],
        items: Iterable[Any] | AsyncIterable[Any] | None,
        timeout: Duration | None,
        convert: Callable[[Any], Decoded] | None = None,
        target: str = "",
    ) -> None:
        self.target = target
        self._client = client
        self._convert = convert
        self._opening: Steps[Pending] | None = opening
        self._items = items
        self._timeout = timeout
        self._stream: ReplyStream | None = None
        self._feed: asyncio.Task[None] | None = None
        self._closed = False

    def __repr__(self) -> str:
        return f"<stream {self.target!r}{' closed' * self._closed}>"

    async def __aenter__(self) -> "ClientStream[Decoded]":
        await self._begin()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    def __aiter__(self) -> "ClientStream[Decoded]":
        return self

    async def __anext__(self) -> Decoded:
        client = self._client
        stream = self._stream or await self._begin()
        if self._closed or stream is None:
            raise StopAsyncIteration
        if len(stream.reply) and self._convert is None:
            item: Decoded = client._now(client._core.take_item, stream)
            return item
        try:
            item = await client._do(client._verbs.next_item(stream, self._timeout))
            if self._convert is not None and item is not END:
                return self._convert(item)
        except BaseException:
            await self.aclose()
            raise
        if item is END:
            await self.aclose()
            raise StopAsyncIteration
        return item

    @property
    def one(self) -> bool:
        """Whether the handler has answered with one value, and not with a stream."""
        return self._stream is not None and self._stream.one

    async def aclose(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        self._closed = True
        self._forget()
        if self._feed is not None:
            await end_task(self._feed)
            self._feed = None

    def __del__(self) -> None:
        loop = self._client._loop
        if not self._closed and self._stream is not None and loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._client._forget, self._stream)  # abandoned, perhaps on another thread

    def _forget(self) -> None:
        if self._stream is not None:
            self._client._forget(self._stream)

    async def _begin(self) -> ReplyStream | None:
        if self._opening is not None and not self._closed:
            opening, self._opening = self._opening, None
            stream = await self._client._do(opening)
            assert isinstance(stream, ReplyStream)
            self._stream = stream
            if self._items is not None:
                self._feed = self._client._feed(stream, self._items)
        return self._stream


class ClientSubscription(Generic[Decoded]):
    """A client's subscription. Iteration waits for each event, and ends when a task calls `close`.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
    """

    def __init__(
        self,
        client: "Client",
        inbox: Inbox,
        handler: Callable[[ClientEvent], Any] | None,
        retries: int = 0,
        convert: Callable[[Any], Any] | None = None,
    ) -> None:
        self.pattern = inbox.pattern
        self.queue = inbox.queue
        self._client = client
        self._convert = convert
        self._inbox = inbox
        self._retries = retries
        self._reported: object = None  # stands for the last event that a new loop has found unhandled
        self._current_task = sys.modules["asyncio"].current_task
        self._reader: asyncio.Task[Any] | None = None
        self._task: asyncio.Task[None] | None = None
        if handler is not None:
            assert client._loop is not None
            self._task = client._loop.create_task(self._handle_all(handler), name=f"fdn-client-{self.pattern}")

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} queue={self.queue!r} pending={len(self._inbox)}>"

    async def __aenter__(self) -> "ClientSubscription[Decoded]":
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self._mark_own()
        await self.close()

    def __aiter__(self) -> "ClientSubscription[Decoded]":
        if self._inbox.unreported:
            from fdn.messages.loop_check import report_new_loop

            is_repeated = self._reported == self._inbox.unreported
            self._reported = self._inbox.unreported
            report_new_loop(self._client._warnings, self.pattern, is_repeated=is_repeated)
        return self

    async def __anext__(self) -> ClientEvent[Decoded]:
        event = await self._next(FOREVER)
        if event is None:
            raise StopAsyncIteration
        return event

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._inbox.unaware

    async def next(self, timeout: Duration) -> ClientEvent[Decoded] | None:
        """Return the next event, or None after `timeout`.

        Raises:
            Error: The node ended the subscription, or the client lost the node and has `reconnect=False`.
        """
        timeout = to_seconds("timeout", timeout, required=True)
        return await self._next(self._client._clock() + timeout)

    async def close(self) -> None:
        """End the subscription. This task's last event counts as handled, unless an exception is under way."""
        if sys.exception() is None:
            self._mark_own()
        self._client._now(self._client._core.unsubscribe, self._inbox)
        if self._task is not None:
            await end_task(self._task)

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    def mark_handled(self) -> None:
        """Report the last event as handled without requesting the next one."""
        self._client._now(self._client._core.report_handled, self._inbox)

    def _mark_own(self) -> None:
        """Report the last event, unless another task may still work on it, or has failed on it."""
        reader = self._reader
        if reader is None or not self._inbox.unreported:
            return
        if reader is self._current_task() or (reader.done() and not reader.cancelled() and not reader.exception()):
            self.mark_handled()

    async def _next(self, until: float) -> ClientEvent | None:
        self._reader = self._current_task()
        if self._inbox.unreported:
            self.mark_handled()
        if self._convert is not None:
            return await self._client._do(self._client._verbs.next_typed(self._inbox, until, self._convert))
        if len(self._inbox):
            return self._inbox.take()
        found = await self._client._do(self._client._verbs.next_event(self._inbox, until))
        return found if isinstance(found, ClientEvent) else None

    async def _handle_all(self, handler: Callable[[ClientEvent], Any]) -> None:
        import logging

        from fdn.exits import ends_task
        from fdn.failures import log_failure

        log = logging.getLogger(__name__)
        try:
            async for event in self:
                try:
                    with handling(event._traced):
                        await _run_handler(handler, event, self._retries)
                except BaseException as error:
                    if ends_task(error):
                        raise
                    log_failure(log, error, "the handler of %s failed", self.pattern)
        except Error as error:
            log.error("the subscription to %s has ended: %s", self.pattern, error)


async def _run_handler(handler: Callable[[ClientEvent], Any], event: ClientEvent, retries: int) -> None:
    pauses = rerun_pauses(retries)
    while True:
        try:
            done = handler(event)
            if isinstance(done, Awaitable):
                await done
            return
        except BaseException as error:
            import asyncio

            from fdn.exits import ends_task

            if ends_task(error) or (pause_s := next(pauses, None)) is None:
                raise
        await asyncio.sleep(pause_s)
        event = event._retried()


async def end_task(task: "asyncio.Task[None]") -> None:
    """Cancel it, and return when it has ended; its own end is not waited for."""
    import asyncio

    if task is not asyncio.current_task():
        task.cancel()
        await asyncio.wait([task])
