"""The iterators of a blocking node: streamed replies, events, and a caller's request items."""

import collections
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.calls.reply_stream import Stream
from fdn.client.scopes import enter
from fdn.errors import Error
from fdn.events.event_handlers import AnnotatedHandler
from fdn.events.queue import Gap, QueuedEvent
from fdn.events.subscriptions import Event, Subscription, after_gap, meta_to_forward
from fdn.messages.conflation import Series
from fdn.receiving.consumer import Consumer
from fdn.receiving.on_threads import OnThreads
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.runtime.data.send_options import key_of
from fdn.sync.readers import BlockingStream

if TYPE_CHECKING:
    from fdn.sync.node import Node

__all__ = ("NodeStream", "NodeSubscription", "iterate_on_thread")

T = TypeVar("T")
G_co = TypeVar("G_co", covariant=True, default=Gap)  # `Never` if the subscription's policy drops nothing
_EVENTS_AT_ONCE_MAX: Final = 256  # events fetched in one round trip to the loop
_END: Final = object()
_STOPPED: Final = "the node has stopped"


class NodeStream(BlockingStream[T]):
    """A streamed reply to a blocking node. Use `with` or `close()` to stop the remote generator early."""

    def __init__(self, node: "Node", stream: Stream[T]) -> None:
        super().__init__(stream, node._do, node._do_unless_stopped)

    def __repr__(self) -> str:
        return f"<blocking {self._stream!r}>"


