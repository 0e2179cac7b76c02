"""A client's bounded queue of unread events for one subscription, and the event class that users receive.

A full queue drops its oldest event, and the next event's `missed` counts the drop. An event with `latest=` replaces the
queued event of its *series*, which has the same origin, subject and conflation name.

An at-least-once event has a sequence number. The client reports that number to the node as a cumulative acknowledgement
(HANDLED) when the reader has finished the event. Each connection numbers its events from 1, and the inbox continues its
own numbers across connections. A report can be lost with its connection, so the inbox remembers the ids of the
effectively-once events that its reader has taken.
"""

import array
import bisect
import collections
import contextlib
import math
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple

from fdn.client.backlog_reports import BacklogReports
from fdn.client.bodies import Body, plain
from fdn.client.codec import Meta, ReceivedEnvelope
from fdn.client.decoded import Decoded
from fdn.client.signals import Signal
from fdn.errors import BadRequest, Error, from_wire
from fdn.messages.conflation import LATEST, Series, series_of
from fdn.receiving.delivery import Marks

if TYPE_CHECKING:
    from fdn.client.client_link import ClientLink
    from fdn.client.shared_inbox import SharedInbox

__all__ = ("ClientEvent", "EncodedEvent", "Inbox", "event_of", "events_of")

_WAITING_MAX: Final = 8192
_DRAINING_MAX: Final = 262_144  # the capacity of a draining iterator. Half of it holds a node's default backlog.
# The value of `missed` after a reconnect, when the number of lost events is unknown.
_UNKNOWN: Final = -1
_DROPPING: Final = ("drop_oldest", "drop_newest")
_STAMPS_MAX: Final = 65_536  # for each origin
_ORIGINS_MAX: Final = 1024
_TAKEN_IDS_MAX: Final = 16_384  # more than a full queue and the node's window, whose reports one connection can lose
_BEHIND_MARKS: Final = 4  # the unreturned marks from which the node's window may be closed
_NO_HEADERS: Final[Mapping[str, str]] = types.MappingProxyType({})


class _EventFields(NamedTuple, Generic[Decoded]):
    subject: str
    payload: Decoded
    origin: str
    missed: int
    headers: Mapping[str, str] = _NO_HEADERS
    redelivered: bool = False


class ClientEvent(_EventFields[Decoded], Marks):
    """An event that a client has received. A reader settles an at-least-once event with `with event:` or a mark.

    Attributes:
        subject: The subject of the event.
        payload: The payload, as plain values or as the subscription's `payload` type.
        origin: Node id of the publisher's node.
        missed: The number of events dropped just before this event, by overflow or decoding errors. It is -1 if that
            number is unknown, as after a reconnect.
        headers: The sender's headers.
        redelivered: Whether the message was delivered before. A handler may already have processed it.
        attempt: 1 for the first run; each retransmission, redelivery and retry adds 1.
    """

    # These attributes are outside the tuple, so that an event unpacks into six values.
    attempt = 1
    _number = 0  # the sequence number for HANDLED; 0 if the node expects no report
    _is_acknowledged = False  # whether the event is at-least-once
    _dedup_id = b""  # identifies an effectively-once event of a queue group
    _key: str | bytes | None = None  # the publisher's key
    _series: Series | None = None
    _trace_meta: Mapping[int, Any] = types.MappingProxyType({})  # the envelope's meta, if it holds a trace or headers

    @property
    def node_id(self) -> str:
        """The id of the publisher's node. Alias of `origin`."""
        return self.origin

    @property
    def node_name(self) -> str:
        """The name of the publisher's node."""
        # A node's id is its name, a dash and a suffix.
        return self.origin.rpartition("-")[0]

    @classmethod
    def _from_event(cls, event: Any) -> "ClientEvent":
        """Convert an event of another class. The binder knows an event class by this method."""
        converted = cls(event.subject, event.payload, event.origin, event.missed, event.headers, event.redelivered)
        vars(converted).update(attempt=event.attempt, _deliveries=event._deliveries)
        return converted

    def _copy_with(self, **fields: Any) -> "ClientEvent":
        """Return a copy with other fields, which keeps the attributes outside the tuple."""
        event = self._replace(**fields)
        vars(event).update(vars(self))
        return event


