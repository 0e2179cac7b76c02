"""`Subscription`: the iterator form of a subscription, and the base class of the handler form.

`fdn.events.handler_subscriptions` has the other form, a handler that is run for each event.

A *receipt* tracks an at-least-once event until it is handled, or given back for redelivery. A *series* is the events
with one `latest=` name, of which only the newest stays queued. A *holdup* is a reader that blocks publishers.
"""

import asyncio
import functools
import logging
import types
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Generic, TypeVar

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.events.event_runs import SharedRun
from fdn.events.queue import UNKNOWN, EventQueue, Gap, OverflowPolicy, QueuedEvent, missed_of, sum_missed
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.conflation import series_of
from fdn.messages.delivery_receipt import attempt_of
from fdn.messages.drop_log import EXPIRED, describe_drop
from fdn.messages.failure_log import FailureLog
from fdn.messages.holdups import Holdup
from fdn.messages.message_metrics import Recorder
from fdn.messages.observers import Observer, observe_instant
from fdn.messages.offers import Subscriber
from fdn.messages.payloads import DECODE_ERRORS, decode
from fdn.messages.subject_matching import valid_queue, valid_subscription
from fdn.receiving.cursor import finish_readers
from fdn.receiving.delivery import Marks, Outcome
from fdn.receiving.on_loop import OnLoop
from fdn.receiving.source import locator
from fdn.runtime.data.send_options import clusters_of
from fdn.scopes.background import done_within, wait_woken, wake
from fdn.scopes.context import Scope, inherited_meta, unpack_headers, unpack_trace, unpack_tracestate
from fdn.scopes.tracing import parse_trace, traceparent_of
from fdn.transports.credit import Ticket
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.durations import NO_LIMIT_S

__all__ = ("Event", "Subscription", "after_gap", "event_of", "meta_to_forward", "policy_of")

T = TypeVar("T")
I_co = TypeVar("I_co", covariant=True)  # the item type of the iterator: `Event[T]`, or `Event[T] | Gap`
_NO_HEADERS: Final[Mapping[str, str]] = types.MappingProxyType({})
_CLUSTERS: Final = int(MetaKey.CLUSTERS)
_MISSED: Final = int(MetaKey.MISSED)
_STAMP: Final = int(MetaKey.STAMP)
_log = logging.getLogger(__name__)
_TRACE, _TRACESTATE, _HEADERS = int(MetaKey.TRACE), int(MetaKey.TRACESTATE), int(MetaKey.HEADERS)
_OVERRUN: Final = "the queue is full, and the event came along a tree or without credit; raise queue_max"
_TOO_MANY_SUBJECTS: Final = "the newest events of all subjects exceed queue_max or events.queue_bytes_max"
_EVENTS_PER_PASS_MAX: Final = 256  # events read without waiting, before the reader yields to the event loop


class Event(msgspec.Struct, Marks, Generic[T], frozen=True, dict=True):
    """An event that a node has received. A reader settles an at-least-once event with `with event:` or a mark.

    Attributes:
        subject: The subject of the event.
        payload: The payload, as plain values or as the subscription's `payload` type.
        origin: Node id of the publisher's node.
        trace_id: The trace id as 32 hex digits, or empty.
        headers: The sender's headers, including inherited baggage.
        redelivered: Whether the message was delivered before. A handler may already have processed it.
        clusters: The names of the other clusters that the event passed through, in order.
        attempt: 1 for the first run; each retransmission, redelivery and retry adds 1.
        parent_id: The span that published it, 16 hex digits, or empty.
        trace_flags: The W3C trace flags of the publisher.
        tracestate: The W3C `tracestate` header of the publisher, or empty.
    """

    subject: str
    payload: T
    origin: str
    trace_id: str = ""
    headers: Mapping[str, str] = _NO_HEADERS
    redelivered: bool = False
    clusters: tuple[str, ...] = ()
    attempt: int = 1
    parent_id: str = ""
    trace_flags: int = 0
    tracestate: str = ""

    @property
    def traceparent(self) -> str:
        """The W3C header of the publisher's span, or empty. Pass it to `fdn.trace` to continue that trace."""
        return self.trace_id and traceparent_of(self.trace_id, self.parent_id, self.trace_flags)

    @property
    def node_id(self) -> str:
        """The id of the publisher's node. Alias of `origin`."""
        return self.origin

    @property
    def node_name(self) -> str:
        """The name of the publisher's node."""
        return self.origin.rpartition("-")[0]

    @property
    def missed(self) -> int:
        """The number of events that were lost just before this one, or -1 if it is unknown, as after a broken link."""
        return 0

    @classmethod
    def _from_event(cls, event: Any) -> "Event[Any]":
        """Convert an event of another class. The binder knows an event class by this method."""
        made = _EventAfterGap if cls is Event and event.missed else cls
        fields = {name: getattr(event, name) for name in made.__struct_fields__ if hasattr(event, name)}
        if meta := getattr(event, "_trace_meta", None):  # a client's event keeps its trace encoded
            traced = event_of(QueuedEvent(Envelope(Kind.EVENT, event.subject, meta=meta), event.origin), None)
            fields = {name: getattr(traced, name) for name in Event.__struct_fields__} | fields
        vars(converted := made(**fields))["_deliveries"] = event._deliveries
        return converted


