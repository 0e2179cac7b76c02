"""The iterators of a blocking node: streamed replies, events, and a caller's request items.

A `Receipt` reports to the event's sender that the event was handled, or gives the event back. A `Series` groups the
events with one `latest=` name, of which a newer one replaces an older one. A `Gap` stands for lost events.
`BlockingReader` and its base class call the private hooks of `NodeSubscription`.
"""

import asyncio
import collections
import contextlib
import contextvars
import functools
import logging
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec

from fdn.calls.reply_stream import Stream
from fdn.errors import BadRequest, Error
from fdn.events.handler_options import OrderedBy, field_of, own_subscription_var
from fdn.events.queue import Gap
from fdn.events.subscriptions import Event, Subscription, after_gap, meta_to_forward
from fdn.messages.conflation import Series
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.drop_log import describe_drop
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.sync.readers import BlockingReader, BlockingStream
from fdn.transports.parcel import Body
from fdn.values.durations import Duration, to_seconds
from fdn.warnings.log import WarningLog

if TYPE_CHECKING:
    from fdn.sync.node import Node

__all__ = ("DecodingSubscription", "NodeStream", "NodeSubscription", "iterate_on_thread")

_log = logging.getLogger(__name__)
T = TypeVar("T")
_EVENTS_AT_ONCE_MAX: Final = 256  # events fetched in one round trip to the loop
_END: Final = object()
_STOPPED: Final = "the node has stopped"


class NodeStream(BlockingStream[T]):
    """A streamed reply to a blocking node. Use `with` or `close()` to stop the remote generator early."""

    def __init__(self, node: "Node", stream: Stream[T]) -> None:
        # `_do` runs a coroutine on the node's loop, and blocks for its result. `_do_unless_stopped` skips it on a
        # stopped node.
        super().__init__(stream, node._do, node._do_unless_stopped)

    def __repr__(self) -> str:
        return f"<blocking {self._stream!r}>"