class NodeSubscription(OnThreads[Event[T] | G_co]):
    """Blocking form of `fdn.Subscription`. It yields events and gaps until it is closed or the node stops.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
    """

    pattern: str = ""
    queue: str = ""

    def __init__(self, node: "Node", subscription: Subscription[Event[T] | Gap]) -> None:
        super().__init__()
        self.pattern = subscription.pattern
        self.queue = subscription.queue
        self._node = node
        self._subscription = subscription
        self._fetched = collections.deque[QueuedEvent | Gap]()
        self._is_fetching = False  # whether a thread waits for the loop to bring an event
        self._takes_gaps = True
        self._dropped = 0  # without `_takes_gaps`, the dropped events that the next event's `missed` counts
        self._report = subscription._report  # type: ignore[method-assign]
        self._decode_again = subscription._decode_again  # type: ignore[method-assign]
        self._wake = subscription._wake  # type: ignore[method-assign]
        self._on_failed = subscription._on_failed  # type: ignore[method-assign]
        subscription._reader = lambda: self._reader and self._reader()  # type: ignore[assignment]
        subscription._unsettled = self._unsettled  # for the node's drain
        subscription._call(node._node._blocking_readers.add, self)

    def _consume(
        self, handler: Callable[[Any], Any], retries: int | None, concurrency: int, key_of: Any, may_outlive: bool
    ) -> None:
        if isinstance(handler, AnnotatedHandler):
            self._subscription._decode_body = handler.decode
            self._takes_gaps = handler.takes_gaps
        self._keeps_tokens = bool(retries) or key_of is not None or may_outlive
        self._subscription._has_handler = self._subscription._warns_of_discards = True
        consumer = Consumer(self, handler, retries, concurrency, key_of, may_outlive)
        self._subscription._find_holdup = lambda: consumer.holdup(self.pending)

    def __repr__(self) -> str:
        return f"<blocking {self._subscription!r}>"

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._subscription.unaware

    @property
    def pending(self) -> int:
        """The number of events that wait to be read or handled."""
        held = self._consumer.order.held if self._consumer else len(self._again)
        return self._subscription.pending + len(self._fetched) + held

    @property
    def superseded(self) -> int:
        """The number of events that a newer event has replaced, by the publisher's or subscriber's `latest`."""
        return self._subscription.superseded + (self._consumer.superseded if self._consumer else 0)

    @property
    def failed(self) -> int:
        """The number of events whose payload did not fit, or whose last run has failed."""
        return self._subscription.failed

    def _close(self) -> None:
        self._node._do_unless_stopped(self._close_on_loop)

    async def _close_on_loop(self) -> None:
        self._subscription._posted.flush()
        self._subscription._leave()
        self._shut()
        self._drop_fetched("the subscription was closed")
        await self._subscription.close()

    async def _drain(self) -> None:
        self._node._do_unless_stopped(self._subscription.drain)
        if self._consumer is not None:
            await self._consumer.wait_ended()

    def _take(self) -> Event[Any] | Gap | None:
        subscription = self._subscription
        while True:
            try:
                queued = self._fetched.popleft()
            except IndexError:
                return None
            if (queue := subscription._queue).full:
                queue.taken_while_full += 1  # waiting publishers see progress, although the next fetch is far off
            if isinstance(queued, Gap):
                if self._takes_gaps:
                    return queued
                self._dropped += queued.count
            elif (event := subscription._event(queued)) is not None:
                if self._dropped:
                    event, self._dropped = after_gap(event, self._dropped), 0
                if queued.is_acknowledged:
                    self._hold(event, queued)
                elif self._keeps_tokens:
                    vars(event)["_token"] = queued
                return event

    async def _wait(self, timeout_s: float, wanted: int) -> bool:
        try:
            return self._node._do(lambda: self._fetch(timeout_s))
        except Error:
            if self._consumer is None and not self._subscription.closed:
                raise
            return False  # the node has stopped

    async def _fetch(self, timeout_s: float) -> bool:
        """On the loop, wait for one event, and fetch those behind it too, because a round trip is expensive."""
        subscription = self._subscription
        if not (self._fetched or self._again or subscription._queue.items):
            self._is_fetching = True
            try:
                if not await subscription._wait(timeout_s):
                    return False
            finally:
                self._is_fetching = False
        # events with `latest=` stay queued, where newer values can replace them
        for _ in range(len(self._fetched), 1 if subscription._queue.by_series else _EVENTS_AT_ONCE_MAX):
            if (queued := subscription._take_queued()) is None:
                break
            self._fetched.append(queued)
        if self._fetched:
            subscription._wake()  # other threads may wait
        return True

    def _drop_fetched(self, reason: str) -> None:
        """On the loop, give back or count the events that no thread has taken."""
        unread = []
        with contextlib.suppress(IndexError):
            while True:
                unread.append(queued := self._fetched.popleft())
                if isinstance(queued, QueuedEvent):
                    queued.give_back()
        self._subscription._discard(unread, reason)

    def _is_busy(self) -> bool:
        """On the loop, return whether a drain must wait for the handler. It cannot if the handler has begun it."""
        if (consumer := self._consumer) is None or consumer.ended.is_set() or consumer.is_caller:
            return False
        return not self._is_fetching or bool(self.pending or consumer.running)

    def _on_node_stopped(self) -> None:
        """On the loop, drop and count the events that no thread has finished."""
        self._is_shut = True
        self._subscription._drop_waiting(_STOPPED)
        self._drop_fetched(_STOPPED)
        if (consumer := self._consumer) is not None:
            if not consumer.is_caller:  # otherwise the handler waits for this stop, and then goes on
                self._subscription._discard((), _STOPPED, sum(consumer.at_risk.copy().values()))
            consumer.drop_held()

    # -- for the consumer

    _client_name = ""

    def _enter_scope(self, event: Event[T] | Gap | None) -> contextvars.Token[Any] | None:
        meta = meta_to_forward(event) if isinstance(event, Event) else {}
        return enter(meta) if meta or event is None else None

    def _weight(self, token: QueuedEvent | None) -> tuple[int, Series | None]:
        return (0, None) if token is None else (len(token.envelope.body), token.series)

    def _publisher_key(self, token: QueuedEvent) -> str | bytes | None:
        return key_of(token.envelope.meta)

    def _on_unhandled(self, count: int) -> None:
        self._subscription._call(self._subscription._discard, (), "the subscription has ended", count)

    def _is_leaving(self) -> bool:
        node = self._node._node

        async def has_other_member() -> bool:
            return self.queue in node._events.routing.groups_elsewhere(self.pattern)

        try:
            return node._stopping is not None and self._node._do(has_other_member)
        except Error:  # the node has stopped
            return False

    def _on_consumer_ended(self) -> None:
        self._threads.end()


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