class _EventAfterGap(Event[T], frozen=True):
    """An event with a count of missed events. A field of `Event` would shift the fields of `DurableEvent`."""

    missed: int = 0


def event_of(delivery: QueuedEvent, payload: Any, dropped: int = 0) -> Event[Any]:
    """Return the event of a delivery. `dropped` counts the events that its queue has dropped just before it."""
    meta = delivery.envelope.meta or {}
    trace_id, parent_id = unpack_trace(meta.get(_TRACE))
    # the trace meta is (trace id, span id, flags)
    flags = meta[_TRACE][2] & 0xFF if trace_id else 0
    state = unpack_tracestate(meta[_TRACESTATE]) if _TRACESTATE in meta else ""
    headers = unpack_headers(meta.get(_HEADERS)) or _NO_HEADERS
    attempt = attempt_of(meta)
    clusters = clusters_of(meta) if _CLUSTERS in meta else ()
    event = Event(
        delivery.envelope.to,
        payload,
        delivery.origin,
        trace_id.hex(),
        headers,
        attempt > 1,
        clusters,
        attempt,
        parent_id.hex(),
        flags,
        state,
    )
    return after_gap(event, missed) if (missed := sum_missed(dropped, missed_of(meta))) else event


def after_gap(event: Event[Any], dropped: int) -> Event[Any]:
    """Return an event whose `missed` also counts the `dropped` events before it."""
    return _EventAfterGap(**{**msgspec.structs.asdict(event), "missed": sum_missed(event.missed, dropped)})


def meta_to_forward(event: Event[Any]) -> dict[int, Any]:
    """Return the trace and headers of `event` as meta, for a gateway that forwards it."""
    if not event.trace_id and not event.headers:
        return {}
    scope = parse_trace(event.traceparent, event.tracestate) or Scope()
    return inherited_meta(msgspec.structs.replace(scope, headers=event.headers)) or {}


