"""The objects that `fdn.Client` returns from `serve`, `stream` and `subscribe`.

The blocking client's service and subscription derive from `BaseService` and `BaseSubscription`. Its stream wraps
`ClientStream`.

`_client` is the client's `Driver`. Its `_run_now` calls a function that never waits. Its `_await_steps` runs `Steps`: a
generator that yields where it must wait.
"""

import contextvars
import functools
from collections.abc import AsyncIterable, Callable, Coroutine, Generator, Iterable
from typing import TYPE_CHECKING, Any, Final, Generic

from fdn.client.awaitables import end_task, load_asyncio, load_starter, start_task
from fdn.client.bodies import Body, Decode, plain
from fdn.client.client_operations import END, Steps
from fdn.client.codec import Meta
from fdn.client.decoded import Decoded
from fdn.client.inbox import ClientEvent, EncodedEvent, Inbox
from fdn.client.pending import ReplyStream
from fdn.client.scopes import enter
from fdn.client.serving import ServedName
from fdn.client.stream_start import StreamStart
from fdn.errors import BadRequest, Cancelled, Error
from fdn.messages.conflation import Series
from fdn.messages.holdups import Holdup
from fdn.receiving.cursor import finish_readers
from fdn.receiving.delivery import Outcome
from fdn.receiving.on_loop import OnLoop
from fdn.receiving.source import EventSource, locator
from fdn.values.durations import Duration
from fdn.values.late_streams import slot_error

if TYPE_CHECKING:
    import asyncio

    from fdn.client.driver import Driver

__all__ = (
    "BaseService",
    "BaseSubscription",
    "ClientService",
    "ClientStream",
    "ClientSubscription",
)

_ABANDONED: Final = "the subscription has ended before its handler had finished"


class BaseService:
    """The non-waiting attributes and methods that the services of both clients share."""

    def __init__(self, client: "Driver", service: ServedName) -> None:
        self.name = service.name
        self._client = client
        self._service = service
        # The core calls it when the node asks why messages wait. Its argument is the number of messages that wait at
        # the node.
        service.backlog.find_holdup = self._holdup

    def __repr__(self) -> str:
        return f"<service {self.name!r} running={self.running}>"

    @property
    def dropped(self) -> int:
        """The number of casts that found the queue full, or did not match the handler's signature."""
        return self._service.dropped

    @property
    def superseded(self) -> int:
        """The number of casts that a newer cast with the same `latest` name has replaced in the client."""
        return self._service.superseded

    @property
    def running(self) -> int:
        """The number of running calls."""
        return self._service.running

    def _holdup(self, at_node: int) -> Holdup | None:
        """Return the youngest run as a holdup, if messages wait because all `concurrency` slots are taken."""
        service = self._service
        runs = [(job, runner) for job, runner in self._client._runners().items() if job.service is service]
        if len(runs) < service.concurrency or not (waiting := service.queued + at_node):
            return None
        job, runner = runs[-1]
        return Holdup(job, waiting, locator(runner))


