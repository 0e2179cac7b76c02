"""The objects that `fdn.Client` returns from `serve`, `stream` and `subscribe`.

The blocking client's service and subscription derive from `BaseService` and `BaseSubscription`. Its stream wraps
`ClientStream`.

`_client` is the client's `Driver`. Its `_run_now` calls a function that never waits. Its `_await_steps` runs `Steps`: a
generator that yields where it must wait.

A subscription must report each at-least-once event to the node as handled. `Inbox.unreported` is the number of the
event that was taken last and is not reported yet, or 0. The report has two forms:

- With one event at a time (`_runs` is None), the next read reports the previous event. So do `mark_handled`, and a
  `close` without an error.
- With concurrent handler runs, the next read must not report an event that still runs. `_defer_report` exchanges
  `unreported` for a token, with which the run reports later.
"""

import functools
import sys
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic

from fdn.client.backlog_reports import locator
from fdn.client.bodies import Body, Decode, plain
from fdn.client.client_operations import END, FOREVER, Steps
from fdn.client.decoded import Decoded
from fdn.client.event_reader import EventReader
from fdn.client.inbox import ClientEvent, EncodedEvent, Inbox
from fdn.client.pending import Pending, ReplyStream
from fdn.client.serving import ServedName
from fdn.errors import BadRequest, Cancelled
from fdn.events.handler_options import OrderedBy, own_subscription_var
from fdn.messages.conflation import Series
from fdn.messages.holdups import Holdup
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    import asyncio

    from fdn.client.driver import Driver
    from fdn.warnings.log import WarningLog

