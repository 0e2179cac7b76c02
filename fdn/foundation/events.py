"""The event store of Foundation 1.x: `Foundation.Events` and `EventStore`.

As in 1.x, the store is a table in this process, and needs no disk. Each stored event is also published on
`foundation.stored.TYPE`, so a subscriber or a durable stream can take over from the table.
"""

import copy
import dataclasses
import functools
import logging
import operator
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from fdn.errors import Error
from fdn.events.queue import Gap
from fdn.foundation import event_rules, telemetry
from fdn.foundation.event_rules import EventStruct
from fdn.foundation.event_rules import create_function_entry as function_entry
from fdn.foundation.event_rules import create_function_exit as function_exit
from fdn.foundation.event_rules import create_state_change as state_change
from fdn.foundation.event_rules import deserialize_event as deserialize
from fdn.foundation.event_rules import serialize_event as serialize
from fdn.foundation.pids import Pid, current_pid, pid_named
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.section import config_value
from fdn.foundation.session import FoundationSession, available, current, running, served
from fdn.foundation.telemetry import initialize
from fdn.foundation.terms import plain
from fdn.foundation.values import monotonic_timestamp, valid_positive_integer
from fdn.scopes.tracing import current_span

__all__ = (
    "available",
    "debug_new_event",
    "deserialize",
    "emit_distributed",
    "enable_distributed_correlation",
    "enable_intelligent_correlation",
    "function_entry",
    "function_exit",
    "get",
    "get_by_correlation",
    "get_correlation_chain",
    "get_recent",
    "get_time_range",
    "initialize",
    "new_event",
    "prune_before",
    "query",
    "reset_state",
    "serialize",
    "serialized_size",
    "state_change",
    "stats",
    "status",
    "store",
    "store_batch",
    "subscribe_cluster_wide",
)

_log = logging.getLogger(__name__)
_UNAVAILABLE: Final = 3000
_DEPTH_MAX: Final = 8
_BY_TIME: Final = operator.attrgetter("timestamp")


class _EventTable:
    """One session's stored events. Beyond `storage.hot.max_events`, the oldest events are evicted."""

    def __init__(self, session: FoundationSession) -> None:
        self.events: dict[int, EventStruct] = {}  # in the order of their arrival
        self.next_id = 1
        self.stored = self.pruned = 0
        self.follows_traces = self.follows_cluster = False
        self.lock = threading.Lock()
        self._session = session

    def add(self, events: Sequence[EventStruct]) -> None:
        events_max = config_value(self._session, "storage", "hot", "max_events")
        with self.lock:
            for event in events:
                self.events[event.event_id] = event
                self.next_id = max(self.next_id, event.event_id) + 1
            self.stored += len(events)
            while len(self.events) > events_max:
                del self.events[next(iter(self.events))]
                self.pruned += 1
                if self.pruned.bit_count() == 1:
                    _log.warning("the event store has storage.hot.max_events (%d), and drops the oldest", events_max)

    def all(self) -> list[EventStruct]:
        with self.lock:
            return list(self.events.values())


def new_event(event_type: str, data: Any, **fields: Any) -> Result[EventStruct]:
    """Return a valid event. `fields` replace the defaults, such as `correlation_id` and `parent_id`."""
    session = running()
    if session and session.state(_EventTable).follows_traces and (span := current_span()):
        fields.setdefault("correlation_id", span.trace_id)
    return event_rules.create_event(event_type, data, **fields)


def debug_new_event(event_type: str, data: Any, **fields: Any) -> EventStruct:
    """Return a valid event, or raise `ValueError`."""
    return new_event(event_type, data, **fields).unwrap()


def serialized_size(event: EventStruct) -> Result[int]:
    """Return the length of the result of `serialize`."""
    result = serialize(event)
    return result if isinstance(result, Err) else Ok(len(result.value))


@served(_UNAVAILABLE)
def status() -> Result[dict[str, Any]]:
    """Return the number of events, and the next id."""
    table = current().state(_EventTable)
    return Ok({"status": "running", "event_count": len(table.events), "next_id": table.next_id})