class Subscription(OnLoop[I_co]):
    """A node's subscription. Iterate over it, and close it or use `async with`.

    ```python
    async with await node.subscribe("orders.*.created") as orders:
        async for event in orders:
            ...
    ```

    Events from one publishing task arrive in order. With a dropping policy, a `Gap` marks dropped events. An event with
    the wrong payload type is dropped, logged and counted in `failed`. After the node stops, iteration yields the queued
    events and ends.

    A loop's next step acknowledges an at-least-once event, and any other end of the loop repeats it. After `next`,
    `acquire` or `batches`, only a `with` block or a mark acknowledges.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
        policy: The action when the queue is full.
        unaware: The names of the living members that had not confirmed the subscription when `subscribe` returned. They
            learn of it once reachable.
        failed: Events whose payload did not fit, or whose last run has failed.
        expired: Events dropped because the publisher's deadline had passed before they were read.
        superseded: Events that a newer event has replaced in the queue, by the publisher's or subscriber's `latest`.
        deliver: The callback through which the node queues an event. Applications do not call it.
    """

    def __init__(
        self,
        pattern: str,
        *,
        queue: str,
        policy: OverflowPolicy,
        events_max: int,
        bytes_max: int,
        decoder: "msgspec.msgpack.Decoder[Any]",
        loop: asyncio.AbstractEventLoop,
        detach: "Callable[[Subscription[Any]], None]",
        withdraw: "Callable[[Subscription[Any]], Awaitable[None]]",
        observer: Observer | None = None,
        recorder: Recorder | None = None,
        latest: bool = False,
    ) -> None:
        super().__init__(loop)
        recorder = recorder or Recorder(loop)
        self._drops = recorder.drops
        # A program that iterates decides itself when to stop, so its unread events are logged as information.
        self._warns_of_discards = False
        self._is_for_client = False
        self._may_run_inline = False  # whether `deliver` may call a handler
        self._is_followed = False  # whether publishers send the unread at-least-once events to a client's next node
        self._subscriber = Subscriber()  # how the node's record lists this subscription
        self._on_gap: Callable[[], object] = bool  # tells a client at once that events may have been missed
        # An iterator's drain is short, because publishers may wait for its queue, and its reader for the drain.
        self._has_long_drain = False
        self._meters = recorder.tables["event.in"]
        self.pattern = valid_subscription(pattern)
        self._meters.declare(self.pattern)
        self.queue = valid_queue(queue)
        self.policy = policy
        if events_max < 1:
            raise ConfigError(f"queue_max={events_max}", hint="expected at least 1")
        self.unaware: tuple[str, ...] = ()
        self.failed = self.expired = self.superseded = 0
        self._recorder = recorder
        self._decode = decoder.decode
        # Raises `BadRequest`. A blocking node replaces it by that of its handler.
        self._decode_body: Callable[[Any], Any] = functools.partial(decode, decoder=decoder)
        # `_detach` removes the subscription from the node. `_withdraw` only stops announcing it, and waits for the
        # members.
        self._detach = detach
        self._withdraw = withdraw
        self._log = FailureLog(loop, "%d event(s) failed, the last of %s: %s")
        self._closed = False
        self._readers: list[asyncio.Future[None]] = []
        self._senders: dict[asyncio.Event, None] = {}  # each keeps its place until it has sent
        self._reads = 0
        self._unreported = 0  # the missed events that the next event will count
        # An attribute, so that `fdn.sync.node_streams` can replace it. `fdn.events.pubsub.Events.holdups` calls it.
        self._find_holdup: Callable[[], Holdup | None] = self._holdup
        # Set by a handler or a forwarding reader. It takes the first events of a run at once, and returns their number.
        self._take_run: Callable[[SharedRun, Ticket], int] | None = None
        self._observer = observer
        self.deliver: Callable[[QueuedEvent, Ticket], None]
        self._is_latest = latest
        if latest and policy is OverflowPolicy.WAIT:
            from fdn.events.latest_queue import LatestQueue  # imported late, because few programs need it

            on_dropped = functools.partial(self._drops.report, "event", self.pattern, _TOO_MANY_SUBJECTS)
            self._use_queue(LatestQueue(events_max, bytes_max, on_dropped))
        else:
            self._use_queue(EventQueue(policy, events_max, bytes_max))

    def _use_queue(self, queue: EventQueue) -> None:
        """Set the queue, before the first event arrives."""
        self._queue = queue
        queue.on_space = self._on_space
        queue.on_superseded = self._count_superseded
        queue.on_overrun = functools.partial(self._drops.report, "event", self.pattern, _OVERRUN)
        self._takes = queue.takes
        self.deliver = self._usual_deliver = queue.put if self._observer is None else self._put_observed
        if self._is_latest:
            from fdn.events.latest_queue import SubjectSeries

            self.deliver = SubjectSeries(self.deliver).deliver

    def _deliver_run(self, run: SharedRun, ticket: Ticket) -> None:
        """Accept a run at once if possible, or else event by event."""
        taken = 0
        # Code that has replaced `deliver` must see each event.
        if self._take_run is not None and run.may_pass and self.deliver is self._usual_deliver:
            taken = self._take_run(run, ticket)
        if taken == run.count:
            return
        queue = self._queue
        if type(queue) is EventQueue and self.deliver == queue.put and queue.takes(run.count, run.size):
            queue.put_all(run.deliveries[taken:])
        else:
            for delivery in run.deliveries[taken:]:
                deliver = self.deliver  # CPython calls a local faster than a function that is an attribute
                deliver(delivery, ticket)

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} queue={self.queue!r} pending={self.pending}>"

    def _take(self) -> Event[Any] | Gap | None:
        queue = self._queue
        while self._reads < _EVENTS_PER_PASS_MAX:
            self._reads += 1
            if queue.count and not (queue.full or queue.by_series) and type(queued := queue.items[0]) is QueuedEvent:
                queue.items.popleft()  # `EventQueue.take`, inlined for the case in which it does no more
                queue.count -= 1
                queue.size -= len(queued.envelope.body)
            elif type(taken := queue.take()) is QueuedEvent:
                queued = taken
            else:
                return taken  # type: ignore[return-value]
            envelope = queued.envelope
            (self._meters.known.get(envelope.to) or self._meters[envelope.to]).untimed += 1
            if envelope.meta is None and not queued.deadline_at and not queued.is_acknowledged:
                try:
                    return Event(envelope.to, self._decode(envelope.body), queued.origin)
                except DECODE_ERRORS:
                    pass  # `_event` reports the full error
            if (event := self._event(queued)) is not None:
                if queued.is_acknowledged:
                    self._hold(event, queued)
                return event
        return None

    async def _wait(self, timeout_s: float, wanted: int = 1) -> bool:
        self._reads = 0
        if self._queue.items:
            await yield_to_loop()
            return True
        if self._closed:
            return False
        self._queue.on_more = self._on_more
        if timeout_s >= NO_LIMIT_S:
            await wait_woken(self._readers)
            return True
        return await done_within(timeout_s, wait_woken(self._readers))

    def _wake(self) -> None:
        self._call(wake, self._readers)

    def _take_queued(self) -> QueuedEvent | Gap | None:
        """Return the next item of the queue, for a reader that ends its receipt itself."""
        self._reads += 1
        if type(queued := self._queue.take()) is QueuedEvent:
            self._meters[queued.envelope.to].untimed += 1
        return queued

    async def _next_queued(self) -> QueuedEvent | Gap | None:
        """Wait for `_take_queued`. Return None at the end."""
        while not self._queue.items or self._reads >= _EVENTS_PER_PASS_MAX:
            if not await self._wait(NO_LIMIT_S):
                return None
        return self._take_queued()

    def _report(self, token: QueuedEvent, outcome: Outcome, error: BaseException | None) -> None:
        if outcome is Outcome.FAILED and error is not None:
            self._on_failed(token.envelope.to, error)
        self._call(token.give_back if outcome is Outcome.RETURNED else token.handled)

    @property
    def dropped(self) -> int:
        """Events dropped because the queue was full, or by their publishers while this node was blocked."""
        return self._queue.dropped

    @property
    def pending(self) -> int:
        """Events that wait to be read."""
        return self._queue.count

    @property
    def used_share(self) -> float:
        """The used share of the queue, by events or by bytes, from 0 to 1."""
        return min(1.0, self._queue.used_share)

    @property
    def _may_repeat(self) -> bool:
        """Whether the subscription may decode an at-most-once event again."""
        return False

    @property
    def closed(self) -> bool:
        """Whether no further event will come in."""
        return self._closed

    @property
    def _is_read(self) -> bool:
        """Whether a handler or a reader works on the events."""
        return bool(self._queue.taken_while_full or (self._reader and self._reader()))

    def _holdup(self) -> Holdup | None:
        """Return a holdup if the full queue makes publishers wait. A slow reader that blocks nobody is no holdup."""
        if self.policy is not OverflowPolicy.WAIT or not self.full or not self.pending:
            return None
        # The first field identifies the holdup. It changes with each event that the reader takes.
        return Holdup(self._queue.taken_while_full, self.pending, locator(self._reader and self._reader()))

    def _note_missed(self, count: int) -> None:
        """Count events that a publisher has dropped, in `dropped` and in the next event. `count` may be `UNKNOWN`."""
        deliver = self.deliver

        # It replaces `deliver` for one event, so that the other events pay for no check.
        def deliver_with_count(delivery: QueuedEvent, ticket: Ticket) -> None:
            if self.deliver is deliver_with_count:
                self.deliver = deliver
            count, self._unreported = self._unreported, 0
            # Other subscriptions share the delivery.
            own = msgspec.structs.replace(delivery)
            own.add_missed(count)
            deliver(own if count else delivery, ticket)
            delivery.is_refused |= own.is_refused

        if not self._unreported:
            self.deliver = deliver_with_count
        self._unreported = sum_missed(self._unreported, count)
        self._queue.dropped += 0 if count == UNKNOWN else count
        self._on_gap()

    def _count_superseded(self) -> None:
        self.superseded += 1
        self._recorder.superseded += 1

    async def close(self) -> None:
        """End the subscription, and notify the cluster. Repeated calls are harmless.

        In a consumer group, other readers get 5 s to finish their at-least-once events. The unacknowledged ones go to
        another member. Other queued events are dropped and counted.
        """
        if self.queue and self._unsettled:
            await finish_readers(self)
        self._posted.flush()
        self._leave()
        self._shut()
        self._drop_waiting("the subscription was closed")

    def _drop_waiting(self, reason: str) -> None:
        """Drop and count the events that wait to be read."""
        self._discard(self._queue.items, reason)
        self._queue.clear()

    def _discard(self, unread: Iterable[object], reason: str, in_runs: int = 0) -> None:
        """Count events that no reader will get. An at-least-once event of a group goes to another member instead."""
        count = in_runs + sum(type(it) is QueuedEvent and not self._goes_on(it) for it in unread)
        if self._warns_of_discards:
            self._drops.report("event", self.pattern, reason, count)
        elif count:
            _log.info("%s", describe_drop("event", self.pattern, reason, count))

    def _goes_on(self, event: QueuedEvent) -> bool:
        """Return whether an unread event reaches another group member, or the next node of its client."""
        if self.queue:
            return event.receipt is not None
        return self._is_followed and MetaKey.NUMBER in (event.envelope.meta or ())

    async def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending.

        An iterator can still read the queued events. A handler has finished them when this call returns, unless the
        handler itself is the caller.
        """
        if not self._closed:
            await self._withdraw(self)
        self._leave()

    def _leave(self) -> None:
        """Stop accepting events, and leave the node. The queued events stay."""
        if not self._closed:
            self.end()
            self._detach(self)

    def end(self) -> None:
        """Stop accepting events, and keep the queued events readable. The node calls this when it stops."""
        self._closed = True
        # `_ignore` gives a late at-least-once event back for redelivery.
        self.deliver = _ignore
        self._queue.release()
        wake(self._readers)
        self._on_space()

    @property
    def has_room(self) -> bool:
        """Whether a new event would be queued without a wait or a drop."""
        return not self._queue.full

    @property
    def full(self) -> bool:
        """Whether a publisher on this node should `wait_room` first."""
        return self._queue.full and self._queue.waits and not self._closed

    def _blocks(self, event: Envelope, origin: str, is_acknowledged: bool) -> bool:
        """Return whether the publisher of this event should `wait_room` first."""
        queue = self._queue
        if not queue.full or queue.admits_one or self._closed or not queue.makes_wait(is_acknowledged=is_acknowledged):
            return False
        return not self._queue.replaces(series_of(origin, event.to, event.meta), len(event.body or b""))

    async def wait_room(self) -> None:
        """Wait until `full` is false."""
        self._senders[woken := asyncio.Event()] = None
        try:
            while self.full:
                woken.clear()
                await woken.wait()
        finally:
            del self._senders[woken]

    def _event(self, queued: QueuedEvent) -> Event[Any] | None:
        """Decode a queued event, on any thread. End one that is revoked, expired or invalid, and return None."""
        if (event := self._decode_again(queued, 0)) is None:
            self._call(queued.handled)
        return event

    def _decode_again(self, token: QueuedEvent, repeats: int) -> Event[Any] | None:
        envelope = token.envelope
        if token.receipt is not None and not token.receipt.begin():
            return None
        if token.deadline_at and self._clock() >= token.deadline_at:
            self._call(self._report_expired)
            return None
        try:
            payload = self._decode_body(envelope.body)
        except BadRequest as invalid:
            self._on_failed(envelope.to, invalid)
            self._note(token, invalid)
            return None
        if envelope.meta and _HEADERS in envelope.meta and not self._is_for_client:
            self._note(token, None)
        event = Event(envelope.to, payload, token.origin) if envelope.meta is None else event_of(token, payload)
        return msgspec.structs.replace(event, redelivered=True, attempt=event.attempt + repeats) if repeats else event

    def _note(self, event: QueuedEvent, error: BadRequest | None) -> None:
        """Record a read event for its story, because no handler's span describes it."""
        if meta := event.envelope.meta:
            self._recorder.spans.note(
                "event.in", event.envelope.to, meta, self._clock(), None, "read", event.origin, error
            )

    def _put_observed(self, delivery: QueuedEvent, ticket: Ticket) -> None:
        assert self._observer is not None
        observe_instant(self._observer, "event.in", delivery.envelope.to, delivery.envelope, delivery.origin)
        self._queue.put(delivery, ticket)

    def _report_expired(self) -> None:
        self.expired += 1
        self._drops.report("event", self.pattern, EXPIRED)

    def _on_failed(self, subject: str, error: BaseException) -> None:
        """Count and log an event that has failed for good, from any thread."""
        self.failed += 1
        self._call(lambda: self._meters[subject].count_error(type(error).__name__))
        self._call(self._log.report, subject, error)

    def _on_more(self) -> None:
        self._queue.on_more = None  # until a reader waits again
        wake(self._readers)

    def _on_space(self) -> None:
        for woken in self._senders:
            woken.set()


def policy_of(policy: str) -> OverflowPolicy:
    """Return the overflow policy with this name.

    Raises:
        ConfigError: The name is unknown.
    """
    try:
        return OverflowPolicy(policy)
    except ValueError:
        raise ConfigError(f"policy={policy!r}", hint=f"expected {', '.join(OverflowPolicy)}") from None


def _ignore(delivery: QueuedEvent, ticket: Ticket) -> None:
    """Drop an event that arrived after the subscription's end."""
    delivery.give_back()