class ClientService(BaseService):
    """A service of a client. It serves until `drain` or `withdraw`. Awaiting it waits until the node has accepted it.

    Attributes:
        name: The name that callers use.
    """

    _steps: Steps[Any] | None = None  # the offer, while no event loop has begun it
    _offering: "asyncio.Task[Any] | None" = None
    _is_awaited = False

    def _offer(self, steps: Steps[Any]) -> None:
        """Begin the offer at once, so that the client's later messages follow it."""
        client, self._steps = self._client, steps
        if load_asyncio()._get_running_loop() is None:
            return
        self._steps = None
        client._bind()  # type: ignore[attr-defined]
        client._run_now(next, steps, None)  # skipping a wait is safe, because each step tests its condition again
        self._offering = start_task(client._await_steps(steps), name="fdn-client-offer")
        client._background.add(self._offering)  # type: ignore[attr-defined]
        self._offering.add_done_callback(functools.partial(self._on_offered, steps))

    def _on_offered(self, steps: Steps[Any], task: "asyncio.Task[Any]") -> None:
        self._client._background.discard(task)  # type: ignore[attr-defined]
        self._client._run_now(steps.close)  # withdraws the service if the task was cancelled before its first step
        if not task.cancelled() and (error := task.exception()) and not (self._is_awaited or self._service.withdrawn):
            self._client._run_now(self._client._core.notices.warn, f"{self.name} is not served: {error}")

    async def _offered(self) -> "ClientService":
        self._is_awaited = True
        if self._steps is not None:
            self._offer(self._steps)
        if self._offering is not None:
            await self._offering
        return self

    def __await__(self) -> "Generator[Any, None, ClientService]":
        return self._offered().__await__()

    # With the next three methods, asyncio takes this object for a coroutine, as in `create_task(client.serve(...))`.

    @functools.cached_property
    def send(self) -> Callable[[Any], Any]:
        """The method of a coroutine. Only asyncio calls it."""
        return self._coroutine.send

    @functools.cached_property
    def throw(self) -> Callable[..., Any]:
        """The method of a coroutine. Only asyncio calls it."""
        return self._coroutine.throw

    def close(self) -> None:
        """Act as `withdraw`."""
        self._client._run_soon(self._client._core.receivers.withdraw, self._service)

    @functools.cached_property
    def _coroutine(self) -> Coroutine[Any, Any, Any]:
        return self._offered()

    async def __aenter__(self) -> "ClientService":
        return await self._offered()

    async def __aexit__(self, *exception: object) -> None:
        await self.withdraw()

    async def withdraw(self) -> None:
        """Stop accepting calls. Repeated calls are harmless.

        Running handlers go on, but their callers get `Unreachable`. The running tasks of a worker finish as usual.
        """
        self._client._run_soon(self._client._core.receivers.withdraw, self._service)

    async def drain(self) -> None:
        """End the service without losing a cast or failing a call. Return when its handlers have finished.

        Callers choose other instances at once. In the service's own handler, this method does not wait.
        """
        await self._client._drain_service(self._service)

    async def aclose(self) -> None:
        """Alias of `withdraw`, for `contextlib.aclosing`."""
        await self.withdraw()

    async def wait(self) -> None:
        """Wait until the service is withdrawn, or its client is closed.

        Raises:
            Error: The node ended the service, or the client lost the node and has `reconnect=False`.
        """
        await self._client._await_steps(self._client._operations.wait_withdrawn(self._service))