class EncodedEvent(ClientEvent[Any]):
    """A queued event whose `payload` is still a `Body`. Several subscriptions may share it."""

    def with_payload(self, payload: Any) -> ClientEvent:
        """Return the event for one reader, who may change it."""
        subject, _, origin, missed, headers, redelivered = self
        # For speed, `tuple.__new__` bypasses the named tuple's constructor.
        event = tuple.__new__(ClientEvent, (subject, payload, origin, missed, {**headers}, redelivered))
        if attributes := self.__dict__:
            event.__dict__ = attributes.copy()
        return event


def _payload_of(body: Body, decodes: bool) -> tuple[type[ClientEvent], Any]:
    """Return the class and the payload of an event. An undecodable one stays encoded, so that its reader reports it."""
    try:
        return (ClientEvent, plain(body)) if decodes else (EncodedEvent, body)
    except BadRequest:
        return EncodedEvent, body


def event_of(received: ReceivedEnvelope, decodes: bool = False) -> ClientEvent:
    """Convert an EVENT envelope to an event, with plain values if `decodes`. Malformed meta values are ignored."""
    meta = received.meta
    origin, missed, headers = meta.get(Meta.ORIGIN), meta.get(Meta.MISSED), meta.get(Meta.HEADERS)
    earlier_attempts = meta.get(Meta.ATTEMPT)
    made, payload = _payload_of(received.body, decodes and Meta.SEQUENCE not in meta)
    fields = (
        received.to,
        payload,
        origin if isinstance(origin, str) else "",
        missed if isinstance(missed, int) else 0,
        headers if isinstance(headers, dict) else {},
        bool(earlier_attempts),
    )
    event = tuple.__new__(made, fields)
    if earlier_attempts and isinstance(earlier_attempts, int):
        event.attempt += earlier_attempts
    if Meta.SEQUENCE in meta and isinstance(number := meta[Meta.SEQUENCE], int):
        event._number = number
        event._is_acknowledged = True
        if isinstance(dedup_id := meta.get(Meta.DEDUP_ID), bytes):
            event._dedup_id = dedup_id
    if Meta.PARTITION_KEY in meta:
        event._key = meta[Meta.PARTITION_KEY]
    if headers or Meta.TRACE in meta:
        event._trace_meta = meta
    # An at-least-once event is never replaced.
    if LATEST in meta and not event._number:
        event._series = series_of(event.origin, event.subject, meta)
    return event


def events_of(received: ReceivedEnvelope, decodes: bool = False) -> list[ClientEvent]:
    """Convert a RUN envelope to its events. With `decodes`, one call decodes all their payloads, if it can."""
    made, payloads = _payload_of(received.body.packed, decodes)
    if made is EncodedEvent:
        payloads = received.body.bodies()
    origin = named if isinstance(named := received.meta.get(Meta.ORIGIN), str) else ""
    new = tuple.__new__
    if Meta.HEADS not in received.meta:
        # In the order of `_EventFields`: `missed` is 0, and `redelivered` is False.
        return [new(made, (received.to, payload, origin, 0, {}, False)) for payload in payloads]
    events = []
    with contextlib.suppress(TypeError, ValueError, AttributeError):  # a malformed head ends the run
        for (subject, meta), payload in zip(received.meta[Meta.HEADS], payloads, strict=True):
            headers = {**meta[Meta.HEADERS]} if meta and Meta.HEADERS in meta else {}
            event = new(made, (subject, payload, origin, 0, headers, False))
            if meta:
                event._trace_meta = meta
            events.append(event)
    return events


class _Numbering(NamedTuple):
    """One connection's at-least-once events. The inbox's number of each is `base` plus the connection's number."""

    link: "ClientLink"
    epoch: int
    base: int
    kept_max: float = math.inf  # the inbox's last number that is not given back