__all__ = (
    "BaseService",
    "BaseSubscription",
    "ClientService",
    "ClientStream",
    "ClientSubscription",
    "end_task",
    "load_asyncio",
    "start_task",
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
    """A service of a client. It serves until `drain` or `withdraw`.

    Attributes:
        name: The name that callers use.
    """

    async def __aenter__(self) -> "ClientService":
        return self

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

    def __init__(
        self,
        client: "Driver",
        opening: Steps[Pending],
        items: Iterable[Any] | AsyncIterable[Any] | None,
        timeout: Duration | None,
        decode: Callable[[Body], Decoded] = plain,
        target: str = "",
    ) -> None:
        self.target = target
        self._client = client
        self._decode = decode
        # The operation that sends the call; None once `_begin` has started it.
        self._opening: Steps[Pending] | None = opening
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
            if len(stream.reply):
                return self._decode(client._run_now(client._core.take_item, stream))
            if (body := await client._await_steps(client._operations.next_item(stream, self._timeout))) is not END:
                return self._decode(body)
        except BaseException as error:
            await self.aclose()
            # Set after `aclose`, which resets the flag. The handler's own error is the stream's regular end.
            self._is_cut_short = error is not stream.reply.error
            raise
        await self.aclose()
        raise StopAsyncIteration

    @property
    def one(self) -> bool:
        """Whether the handler has replied with one value, and not with a stream."""
        return self._stream is not None and self._stream.one

    async def aclose(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        self._closed = True
        self._is_cut_short = False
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
        if self._opening is not None and not self._closed:
            opening, self._opening = self._opening, None
            stream = await self._client._await_steps(opening)
            assert isinstance(stream, ReplyStream)
            self._stream = stream
            if self._items is not None:
                self._feed = self._client._feed(stream, self._items)
        return self._stream


class BaseSubscription(EventReader[ClientEvent[Decoded]]):
    """The logic that the subscriptions of both clients share: reading, decoding and reporting events."""

    _reader: Any  # the task or thread that has read last; falsy before the first read

    def __init__(
        self,
        client: "Driver",
        inbox: Inbox,
        handler: Callable[[ClientEvent], Any] | None,
        retries: int = 0,
        decode: Decode = plain,
        *,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
    ) -> None:
        self.pattern = inbox.pattern
        self.queue = inbox.queue
        self._client = client
        self._decode = decode
        self._inbox = inbox
        self._source = client._cluster
        # A retry decodes its event again, and an event that waits for its key counts with its size.
        self._keeps_bodies = bool(retries) or ordered_by is not None
        inbox.decodes_on_arrival = decode is plain and not self._keeps_bodies
        if not client._BLOCKS:  # a blocking client sends after each step
            inbox.backlog.on_returned = client._push
        if handler is not None:
            inbox.backlog.find_holdup = lambda at_node: self._holdup(self.pending + at_node)
            inbox.is_handling = self._is_handling
        self._begin_handling(handler, retries, concurrency, ordered_by)

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} queue={self.queue!r} pending={self.pending}>"

    def __del__(self) -> None:
        """End an iterator that its reader has abandoned, unless the program may still work on its last event."""
        if self._reader and not (self._inbox.has_handler or self._inbox.closed or self._inbox.unreported):
            self._client._from_finalizer(self._client._core.receivers.unsubscribe, self._inbox)

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._inbox.unaware

    @property
    def pending(self) -> int:
        """The number of events that wait to be read or handled."""
        return len(self._inbox) + (0 if self._runs is None else self._runs.order.held)

    @property
    def dropped(self) -> int:
        """The number of events that the client has dropped because its queue was full."""
        return self._inbox.dropped

    @property
    def superseded(self) -> int:
        """The number of events that a newer event has replaced in the client, by either side's `latest`."""
        # The base class counts the events that were replaced while `ordered_by` held them back.
        return self._inbox.superseded + self._superseded

    def _defer_report(self) -> Callable[[], None]:
        """Return a function that reports the last event as handled. With concurrent runs, it is bound to that event."""
        client, inbox = self._client, self._inbox
        if self._runs is None:
            return lambda: client._run_soon(client._core.receivers.report_handled, inbox)
        if not inbox.unreported:
            return lambda: None
        return functools.partial(
            client._run_now, client._core.receivers.report_handled, inbox, client._run_now(inbox.defer_report)
        )

    def _is_closed(self) -> bool:
        return self._inbox.closed or self._inbox.is_discarding

    def _is_handling(self) -> bool:
        """Return whether a closing client has to wait for the handler's loop."""
        is_idle = self._inbox.was_idle and (self._runs is None or not self._runs.running)
        return not is_idle and not self._ended.is_set() and own_subscription_var.get() is not self

    def _on_unhandled(self, events: list[ClientEvent]) -> None:
        lost = sum(not event._number for event in events)  # the node gives at-least-once events to their group
        self._client._run_now(self._client._core.drops.report, "event", self.pattern, _ABANDONED, lost)

    async def _drain(self) -> None:
        await self._client._await_steps(self._client._stops.drain_inbox(self._inbox))
        await self._wait_handled()

    def _on_loop_ended(self) -> None:
        if self._inbox.is_drained and not self._inbox.is_discarding:
            self._unsubscribe()
        super()._on_loop_ended()

    def _unreported(self) -> int:
        return self._inbox.unreported

    def _warning_log(self) -> "WarningLog":
        return self._client._warnings

    def _read_steps(self, timeout_s: float) -> Steps[ClientEvent | None]:
        """Report the previous event as handled, and return the next one. Return None after the timeout or at the end.

        An event that does not match `payload=` is logged and dropped.
        """
        client, inbox = self._client, self._inbox
        until = client._clock() + timeout_s
        client._core.receivers.report_handled(inbox)
        while isinstance(event := (yield from client._operations.next_event(inbox, until)), ClientEvent):
            if inbox.skip_duplicate(event):
                client._core.receivers.report_handled(inbox)
            elif (decoded := self._decoded(event)) is not None:
                return decoded
        # after a drain, the node keeps the subscription until now, to receive the last reports
        if event is END and not inbox.has_handler and not inbox.is_discarding:
            client._core.receivers.unsubscribe(inbox)
        return None

    def _decoded(self, event: ClientEvent | None) -> ClientEvent | None:
        """Return the event with its payload decoded. If the decoding fails, log and report it, and return None."""
        if type(event) is not EncodedEvent:
            return event
        try:
            decoded = event.with_payload(self._decode(event.payload))
        except BadRequest as error:
            self._client._core.notices.warn(f"dropped an event of {event.subject}: {error.message}")
            self._inbox.skip_taken(event)
            self._client._core.receivers.report_handled(self._inbox)
            return None
        if self._keeps_bodies:
            decoded._body = event.payload
        return decoded

    def _unsubscribe(self) -> None:
        self._client._run_soon(self._client._core.receivers.unsubscribe, self._inbox)

    def _meta_of(self, event: ClientEvent) -> Mapping[int, Any]:
        return event._trace_meta

    def _series_of(self, event: ClientEvent) -> Series | None:
        return event._series

    def _size_of(self, event: ClientEvent) -> int:
        return len(event._body)

    def _retried(self, event: ClientEvent) -> ClientEvent:
        retried = event._copy_with(payload=self._decode(event._body), redelivered=True)
        retried.attempt += 1
        return retried


class ClientSubscription(BaseSubscription[Decoded]):
    """A client's subscription. Iteration waits for each event, and ends when a task calls `close`.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
    """

    _reader: "asyncio.Task[Any] | None" = None  # the task that has read last

    async def __aenter__(self) -> "ClientSubscription[Decoded]":
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self._mark_handled_if_reader()
        await self.close()

    def __aiter__(self) -> "ClientSubscription[Decoded]":
        self._begin_loop()
        return self

    async def __anext__(self) -> ClientEvent[Decoded]:
        event = await self._read()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self, timeout: Duration) -> ClientEvent[Decoded] | None:
        """Return the next event, or None after `timeout`.

        Raises:
            Error: The node ended the subscription, or the client lost the node and has `reconnect=False`.
        """
        return await self._read(to_seconds("timeout", timeout, required=True))

    async def close(self) -> None:
        """End the subscription. This task's last event counts as handled, unless an exception is being handled."""
        if sys.exception() is None:
            self._mark_handled_if_reader()
        self._unsubscribe()
        if others := [task for task in self._tasks if task is not load_asyncio().current_task()]:
            for task in others:
                task.cancel()
            self._ended.set()  # a task that is cancelled before its first step cannot set the flag itself
            await load_asyncio().wait(others)

    async def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending.

        An iterator can still read the queued events. A handler has finished them when this call returns, unless the
        handler itself is the caller.
        """
        await self._drain()

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    def _mark_handled_if_reader(self) -> None:
        """Report the last event as handled, unless another task may still work on it, or has failed on it."""
        reader = self._reader
        if reader is None or not self._inbox.unreported:
            return
        has_succeeded = reader.done() and not reader.cancelled() and not reader.exception()
        if has_succeeded or reader is load_asyncio().current_task():
            self._mark_handled_at_close()

    async def _read(self, timeout_s: float = FOREVER) -> ClientEvent | None:
        self._reader = load_asyncio().current_task()
        if self._inbox.unreported:
            self.mark_handled()
        # The fast path takes a queued event. Without one, `_read_steps` waits.
        return self._decoded(self._inbox.take_if_any()) or await self._client._await_steps(self._read_steps(timeout_s))

    def _fast_reader(self) -> Callable[[], ClientEvent | None]:
        take = self._inbox.take_if_any
        return lambda: event if type(event := take()) is ClientEvent else self._decoded(event)

    async def _sleep(self, seconds: float) -> None:
        await load_asyncio().sleep(seconds)

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        task = start_task(work(), name=f"fdn-client-{self.pattern}")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    @functools.cached_property
    def _tasks(self) -> "dict[asyncio.Task[None], None]":
        """The tasks of the handler's loop and of its concurrent runs."""
        return {}

    def _current_runner(self) -> Any:
        return load_asyncio().current_task()

    def _new_flag(self) -> Any:
        return load_asyncio().Event()

    def _ends_task(self, error: BaseException) -> bool:
        from fdn.scopes.process_exits import ends_task

        return ends_task(error)


@functools.cache
def load_asyncio() -> Any:
    """Import asyncio at the first use. An import statement would cost a microsecond in every method."""
    import asyncio

    return asyncio


def start_task(work: Coroutine[Any, Any, None], loop: Any = None, *, name: str) -> "asyncio.Task[None]":
    """Call `fdn.scopes.background.start_task`, whose module imports asyncio."""
    return _load_starter()(work, loop, name=name)


@functools.cache
def _load_starter() -> "Callable[..., asyncio.Task[None]]":
    from fdn.scopes import background

    return background.start_task


async def end_task(task: "asyncio.Task[None]") -> None:
    """Cancel a task, and wait until it has ended. Do nothing if it is the current task."""
    import asyncio

    if task is not asyncio.current_task():
        task.cancel()
        await asyncio.wait([task])