class ClientStream(Generic[Decoded]):
    """A streamed reply to a client. Read it from one task.

    The first read sends the call. A handler's error follows its last item. Use `async with` or `aclose()` to stop the
    remote generator early.

    Attributes:
        target: The called name.
    """

    _open: Callable[[], Coroutine[Any, Any, Any]] | None = None  # sends the call through the interceptors instead

    def __init__(
        self,
        client: "Driver",
        start: StreamStart,
        items: Iterable[Any] | AsyncIterable[Any] | None,
        timeout: Duration | None,
        decode: Callable[[Body], Decoded] = plain,
        target: str = "",
    ) -> None:
        self.target = target
        self._client = client
        self._decode = decode
        self._start = start
        self._is_begun = self._is_entered = self._is_read = False
        self._items = items
        self._timeout = timeout
        self._stream: ReplyStream | None = None
        # the task that sends the request stream; a blocking client's thread ends by itself with the call
        self._feed: asyncio.Task[None] | None = None
        self._closed = False
        # whether a read has raised, and so closed the stream while further items might have come
        self._is_cut_short = False

    def __repr__(self) -> str:
        return f"<stream {self.target!r}{' closed' * self._closed}>"

    async def __aenter__(self) -> "ClientStream[Decoded]":
        await self._begin()
        self._is_entered = True
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    def __aiter__(self) -> "ClientStream[Decoded]":
        return self

    async def __anext__(self) -> Decoded:
        client = self._client
        stream = self._stream or await self._begin()
        if self._closed or stream is None:
            if self._is_cut_short:
                raise Cancelled(f"an earlier read has aborted the stream of {self.target}", hint="begin it again")
            raise StopAsyncIteration
        try:
            if not self._is_read:
                self._is_read = True
                body = await self._read_first(stream)
            elif len(stream.reply):
                body = client._run_now(client._core.take_item, stream)
            else:
                body = await client._await_steps(client._operations.next_item(stream, self._timeout))
            if body is not END:
                return self._decode(body)
        except BaseException as error:
            await self.aclose()
            # Set after `aclose`, which resets the flag. The handler's own error is the stream's regular end.
            self._is_cut_short = error is not (self._stream or stream).reply.error or slot_error(error) is not None
            raise
        await self.aclose()
        raise StopAsyncIteration

    @property
    def instance(self) -> str:
        """The instance that serves the stream, for `TARGET@INSTANCE`. It is empty before the first item."""
        return "" if self._stream is None else self._stream.instance

    @property
    def one(self) -> bool:
        """Whether the handler has replied with one value, and not with a stream."""
        return self._stream is not None and self._stream.one

    async def aclose(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        self._closed = True
        self._is_cut_short = False
        if self._start.attempts is not None:
            self._start.attempts.abandon()
        await self._end_attempt()

    async def _end_attempt(self) -> None:
        if self._stream is not None:
            self._client._forget(self._stream)
        if self._feed is not None:
            await end_task(self._feed)
            self._feed = None

    def __del__(self) -> None:
        if not self._closed and self._stream is not None:
            self._client._from_finalizer(self._client._core.forget, self._stream)

    async def _begin(self) -> ReplyStream | None:
        """Send the call, unless it was sent or the stream is closed. Return the reply stream, or None."""
        if not (self._is_begun or self._closed):
            self._is_begun = True
            self._use(await (self._send() if self._open is None else self._open()))
        return self._stream

    async def _send(self) -> ReplyStream:
        """Send the first attempt that reaches the client's node."""
        if (attempts := self._start.attempts) is None:
            return await self._send_once()
        attempts.begin()
        return await attempts.run(self._send_once)

    async def _send_once(self) -> ReplyStream:
        stream = await self._client._await_steps(self._start.open())
        assert isinstance(stream, ReplyStream)
        self._stream = stream
        return stream

    def _use(self, stream: ReplyStream) -> None:
        self._stream = stream
        if self._items is not None:
            self._feed = self._client._feed(stream, self._items)

    async def _read_first(self, stream: ReplyStream) -> Any:
        """Return the body of the first item, or `END`. Repeat the call as `wait=` and `retry=` allow."""
        client, attempts = self._client, self._start.attempts
        timeout_s = client._operations.timeout_of(self._start.timeout)
        if attempts is None:
            return await client._await_steps(client._operations.first_item(stream, timeout_s, timeout_s))
        if self._is_entered:
            attempts.begin()  # the time between `async with` and the first read does not count
        while True:
            try:
                return await client._await_steps(client._operations.first_item(stream, attempts.left_s(), timeout_s))
            except Error as error:
                await self._end_attempt()
                await attempts.pause_after(error)
            self._use(stream := await attempts.run(self._send_once))


class BaseSubscription(EventSource[ClientEvent[Decoded]]):
    """The source of both clients' subscriptions. The token of an event is its `EncodedEvent`."""

    if TYPE_CHECKING:

        def _call(self, function: Callable[..., object], *arguments: object) -> None: ...

    def __init__(self, client: "Driver", inbox: Inbox, decode: Decode) -> None:
        self.pattern = inbox.pattern
        self.queue = inbox.queue
        self.failed = 0
        self._client = client
        self._decode = decode
        self._inbox = inbox
        self._is_exhausted = False  # whether a reader has met the end of a drain
        inbox.decodes_on_arrival = decode is plain
        if not client._BLOCKS:  # a blocking client sends after each step
            inbox.backlog.on_returned = client._push

    def _consume(
        self, handler: Callable[[Any], Any], retries: int | None, concurrency: int, key_of: Any, may_outlive: bool
    ) -> None:
        from fdn.receiving.consumer import Consumer

        # A retry decodes its event again, and an event that waits for its key counts with its size.
        self._keeps_tokens = bool(retries) or key_of is not None or may_outlive
        self._inbox.decodes_on_arrival &= not self._keeps_tokens
        consumer = Consumer(self, handler, retries, concurrency, key_of, may_outlive)
        self._inbox.backlog.find_holdup = lambda at_node: consumer.holdup(self.pending + at_node)
        self._inbox.is_handling = lambda: not consumer.ended.is_set()

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} queue={self.queue!r} pending={self.pending}>"

    def __del__(self) -> None:
        """End an iterator that its reader has abandoned. An open delivery keeps the subscription alive."""
        if self._reader and not (self._inbox.has_handler or self._inbox.closed):
            self._client._from_finalizer(self._client._core.receivers.unsubscribe, self._inbox)

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._inbox.unaware

    @property
    def pending(self) -> int:
        """The number of events that wait to be read or handled."""
        return len(self._inbox) + (self._consumer.order.held if self._consumer else len(self._again))

    @property
    def dropped(self) -> int:
        """The number of events that the client has dropped because its queue was full."""
        return self._inbox.dropped

    @property
    def superseded(self) -> int:
        """The number of events that a newer event has replaced in the client, by either side's `latest`."""
        return self._inbox.superseded + (self._consumer.superseded if self._consumer else 0)

    def _has_ended(self) -> bool:
        return self._is_shut or self._inbox.closed

    def _take(self) -> ClientEvent | None:
        inbox = self._inbox
        while type(taken := self._client._run_now(inbox.take) if self._BLOCKS else inbox.take()) is EncodedEvent:
            is_duplicate = taken._dedup_id and self._client._run_now(inbox.skip_duplicate, taken)
            if is_duplicate or (event := self._decode_again(taken, 0)) is None:
                self._report(taken, Outcome.HANDLED, None)
                continue
            if taken._is_acknowledged:
                self._hold(event, taken)
            elif self._keeps_tokens:
                vars(event)["_token"] = taken
            return event
        return taken

    def _decode_again(self, token: EncodedEvent, repeats: int) -> ClientEvent | None:
        try:
            event = token.with_payload(self._decode(token.payload))
        except BadRequest as error:
            self.failed += 1
            self._client._run_now(
                self._client._core.notices.warn, f"dropped an event of {token.subject}: {error.message}"
            )
            meta = token._trace_meta and {Meta.ORIGIN: token.origin, **token._trace_meta}
            self._client._run_now(self._client._core.receivers.report_refused, token.subject, meta, error.message)
            self._client._run_now(self._inbox.skip_taken, token)
            return None
        if repeats:
            event = event._copy_with(redelivered=True)
            event.attempt += repeats
        return event

    async def _wait(self, timeout_s: float, wanted: int) -> bool:
        client, inbox = self._client, self._inbox

        def steps() -> Steps[bool]:  # a blocking client runs it under its lock, so no `_wake` is lost
            return bool(self._again) or (yield from client._operations.wait_event(inbox, client._clock() + timeout_s))

        if await client._await_steps(steps()):
            return True
        self._is_exhausted = inbox.is_drained and not inbox.has_handler
        self._end_if_exhausted()
        return False

    def _wake(self) -> None:
        self._call(self._inbox.signal.fire)

    def _report(self, token: EncodedEvent, outcome: Outcome, error: BaseException | None) -> None:
        if outcome is Outcome.FAILED and error is not None:
            self._on_failed(token.subject, error)
        # The node gives an unreported event to its group when the subscription ends.
        if outcome is not Outcome.RETURNED and token._number:
            self._call(self._client._core.receivers.report_handled, self._inbox, token._number)
        self._end_if_exhausted()

    def _end_if_exhausted(self) -> None:
        """End a drained subscription, which the node has kept to receive the last reports."""
        if self._is_exhausted and not (self._unsettled or self._again):
            self._unsubscribe()

    def _unsubscribe(self) -> None:
        self._call(self._client._core.receivers.unsubscribe, self._inbox)

    async def _drain(self) -> None:
        await self._client._await_steps(self._client._stops.drain_inbox(self._inbox))
        if self._consumer is not None:
            await self._consumer.wait_ended()

    # -- for the consumer

    @property
    def _client_name(self) -> str:
        return self._client.name

    def _enter_scope(self, event: ClientEvent | None) -> contextvars.Token[Any] | None:
        if event is None:
            return enter({})
        return enter(meta, 0.0, self._client._cluster) if (meta := event._trace_meta) else None

    def _weight(self, token: EncodedEvent | None) -> tuple[int, Series | None]:
        return (0, None) if token is None else (len(token.payload), token._series)

    def _publisher_key(self, token: EncodedEvent | None) -> str | bytes | None:
        return None if token is None else token._key

    def _on_failed(self, subject: str, error: BaseException) -> None:
        import logging  # imported late, because it would slow the start of a script

        from fdn.values.exception_reports import log_failure

        self.failed += 1
        text = "the handler of %s failed" if self._has_handler else "an event of %s has failed for good"
        log_failure(logging.getLogger(type(self).__module__), error, text, self.pattern)

    def _on_unhandled(self, count: int) -> None:
        if count:
            self._call(self._client._core.drops.report, "event", self.pattern, _ABANDONED, count)

    def _is_leaving(self) -> bool:
        return self._inbox.is_draining

    def _on_consumer_ended(self) -> None:
        # After a cancellation, other runs may still be ending. The code that has cancelled them unsubscribes.
        if self._inbox.is_drained and not self._is_shut:
            self._unsubscribe()