class Inbox:
    """The protocol state and the event queue of one subscription. The core resubscribes on every connection.

    Args:
        queue: The consumer group, or empty.
        number: The subscription's id on the wire.
        policy: What a full queue does, as on a node; or None.
        queue_max: The number of events at which the queue is full, or None.
        timeout_ms: How long the node may wait for the members' confirmations before it replies. None uses the node's
            setting.

    Attributes:
        confirmed: Whether the node has confirmed the subscription on this connection.
        unaware: The names of the members that had not confirmed when the node replied.
        error: The error with which the subscription has ended, or None.
        signal: Fires when the subscription is confirmed, drained or ended, and for each queued event.
        refusals: How often nodes have refused the subscription since its last confirmation.
        arrived: The number of events that the node has sent since the last SUBSCRIBE.
        dropped: The number of events that a full queue has dropped.
        superseded: The number of events that a newer event of their series has replaced.
        has_handler: Whether a handler reads the events. A program that iterates decides itself when to stop.
        is_draining: Whether the program wants no further events.
        is_drained: Whether the last event of a drain has arrived.
        on_gap: Called when events may have been missed. It must not raise.
        is_handling: Returns whether the subscription has a handler whose loop has not ended.
        capacity: The most unread events.
        shared: The node's subscription, if this inbox is one of its readers.
        decodes_on_arrival: Whether the reader needs each payload only once, and as plain values.
    """

    channel = "events"
    shared: "SharedInbox | None" = None
    is_latest = False  # whether the subscription has `latest=True`
    is_barrier = False  # whether the subscription exists only for its drain, and has no reader
    takes_backlog = False  # whether marks return before their events are read
    dropped_last = 1  # the events that `put` has dropped when it last returned False
    event_of = staticmethod(event_of)  # a client imports this module with its first subscription
    _reliable_mark = 0  # the last mark that has followed an at-least-once event

    def __init__(
        self,
        pattern: str,
        queue: str,
        number: int,
        timeout_ms: int | None,
        policy: str | None = None,
        queue_max: int | None = None,
    ) -> None:
        self.policy = policy or ("wait" if queue_max else None)
        self.queue_max = queue_max
        self.pattern = pattern
        self.queue = queue
        self.number = number
        self.timeout_ms = timeout_ms
        self.confirmed = self._was_confirmed = False
        self.unaware: tuple[str, ...] = ()
        self.error: Error | None = None
        self.closed = False
        self.has_handler = False
        self.refusals = 0
        self.arrived = 0
        self.dropped = self.superseded = 0
        self.is_draining = self.is_drained = False
        self.on_gap: Callable[[], object] = bool
        self.is_handling: Callable[[], bool] = bool
        self.signal = Signal()
        # Answers the node's queries about this queue. It is true while marks wait for events to be taken.
        self.backlog = BacklogReports()
        self.title = f"the subscription to {pattern}"
        self._running = collections.OrderedDict[int, None]()  # the numbers of the taken, unhandled events
        self._finished = 0  # the highest number of a handled event
        self._waiting: collections.deque[ClientEvent] = collections.deque()
        # The newest event of each series; `_waiting` holds a placeholder for it.
        self._newest: dict[Series, ClientEvent] = {}
        self._missed = 0
        self._is_in_gap = False  # from the loss of a node until the next node's confirmation
        self._numberings: list[_Numbering] = []  # oldest first; all but the last still await a report
        self._last_number = self._reported = 0
        self._taken_ids: collections.OrderedDict[bytes, None] | None = None  # None until an event has an id
        self._stamps: dict[str, array.array[int]] = {}  # by origin, the newest stamps in ascending order
        self._series_stamps: collections.OrderedDict[tuple[str, object], int] = collections.OrderedDict()
        self.has_new_stamps = False
        self._sheds = policy in _DROPPING
        self.capacity = queue_max or _WAITING_MAX
        if queue_max and not self._sheds:  # the node's window limits the queue, and closes only with its next mark
            self.capacity = _WAITING_MAX + 2 * queue_max
        self.decodes_on_arrival = False

    def __len__(self) -> int:
        """Return the number of unread events."""
        return len(self._waiting)

    @property
    def queued(self) -> int:
        """The number of events to read."""
        return len(self._waiting)

    @property
    def expects_messages(self) -> bool:
        """Whether further events may arrive."""
        return not (self.closed or self.is_drained) and self.error is None

    @property
    def is_busy(self) -> bool:
        """Whether a handler has or may still get events."""
        return any(it.is_handling() for it in self.readers)

    @property
    def is_resuming(self) -> bool:
        """Whether an earlier connection has confirmed the subscription, and the program waits for further events."""
        return self._was_confirmed and not self.confirmed and not self.is_draining

    @property
    def readers(self) -> "Collection[Inbox]":
        """The inboxes from which the program reads this subscription's events."""
        return (self,)

    @property
    def reporter(self) -> BacklogReports:
        """The backlog that answers the node's holdup request."""
        return self.backlog

    def can_share_with(self, new: "Inbox") -> bool:
        """Return whether a new subscription may share this one at the node."""
        if self.pattern != new.pattern or self.queue or new.queue or self.is_latest or new.is_latest:
            return False
        if self.policy or new.policy:
            return False
        is_ending = self.is_draining or self.is_barrier
        # With the timeout 0, the node's reply does not prove that the members know the subscription.
        return not (is_ending or self.is_behind) and (self.timeout_ms != 0 or new.timeout_ms == 0)

    @property
    def is_behind(self) -> bool:
        """Whether earlier events may wait at the node, which a new reader must not get."""
        return len(self.backlog) >= _BEHIND_MARKS

    def on_mark(self, mark: int, answer: Callable[[int], object], now: float, *, is_reliable: bool) -> int:
        """Pass a mark to `answer` when the earlier events are read. Return the number of events that it has dropped."""
        if is_reliable:
            self._reliable_mark = mark
        self.backlog.return_mark = answer
        self.backlog.add_mark(mark, 0 if self.takes_backlog and not self.is_backlogged else len(self._waiting))
        return 0

    def begin_drain(self) -> None:
        """Note that the program wants no further events. An iterator may read only later, so it takes the backlog."""
        self.is_draining = True
        if not self.has_handler:
            self.takes_backlog = True
            self.capacity = max(self.capacity, _DRAINING_MAX)
            if self.backlog:
                self.backlog.return_mark(self.backlog[-1][1])

    @property
    def is_in_grace(self) -> bool:
        """Whether a slow reader of a shared subscription paces the others, so that `check_grace` must be called."""
        return False

    def check_grace(self, now: float) -> None:
        """End a slow reader's grace period if it has run out."""

    def release_stuck(self, now: float) -> "Collection[Inbox]":
        """Stop waiting for the readers that hold back the others and read nothing. Return those readers."""
        return ()

    def on_drained(self) -> None:
        """Note that the last event of a drain has arrived."""
        self.is_drained = True
        self.signal.fire()

    def finish(self, number: int) -> int:
        """Note that a taken event is handled. Return the number to report, or 0.

        A report covers all earlier events, so it stops before the oldest running event.
        """
        del self._running[number]
        # A dropping policy may have dropped the later events, which count as handled.
        self._finished = max(self._finished, self._last_number if self._sheds and not self._waiting else number)
        oldest = next(iter(self._running), self._finished + 1)
        return oldest - 1 if number < oldest else 0

    def number_event(self, event: ClientEvent, link: "ClientLink") -> None:
        """Replace the connection's number of an at-least-once event by the inbox's own."""
        if not self._numberings or self._numberings[-1][:2] != (link, link.epoch):
            self._numberings.append(_Numbering(link, link.epoch, self._last_number))
        event._number = self._last_number = self._numberings[-1].base + event._number
        if event._dedup_id and self._taken_ids is None:
            self._taken_ids = collections.OrderedDict()

    def skip_duplicate(self, event: ClientEvent) -> bool:
        """Return whether the reader has taken this effectively-once event before. Otherwise remember its id."""
        if self._taken_ids is None or not event._dedup_id:
            return False
        if event._dedup_id not in self._taken_ids:
            self._taken_ids[event._dedup_id] = None
            if len(self._taken_ids) > _TAKEN_IDS_MAX:
                self._taken_ids.popitem(last=False)
            return False
        if self._waiting:
            self._waiting[0] = self._waiting[0]._copy_with(missed=_sum(event.missed, self._waiting[0].missed))
        else:
            self._missed = _sum(event.missed, self._missed)
        return True

    def reports(self, number: int) -> "Iterator[tuple[ClientLink, int]]":
        """Yield each link that must learn that the events up to `number` are handled, with its own number for them."""
        self._reported = max(self._reported, number)
        while self._numberings and number > (oldest := self._numberings[0]).base:
            last = self._numberings[1].base if len(self._numberings) > 1 else self._last_number
            if oldest.link.ready and oldest.link.epoch == oldest.epoch:
                yield oldest.link, int(min(number, last, oldest.kept_max)) - oldest.base
            if number < last or len(self._numberings) == 1:
                return
            del self._numberings[0]

    def owes_report(self, link: "ClientLink") -> bool:
        """Return whether an at-least-once event from a link is not reported yet."""
        return any(it.link is link and self._reported < min(self._last_number, it.kept_max) for it in self._numberings)

    def give_back(self, link: "ClientLink") -> None:
        """Drop a link's unread at-least-once events, and never report them. Its node gives them back to the group."""
        for place, numbering in enumerate(self._numberings):
            last = self._numberings[place + 1].base if place + 1 < len(self._numberings) else self._last_number
            if numbering.link is not link or numbering.epoch != link.epoch:
                continue
            numbers = range(numbering.base + 1, last + 1)
            returned = [it._number for it in self._waiting if it._number in numbers]
            self._numberings[place] = numbering._replace(kept_max=returned[0] - 1 if returned else last)
            self._waiting = collections.deque(it for it in self._waiting if it._number not in numbers)
            for _ in returned:
                self.backlog.on_taken()

    def is_repeated(self, received: ReceivedEnvelope) -> bool:
        """Return whether another node has delivered a stamped event before, or a newer event of its series.

        A queue group gets only one copy.
        """
        match received.meta.get(Meta.TERM):
            case [str(publisher), int(number), str() | bytes() as key, is_repetition] if 0 <= number < 2**63:
                self.has_new_stamps = True
                # A repetition that is older than an event of its key was published before this subscription began.
                is_newest = number > self._series_stamps.get((publisher, key), -1)
                if not self._add_stamp(publisher, number) or (is_repetition and not is_newest):
                    return True
                if key and is_newest and not is_repetition:
                    self._set_newest((publisher, key), number)
        if self.queue or type(stamp := received.meta.get(Meta.STAMP)) is not int:
            return False
        origin = str(received.meta.get(Meta.ORIGIN))
        series = series_of(origin, received.to, received.meta)
        self.has_new_stamps = True
        if series is None:
            return 0 <= stamp < 2**63 and not self._add_stamp(origin, stamp)
        # each node numbers the series of `latest=True` by itself
        name = origin, received.to if self.is_latest else series
        if stamp <= self._series_stamps.get(name, -1):
            return True
        self._set_newest(name, stamp)
        return False

    def _set_newest(self, series: tuple[str, object], stamp: int) -> None:
        self._series_stamps[series] = stamp
        if len(self._series_stamps) > _STAMPS_MAX:
            self._series_stamps.popitem(last=False)

    def _add_stamp(self, origin: str, stamp: int) -> bool:
        """Remember a stamp, and return whether it is new."""
        stamps = self._stamps[origin] = self._stamps.pop(origin) if origin in self._stamps else array.array("q")
        if len(self._stamps) > _ORIGINS_MAX:
            del self._stamps[next(iter(self._stamps))]  # the origin that has been silent for longest
        place = bisect.bisect_left(stamps, stamp)
        if place < len(stamps) and stamps[place] == stamp:
            return False
        stamps.insert(place, stamp)
        if len(stamps) >= 2 * _STAMPS_MAX:
            del stamps[:_STAMPS_MAX]
        return True

    def forget_old_stamps(self) -> None:
        """Forget the stamps, unless one has arrived since the previous call, or a copy may wait behind a backlog."""
        if not (self.has_new_stamps or self.queued):
            self._stamps.clear()
            self._series_stamps.clear()
        self.has_new_stamps = False

    def discard(self) -> int:
        """Empty the queue, and return the number of lost events. The node gives at-least-once events to their group."""
        lost = sum(not event._number for event in self._waiting)
        self._waiting.clear()
        self._newest.clear()
        return lost

    def on_confirmed(self, unaware: Any) -> None:
        """Handle the node's confirmation. `unaware` lists the members that have not confirmed."""
        self.confirmed = self._was_confirmed = True
        self.refusals = 0
        self.unaware = tuple(name for name in unaware if isinstance(name, str)) if isinstance(unaware, list) else ()
        self.end_gap()
        self.signal.fire()

    def on_resent(self) -> None:
        """Mark a gap behind the events that the node has repeated from a lost connection."""
        self._missed = _UNKNOWN

    def on_ended(self, error: Any) -> None:
        """Handle an ERROR with which the node refuses or ends the subscription. `error` is its body."""
        self.end(from_wire(error))

    def end(self, error: Error) -> None:
        """End the subscription with an error. The queued events can still be read."""
        self.error = self.error or error
        self.signal.fire()

    def close(self) -> None:
        """Close the inbox, because its reader is gone."""
        self.closed = True
        self.discard()
        self.signal.fire()

    def on_left(self) -> None:
        """Mark a gap after a lost connection: events published until the next connection are missed."""
        self.backlog.clear()
        was_confirmed, self.confirmed = self.confirmed, False
        if was_confirmed:
            self._mark_gap()

    def on_dormant(self) -> None:
        """Report a possible gap, because the node is silent. The events may still arrive."""
        if self.confirmed and self.expects_messages and not self._is_in_gap:
            self._is_in_gap = True
            self.on_gap()

    def end_gap(self) -> None:
        """Report a gap once more, because events arrive again."""
        if self._is_in_gap:
            self._is_in_gap = False
            self.on_gap()

    def on_leg_ended(self, *, has_gap: bool) -> None:
        """Note that the last event of a former node has arrived."""
        self.backlog.clear()
        if has_gap and self._was_confirmed:
            self._mark_gap()

    def _mark_gap(self) -> None:
        self._missed = _UNKNOWN
        if self.expects_messages and not self._is_in_gap:
            self._is_in_gap = not self.confirmed
            self.on_gap()

    def skip(self, missed: int) -> None:
        """Count a dropped event, and the `missed` events before it."""
        self._missed = _sum(self._missed, 1, missed)
        self.on_gap()

    def skip_taken(self, event: ClientEvent) -> None:
        """Count an event that its reader has taken and cannot use, in the event that follows it."""
        if self._waiting:
            self._count_in_oldest(event)
        else:
            self._missed = _sum(event.missed, 1, self._missed)
        self.on_gap()

    def put(self, event: ClientEvent) -> bool:
        """Queue an event. Return False if the queue was full, and has dropped an event."""
        if event.missed:
            self.on_gap()
        if self.policy == "drop_newest" and len(self._waiting) >= self.capacity and event._series not in self._newest:
            self.dropped += 1
            self.skip(event.missed)
            return False
        # `_missed` counts the events that were lost since the last queued one, or is `_UNKNOWN`. This event reports
        # them.
        if self._missed:
            event = event._copy_with(missed=_sum(self._missed, event.missed))
            self._missed = 0
        if (series := event._series) is not None:
            if (older := self._newest.get(series)) is not None:
                self._newest[series] = event._copy_with(missed=_sum(older.missed, event.missed))
                self.superseded += 1
                return True
            self._newest[series] = event
            # Queue a placeholder. `_pop` exchanges it for the newest event of the series.
            event = event._copy_with(payload=None, missed=0)
        has_capacity = len(self._waiting) < self.capacity
        self._waiting.append(event)
        if not has_capacity:
            self.drop_oldest()
        self.signal.fire()
        return has_capacity

    def drop_oldest(self) -> None:
        """Drop the oldest event, and count it in the next one. There must be two."""
        self.dropped += 1
        self.on_gap()
        self._count_in_oldest(self._pop())

    def _count_in_oldest(self, dropped: ClientEvent) -> None:
        self._waiting[0] = self._waiting[0]._copy_with(missed=_sum(dropped.missed, 1, self._waiting[0].missed))

    def put_run(self, received: ReceivedEnvelope) -> int:
        """Queue the events of a RUN envelope. Return the number of older events that the full queue has dropped."""
        return self.put_plain(events_of(received, self.decodes_on_arrival))

    def put_plain(self, events: list[ClientEvent]) -> int:
        """Queue the events from `events_of`. Return the number of older events that the full queue has dropped."""
        if self._missed or len(self._waiting) + len(events) > self.capacity:
            return sum(not self.put(event) for event in events)
        self._waiting.extend(events)
        self.signal.fire()
        return 0

    @property
    def is_backlogged(self) -> bool:
        """Whether the queue is at least half full."""
        return 2 * len(self._waiting) >= self.capacity

    @property
    def needs_pause(self) -> bool:
        """Whether the client should read its sockets more slowly, so that a reader catches up.

        A full queue causes no pause, so that a stuck reader does not slow the other readers.
        """
        return self.capacity <= 2 * len(self._waiting) < 2 * self.capacity and self.capacity >= _WAITING_MAX

    def take(self) -> ClientEvent | None:
        """Take the oldest event, or return None."""
        if not self._waiting:
            return None
        if self._newest:
            event = self._pop()
        else:  # without placeholders, `_pop` is inlined
            event = self._waiting.popleft()
            if self.backlog:
                self.backlog.on_taken()
        if event._number:
            self._running[event._number] = None
        return event

    def _pop(self) -> ClientEvent:
        event = self._waiting.popleft()
        if event._series is not None:
            newest = self._newest.pop(event._series)
            event = newest._copy_with(missed=_sum(event.missed, newest.missed)) if event.missed else newest
        if self.backlog:
            self.backlog.on_taken()
        return event


def _sum(*missed: int) -> int:
    """Add counts of missed events. The sum is unknown if any count is unknown."""
    return _UNKNOWN if _UNKNOWN in missed else sum(missed)