class NodeSubscription(BlockingReader[Event[T] | Gap]):
    """A blocking node's subscription. It yields events and gaps until it is closed or the node stops.

    Read it from one thread. Any thread may close it.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
    """

    pattern: str = ""
    queue: str = ""

    def __init__(
        self,
        node: "Node",
        subscription: Subscription[Event[T] | Gap],
        handler: Callable[[Event[Any] | Gap], Any] | None,
        retries: int = 0,
        *,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
    ) -> None:
        self.pattern = subscription.pattern
        self.queue = subscription.queue
        self._node = node
        self._subscription = subscription
        self._fetched = collections.deque[tuple[Event[T] | Gap, Receipt | None, Series | None, int]]()
        self._receipt: Receipt | None = None  # the receipt of the event that the reader has taken last
        self._series: Series | None = None  # the conflation series of that event
        self._size = 0  # the size of its payload on the wire
        # the receipts of all fetched, unhandled events; only the loop touches it
        self._receipts: dict[Receipt, None] = {}
        self._was_closed = False
        self._is_fetching = False  # whether the reader's thread waits for the loop to bring an event
        # By thread, whether the event that the handler has begun is lost if the handler does not finish.
        self._running: dict[int, bool] = {}
        # The subscription reports where a slow reader waits. `self._reader` is the id of the thread that has read last.
        subscription._reader = lambda: self._reader
        if handler is not None:
            subscription._find_holdup = lambda: self._holdup(self.pending)
            subscription._warns_of_discards = True
        with contextlib.suppress(RuntimeError):  # the node has just stopped
            node._node._loop.call_soon_threadsafe(node._node._blocking_readers.add, self)
        self._begin_handling(handler, retries, concurrency, ordered_by)

    def __repr__(self) -> str:
        return f"<blocking {self._subscription!r}>"

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._subscription.unaware

    def next(self, timeout: Duration) -> Event[T] | Gap | None:
        """Return the next event or gap, or None after `timeout` or at the end of the subscription."""
        timeout = to_seconds("timeout", timeout, required=True)
        if timeout < 0:
            raise BadRequest(f"timeout={timeout!r}", hint="expected seconds, not below 0")
        return self._next(timeout)

    @property
    def pending(self) -> int:
        """The number of events that wait to be read or handled."""
        # `_runs` exists only for concurrent handlers; `held` counts the events that `ordered_by` holds back.
        return self._subscription.pending + len(self._fetched) + (0 if self._runs is None else self._runs.order.held)

    @property
    def superseded(self) -> int:
        """The number of events that a newer event has replaced, by the publisher's or subscriber's `latest`."""
        return self._subscription.superseded + self._superseded

    async def _drain(self) -> None:
        self._node._do_unless_stopped(self._subscription.drain)
        await self._wait_handled()

    def _is_closed(self) -> bool:
        return self._was_closed

    def _defer_report(self) -> Callable[[], None]:
        """Detach the last event's receipt, and return a function that reports that event as handled."""
        receipt, self._receipt = self._receipt, None
        return functools.partial(self._report, receipt)

    def _report(self, receipt: Receipt | None) -> None:
        if receipt is not None and self._node._loop is not None:
            with contextlib.suppress(RuntimeError):  # the node has stopped
                self._node._loop.call_soon_threadsafe(self._on_handled, receipt)

    def _unreported(self) -> Receipt | None:
        return self._receipt

    def _warning_log(self) -> WarningLog:
        return self._subscription._warnings

    def _unsubscribe(self) -> None:
        self._was_closed = True
        unread = self._take_fetched()
        self._node._do_unless_stopped(lambda: self._close(unread))

    async def _handle(self, event: Event[T] | Gap, take: Callable[[], Event[T] | Gap | None] | None = None) -> None:
        thread = threading.get_ident()
        self._running[thread] = not isinstance(event, Gap) and not (self.queue and self._receipts)
        try:
            await super()._handle(event, take)
        finally:
            self._running.pop(thread, None)

    def _is_busy(self) -> bool:
        """On the loop, return whether a drain must wait for the handler. It cannot if the handler has begun it."""
        if self._ended is None or self._ended.is_set() or own_subscription_var.get() is self:
            return False
        return not self._is_fetching or bool(self.pending or (self._runs is not None and self._runs.running))

    def _on_node_stopped(self) -> None:
        """On the loop, drop and count the events that no thread has finished."""
        self._was_closed = True
        self._subscription._drop_waiting(_STOPPED)
        self._count_unread(self._take_fetched(), _STOPPED)
        if own_subscription_var.get() is not self:  # otherwise the handler waits for this stop, and then goes on
            self._count_unread(sum(self._running.copy().values()), _STOPPED)
        if self._runs is not None:
            self._runs.drop_held()

    def _take_fetched(self) -> int:
        """Empty the buffer, while the reader may take from it too. Return the number of events that are lost.

        An at-least-once event of a group goes to another member instead.
        """
        lost = 0
        with contextlib.suppress(IndexError):
            while True:
                event, receipt, _, _ = self._fetched.popleft()
                lost += not isinstance(event, Gap) and (receipt is None or not self.queue)
        return lost

    def _count_unread(self, count: int, reason: str) -> None:
        if self._subscription._warns_of_discards:
            self._subscription._drops.report("event", self.pattern, reason, count)
        elif count:
            _log.info("%s", describe_drop("event", self.pattern, reason, count))

    def _meta_of(self, event: Event[T] | Gap) -> Mapping[int, Any]:
        return {} if isinstance(event, Gap) else meta_to_forward(event)

    def _series_of(self, event: Event[T] | Gap) -> Series | None:
        return self._series

    def _size_of(self, event: Event[T] | Gap) -> int:
        return self._size

    async def _read(self) -> Event[T] | Gap | None:
        with contextlib.suppress(Error):  # the node has stopped, which is no failure of the handler's loop
            return self._next()
        return None

    def _on_handled(self, receipt: Receipt) -> None:
        if receipt in self._receipts:
            del self._receipts[receipt]
            receipt.handled()

    async def _close(self, unread: int) -> None:
        self._count_unread(unread + self._take_fetched(), "the subscription was closed")
        receipts, self._receipts = self._receipts, {}
        for receipt in receipts:
            receipt.give_back()
        await self._subscription.close()

    def _next(self, timeout: float | None = None) -> Event[T] | Gap | None:
        self._reader = threading.get_ident()
        while True:
            if self._receipt is not None:
                # A request for the next event reports the previous one as handled.
                self._defer_report()()
            if not self._fetched:
                self._node._do(lambda: self._fetch(timeout))
            elif (queue := self._subscription._queue).full:
                queue.taken_while_full += 1  # waiting publishers see progress, although the next fetch is far off
            try:
                event, receipt, self._series, self._size = self._fetched.popleft()
            except IndexError:  # no event came, or another thread has just closed the subscription
                return None
            self._receipt = receipt
            # `begin` returns False for a revoked event, which is skipped.
            if receipt is None or receipt.begin():
                return event

    async def _fetch(self, timeout: float | None) -> None:
        """On the loop, wait for one event, and also fetch the events queued behind it.

        A round trip between threads costs far more than an event.
        """
        self._is_fetching = True
        try:
            async with asyncio.timeout(timeout):
                self._keep(await anext(self._subscription))
            # events with `latest=` stay queued, where newer values can replace them
            if self._subscription.pending and not self._subscription._queue.by_series:
                async with asyncio.timeout(0):  # never wait here, because the subscription may skip all pending events
                    while self._subscription.pending and len(self._fetched) < _EVENTS_AT_ONCE_MAX:
                        self._keep(await anext(self._subscription))
        except (TimeoutError, StopAsyncIteration):
            pass  # no event came in time, or the subscription has ended
        finally:
            self._is_fetching = False

    def _keep(self, event: Event[T] | Gap) -> None:
        receipt = self._subscription._take_receipt()
        if receipt is not None:
            receipt.begun = False  # until the reader's thread takes the event
            self._receipts[receipt] = None
        self._fetched.append((event, receipt, self._subscription._take_series(), self._subscription._size))


