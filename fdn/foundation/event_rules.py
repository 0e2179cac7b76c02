"""The event struct of Foundation 1.x, and the functions of `EventLogic` and `EventValidator`.

They create, serialize, filter and validate events. The store is in `fdn.foundation.events`.
"""

import operator
import time
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result, catalogued, failure
from fdn.foundation.session import running
from fdn.foundation.terms import ENCODING_ERRORS, decode, encode
from fdn.foundation.values import (
    deep_size,
    generate_correlation_id,
    generate_id,
    monotonic_timestamp,
    truncate_if_large,
    valid_positive_integer,
)

__all__ = (
    "EventStruct",
    "create_event",
    "create_function_entry",
    "create_function_exit",
    "create_state_change",
    "deserialize_event",
    "filter_by_time_range",
    "group_by_correlation",
    "select",
    "serialize_event",
    "transform_event_data",
    "validate",
    "validate_event_type",
    "validate_fields",
)

_DATA_BYTES_MAX: Final = 1_000_000
_EVENT_BYTES_MAX: Final = 2 * _DATA_BYTES_MAX
_KNOWN_TYPES: Final = (
    *("function_entry", "function_exit", "state_change", "message_send", "message_receive", "spawn", "exit", "link"),
    *("unlink", "monitor", "demonitor", "system_event", "custom_event", "config_updated", "config_reset", "default"),
    *("test", "test1", "test2", "test3", "test_event", "type_a", "type_b"),
)
_FIELD_TYPES: Final[Mapping[str, type]] = {
    "event_type": str,
    "event_id": int,
    "timestamp": int,
    "wall_time": datetime,
    "node": str,
    "pid": Pid,
    "correlation_id": str,
    "parent_id": int,
}


@dataclass(frozen=True)
class EventStruct:
    """`Foundation.Types.Event`. `timestamp` is the monotonic clock of the event's own node."""

    event_type: Any = None
    event_id: Any = None
    timestamp: Any = None
    wall_time: Any = None
    node: Any = None
    pid: Any = None
    correlation_id: Any = None
    parent_id: Any = None
    data: Any = None

    @classmethod
    def new(cls, event_type: str = "default", **fields: Any) -> "EventStruct":
        """Return an unchecked event with a new id, and a timestamp in nanoseconds."""
        return cls(event_type, **{**_defaults(), "timestamp": time.monotonic_ns(), "data": {}, **fields})

    @classmethod
    def empty(cls) -> "EventStruct":
        """Return an event whose fields are all None."""
        return cls()


def create_event(event_type: str, data: Any, **fields: Any) -> Result[EventStruct]:
    """Return a valid event. `fields` replace the defaults, which include a new id and a new correlation id."""
    event = EventStruct(event_type, data=data, **{**_defaults(), "correlation_id": generate_correlation_id(), **fields})
    checked = validate(event)
    return checked if isinstance(checked, Err) else Ok(event)


def create_function_entry(
    module: Any, function: str, arity: int, args: Sequence[Any], **fields: Any
) -> Result[EventStruct]:
    """Return a `function_entry` event. `fields` may also give `caller_module`, `caller_function` and `caller_line`."""
    caller = {name: fields.pop(name, None) for name in ("caller_module", "caller_function", "caller_line")}
    call = {"call_id": generate_id(), "module": _name(module), "function": function, "arity": arity}
    return create_event("function_entry", {**call, "args": truncate_if_large(args), **caller}, **fields)


def create_function_exit(
    module: Any, function: str, arity: int, call_id: int, result: Any, duration_ns: int, exit_reason: Any
) -> Result[EventStruct]:
    """Return a `function_exit` event."""
    call = {"call_id": call_id, "module": _name(module), "function": function, "arity": arity}
    end = {"result": truncate_if_large(result), "duration_ns": duration_ns, "exit_reason": exit_reason}
    return create_event("function_exit", call | end)


def create_state_change(pid: Any, callback: str, old: Any, new: Any, **fields: Any) -> Result[EventStruct]:
    """Return a `state_change` event. `fields` may also give `trigger_message` and `trigger_call_id`."""
    data = {
        "server_pid": pid,
        "callback": callback,
        "old_state": truncate_if_large(old),
        "new_state": truncate_if_large(new),
        "state_diff": "no_change" if old == new else "changed",
        **{name: fields.pop(name, None) for name in ("trigger_message", "trigger_call_id")},
    }
    return create_event("state_change", data, **fields)