def store(event: EventStruct | Result[EventStruct]) -> Result[int]:
    """Store an event or an `Ok` with one, and return its id. An `Err` passes through."""
    if isinstance(event, Err):
        return event
    result = store_batch([event.value if isinstance(event, Ok) else event])
    return result if isinstance(result, Err) else Ok(result.value[0])


@served(_UNAVAILABLE)
def store_batch(events: Sequence[EventStruct]) -> Result[list[int]]:
    """Store all events, or none if one is invalid. An event replaces a stored event with the same id."""
    session, events = current(), list(events)
    for event in events:
        if isinstance(checked := _checked(event, event_rules.validate), Err):
            return checked
    session.state(_EventTable).add(_copies(events))
    telemetry.emit_counter(["foundation", "event_store", "events_stored"], len(events))
    for event in events:
        try:
            session.node.publish(
                _subject("stored", event.event_type), _payload(event, plain(event.data)), when_full="refuse"
            )
        except Error as error:
            _log.warning("event %d is stored, but was not published: %s", event.event_id, error)
    return Ok([event.event_id for event in events])


@served(_UNAVAILABLE)
def get(event_id: int) -> Result[EventStruct]:
    """Return a stored event. Raises `TypeError` unless the id is a positive integer."""
    if not valid_positive_integer(event_id):
        raise TypeError(f"the event id is {event_id!r}; expected a positive integer")
    if (event := current().state(_EventTable).events.get(event_id)) is None:
        return failure("not_found", 3001, f"event {event_id} is not stored", "low", "data.retrieval", event_id=event_id)
    return Ok(_copies([event])[0])


@served(_UNAVAILABLE)
def query(filters: Mapping[str, Any] | None = None, /, **more: Any) -> Result[list[EventStruct]]:
    """Select by `event_type` and `time_range`, sort by `order_by`, then apply `offset` and `limit`."""
    return Ok(_copies(event_rules.select(current().state(_EventTable).all(), dict(filters or {}, **more))))


@served(_UNAVAILABLE)
def get_by_correlation(correlation_id: str) -> Result[list[EventStruct]]:
    """Return the events with this correlation id, oldest first. Events of several nodes are sorted by `wall_time`."""
    events = [event for event in current().state(_EventTable).all() if event.correlation_id == correlation_id]
    is_spread = len({event.node for event in events}) > 1 and all(event.wall_time for event in events)
    return Ok(sorted(_copies(events), key=(lambda event: event.wall_time.timestamp()) if is_spread else _BY_TIME))


get_correlation_chain = get_by_correlation


def get_time_range(start: int, end: int) -> Result[list[EventStruct]]:
    """Return the events from `start` to `end`, both included, oldest first."""
    return query(time_range=(start, end), order_by="timestamp")


@served(_UNAVAILABLE)
def get_recent(limit: int = 100) -> Result[list[EventStruct]]:
    """Return the newest `limit` events, oldest first."""
    events = sorted(current().state(_EventTable).all(), key=_BY_TIME)
    return Ok(_copies(events[max(0, len(events) - limit) :]))


@served(_UNAVAILABLE)
def prune_before(timestamp: int) -> Result[int]:
    """Remove the events before `timestamp`, and return their number."""
    table = current().state(_EventTable)
    with table.lock:
        kept = {key: event for key, event in table.events.items() if event.timestamp >= timestamp}
        count, table.events = len(table.events) - len(kept), kept
        table.pruned += count
    return Ok(count)


@served(_UNAVAILABLE)
def stats() -> Result[dict[str, Any]]:
    """Return the store's counters. The estimate of memory is 1,000 bytes for each event."""
    session = current()
    table = session.state(_EventTable)
    return Ok(
        {
            "events_stored": table.stored,
            "events_pruned": table.pruned,
            "start_time": session.started_ms,
            "current_event_count": len(table.events),
            "uptime_ms": monotonic_timestamp() - session.started_ms,
            "memory_usage_estimate": 1000 * len(table.events),
        }
    )


@served(_UNAVAILABLE)
def reset_state() -> Result[None]:
    """Empty the store. This needs `initialize(test_mode=True)`."""
    if not current().test_mode:
        return failure("operation_forbidden", 3002, "reset_state needs test_mode", "high", "security.authorization")
    table = current().state(_EventTable)
    with table.lock:
        table.events, table.next_id, table.stored, table.pruned = {}, 1, 0, 0
    return OK