class ClientSubscription(BaseSubscription[Decoded], OnLoop[ClientEvent[Decoded]]):
    """A client's subscription. Iteration waits for each event, and ends when a task calls `close`.

    It acknowledges as `fdn.Subscription` does. A read raises `fdn.Error` if the node has ended the subscription, or if
    the client has lost the node and has `reconnect=False`.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
        failed: Events whose payload did not fit, or whose last run has failed.
    """

    def __init__(self, client: "Driver", inbox: Inbox, decode: Decode) -> None:
        OnLoop.__init__(self, load_asyncio().get_running_loop())
        super().__init__(client, inbox, decode)
        self._tasks: dict[asyncio.Task[None], None] = {}  # those of the consumer

    async def close(self) -> None:
        """End the subscription, as `fdn.Subscription.close` does. Running handlers are cancelled."""
        if self.queue and not self._has_handler:
            await finish_readers(self)
        cancelled = self._cancel_handlers()
        self._unsubscribe()
        if cancelled:
            await load_asyncio().wait(cancelled)

    def _cancel_handlers(self) -> "list[asyncio.Task[None]]":
        """Begin no further event, and cancel the consumer's tasks but the current one. Return those tasks."""
        self._posted.flush()
        self._shut()
        self._client._handling_subscriptions.discard(self)
        if others := [task for task in self._tasks if task is not load_asyncio().current_task()]:
            for task in others:
                task.cancel()
            assert self._consumer is not None
            self._consumer.ended.set()  # a task that is cancelled before its first step cannot set the flag itself
        return others

    async def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending.

        An iterator can still read the queued events. A handler has finished them when this call returns, unless the
        handler itself is the caller.
        """
        await self._drain()

    def _call(self, function: Callable[..., object], *arguments: object) -> None:
        OnLoop._call(self, self._client._run_soon, function, *arguments)

    def _start_run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if not self._tasks:
            self._client._handling_subscriptions.add(self)
        task = load_starter()(work(), name=f"fdn-client-{self.pattern}", context=contextvars.copy_context())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def _new_flag(self) -> Any:
        return load_asyncio().Event()