def serialize_event(event: EventStruct, *, compression: bool = True) -> Result[bytes]:
    """Return the event as MessagePack inside zlib."""
    try:
        return Ok(zlib.compress(encode(dict(vars(event))), 6 if compression else 0))
    except ENCODING_ERRORS as error:
        return Err(catalogued("serialization_failed", f"the event cannot be encoded: {error}"))


def deserialize_event(data: bytes) -> Result[EventStruct]:
    """Decode and validate the result of `serialize_event`."""
    try:
        event = EventStruct(**decode(zlib.decompressobj().decompress(data, _EVENT_BYTES_MAX)))
    except (zlib.error, *ENCODING_ERRORS) as error:
        return Err(catalogued("deserialization_failed", f"the bytes hold no event: {error}"))
    checked = validate(event)
    return checked if isinstance(checked, Err) else Ok(event)


def group_by_correlation(events: Iterable[EventStruct]) -> dict[str | None, list[EventStruct]]:
    """Group events by their correlation id."""
    groups: dict[str | None, list[EventStruct]] = {}
    for event in events:
        groups.setdefault(event.correlation_id, []).append(event)
    return groups


def filter_by_time_range(events: Iterable[EventStruct], start: int, end: int) -> list[EventStruct]:
    """Return the events from `start` to `end`, both included."""
    return [event for event in events if start <= event.timestamp <= end]


def select(events: list[EventStruct], wanted: Mapping[str, Any]) -> list[EventStruct]:
    """Return the events that the filters of `Events.query` select. Unknown filters are ignored."""
    if wanted.get("event_type") is not None:
        events = [event for event in events if event.event_type == wanted["event_type"]]
    if wanted.get("time_range") is not None:
        events = filter_by_time_range(events, *wanted["time_range"])
    if wanted.get("order_by") in ("event_id", "timestamp"):
        events = sorted(events, key=operator.attrgetter(wanted["order_by"]))
    return events[wanted.get("offset") :][: wanted.get("limit")]


def transform_event_data(event: EventStruct, function: Callable[[Any], Any]) -> EventStruct:
    """Return a copy whose data is `function(data)`."""
    return replace(event, data=function(event.data))


def validate(event: EventStruct) -> Result[None]:
    """Check the fields, and the size of the data."""
    if isinstance(checked := validate_fields(event), Err):
        return checked
    if (size := deep_size(event.data)) > _DATA_BYTES_MAX:
        message = f"the data has {size} bytes; expected at most {_DATA_BYTES_MAX}"
        return failure("data_too_large", 2003, message, "high", "data.validation", size=size, max_size=_DATA_BYTES_MAX)
    return OK


def validate_fields(event: EventStruct) -> Result[None]:
    """Check the required fields, and the types of all fields."""
    fields = vars(event)
    for name in ("event_id", "event_type", "timestamp"):
        if fields[name] is None:
            return failure("validation_failed", 2001, f"{name} is None", "high", "data.validation")
    for name, kind in _FIELD_TYPES.items():
        value, is_id = fields[name], name in ("event_id", "parent_id")
        if value is not None and not (valid_positive_integer(value) if is_id else isinstance(value, kind)):
            message = f"{name} is {value!r}; expected {'a positive int' if is_id else kind.__name__}"
            return failure("type_mismatch", 2002, message, "medium", "data.validation")
    return OK


def validate_event_type(event_type: object) -> Result[None]:
    """Check a type against the 23 names that 1.x knows. The store accepts every type."""
    if not isinstance(event_type, str):
        return failure("type_mismatch", 2002, f"the type is {event_type!r}; expected str", "medium", "data.validation")
    if event_type not in _KNOWN_TYPES:
        context = {"event_type": event_type, "allowed_types": list(_KNOWN_TYPES)}
        return failure("invalid_event_type", 2004, f"{event_type} is unknown", "medium", "data.validation", **context)
    return OK


def _defaults() -> dict[str, Any]:
    session = running()
    return {
        "event_id": generate_id(),
        "timestamp": monotonic_timestamp(),
        "wall_time": datetime.now(UTC),
        "node": session.name if session else "nonode@nohost",
        "pid": current_pid(),
    }


def _name(module: Any) -> Any:
    return getattr(module, "__name__", module)