@served(_UNAVAILABLE)
def emit_distributed(event: EventStruct | str, data: Any = None, **options: Any) -> Result[int]:
    """Publish an event, or a new one of a type and `data`, on `foundation.events.TYPE`. Returns the event's id.

    The data is encoded like any payload of fdn. `options` are those of `node.publish`, such as `confirm=True`.
    """
    session = current()
    if isinstance(event, str):
        if isinstance(made := new_event(event, data), Err):
            return made
        event = made.value
    elif isinstance(checked := _checked(event, event_rules.validate_fields), Err):
        return checked
    session.node.publish(_subject("events", event.event_type), _payload(event, event.data), **options)
    return Ok(event.event_id)


@served(_UNAVAILABLE)
def subscribe_cluster_wide(event_types: str | Sequence[str] = (), pid: Pid | None = None) -> Result[Any]:
    """Send `("distributed_event", event)` to `pid` or the caller, for these types or all. Returns the subscription."""
    types, receiver = {event_types} if isinstance(event_types, str) else set(event_types), pid or current_pid()

    def deliver(event: EventStruct) -> None:
        if not receiver.is_alive():
            subscription.close()
        elif not types or event.event_type in types:
            receiver.send(("distributed_event", event))

    subscription = _subscribe(_subject("events", *types) if len(types) == 1 else "foundation.events.>", deliver)
    return Ok(subscription)


@served(_UNAVAILABLE)
def enable_intelligent_correlation() -> Result[None]:
    """Give new events the id of the current trace as their correlation id. A trace follows calls across nodes."""
    current().state(_EventTable).follows_traces = True
    return OK


@served(_UNAVAILABLE)
def enable_distributed_correlation() -> Result[None]:
    """Copy the events that other nodes store from now on into this node's store, so that chains span nodes."""
    session = current()
    table = session.state(_EventTable)
    if not table.follows_cluster:
        _subscribe("foundation.stored.>", lambda event: None if event.event_id in table.events else table.add([event]))
        table.follows_cluster = True
    return OK


def _subscribe(pattern: str, deliver: Callable[[EventStruct], object]) -> Any:
    """Subscribe to `pattern` until the session ends, and pass each valid event to `deliver`."""

    def handle(published: Any) -> None:
        if isinstance(published, Gap):
            _log.warning("events on %s were lost: %s", pattern, published)
            return
        fields = dict(published.payload)
        fields["pid"] = fields.get("pid") and pid_named(fields["pid"])
        fields["wall_time"] = fields.get("wall_time") and datetime.fromisoformat(fields["wall_time"])
        event = EventStruct(**fields)
        event_rules.validate_fields(event).unwrap()
        deliver(event)

    subscription = current().node.subscribe(pattern, handle)
    current().on_end(subscription.close)
    return subscription


def _copies(events: Sequence[EventStruct]) -> list[EventStruct]:
    """Return deep copies of the events, so that no caller can change a stored event."""
    return [dataclasses.replace(event, data=_copied(event.data, _DEPTH_MAX)) for event in events]


def _copied(value: Any, depth: int) -> Any:
    """Copy deeply. An object that cannot be copied, such as a lock, is shared."""
    try:
        return copy.deepcopy(value)
    except Exception:
        if depth and type(value) is dict:
            return {key: _copied(it, depth - 1) for key, it in value.items()}
        if depth and type(value) in (list, tuple, set):
            return type(value)(_copied(it, depth - 1) for it in value)
        return value


def _checked(event: object, validate: Callable[[EventStruct], Result[None]]) -> Result[None]:
    if not isinstance(event, EventStruct):
        message = f"got a {type(event).__name__}; expected an event from Events.new_event"
        return failure("invalid_argument", 2005, message, "medium", "data.validation")
    return validate(event)


def _payload(event: EventStruct, data: Any) -> dict[str, Any]:
    wall_time = event.wall_time and event.wall_time.isoformat()
    return {**vars(event), "pid": event.pid and event.pid.name, "wall_time": wall_time, "data": data}


@functools.lru_cache(1024)
def _subject(kind: str, event_type: str) -> str:
    return f"foundation.{kind}.{re.sub(r'[^A-Za-z0-9_-]', '_', event_type)[:100] or '_'}"