class _Payload(NamedTuple):
    """The payload of an event on its way to the handler of a `DecodingSubscription`."""

    body: Body
    value: Any


class DecodingSubscription(NodeSubscription[T]):
    """A subscription whose handler has annotations or retries. It reads encoded events, and decodes one for each run.

    Args:
        handler: Takes an event whose payload is a result of `decode`.
        takes_gaps: Whether it also takes a `Gap`. Otherwise the next event's `missed` counts the dropped events.
    """

    def __init__(
        self,
        node: "Node",
        subscription: Subscription[Event[T] | Gap],
        handler: Callable[[Any], Any],
        retries: int,
        decode: Callable[[Body], Any],
        *,
        takes_gaps: bool,
        concurrency: int,
        ordered_by: OrderedBy | None,
    ) -> None:
        def key_of(event: Event[_Payload]) -> Hashable:
            if callable(ordered_by):
                return ordered_by(_opened(event))
            return field_of(str(ordered_by), subscription.pattern, subscription._warnings.warn, event.payload.value)

        self._decode = decode
        self._takes_gaps = takes_gaps
        options: dict[str, Any] = {"concurrency": concurrency, "ordered_by": None if ordered_by is None else key_of}
        super().__init__(node, subscription, lambda event: handler(_opened(event)), retries, **options)

    async def _read(self) -> Event[Any] | Gap | None:
        dropped = 0
        while (event := await super()._read()) is not None:
            if not isinstance(event, Gap):
                try:
                    return self._decoded(after_gap(event, dropped) if dropped else event, event.payload)
                except BadRequest as error:
                    self._node._do_unless_stopped(functools.partial(self._count_invalid, event.subject, error))
            elif self._takes_gaps:
                return event
            else:
                dropped += event.count
        return None

    async def _count_invalid(self, subject: str, error: BadRequest) -> None:
        self._subscription._count_invalid(subject, error)

    def _retried(self, event: Event[Any] | Gap) -> Event[Any] | Gap:
        if isinstance(event, Gap):
            return event
        retried = msgspec.structs.replace(event, redelivered=True, attempt=event.attempt + 1)
        return self._decoded(retried, event.payload.body)

    def _decoded(self, event: Event[Any], body: Any) -> Event[_Payload]:
        return msgspec.structs.replace(event, payload=_Payload(body, self._decode(body)))


def _opened(event: Event[Any] | Gap) -> Event[Any] | Gap:
    return event if isinstance(event, Gap) else msgspec.structs.replace(event, payload=event.payload.value)


async def iterate_on_thread(items: Iterator[Any]) -> AsyncIterator[Any]:
    """Yield the items of a blocking iterator, which runs on a thread of its own.

    The loop's executor would not do: the loop's shutdown would wait for a thread that the iterator blocks.
    """
    workers = WorkerThreads("fdn-sync-items")
    try:
        # one context for all steps, because a `with` block may enclose a generator's `yield`
        context = contextvars.Context()
        while (item := await on_thread(workers, context.run, next, items, _END)) is not _END:
            yield item
    finally:
        workers.end()
