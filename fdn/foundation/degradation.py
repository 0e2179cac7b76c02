"""`Config.GracefulDegradation` and `Events.GracefulDegradation`: fallbacks that outlive a shutdown of the services."""

import collections
import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.foundation import config, event_rules, events
from fdn.foundation.event_rules import EventStruct
from fdn.foundation.results import OK, Err, Ok, Result, catalogued, failure
from fdn.foundation.terms import plain
from fdn.foundation.values import deep_size, monotonic_timestamp, truncate_if_large

__all__ = (
    "cleanup_expired_cache",
    "cleanup_fallback_system",
    "deserialize_safe",
    "get_cache_stats",
    "get_with_fallback",
    "initialize_fallback_system",
    "new_event_safe",
    "query_safe",
    "retry_pending_updates",
    "serialize_safe",
    "store_safe",
    "update_with_fallback",
)

_CACHE_MS: Final = 300_000
# The tables `cache` and `pending` map a path to a value and its timestamp. Only valid configuration paths are stored,
# which bounds both tables.
_tables: Final[dict[str, dict[tuple[str, ...], tuple[Any, int]]]] = {}
_unstored: Final[collections.deque[EventStruct]] = collections.deque(maxlen=100)


def initialize_fallback_system() -> Ok[None]:
    """Create the cache and the table of pending updates."""
    _table("cache")
    _table("pending")
    return OK


def cleanup_fallback_system() -> Ok[None]:
    """Forget the cache, the pending updates and the unstored events."""
    _tables.clear()
    _unstored.clear()
    return OK


def get_with_fallback(path: Sequence[str]) -> Result[Any]:
    """Return and cache the running value. After an error, return a cached value of the last 5 minutes."""
    if isinstance(result := config.get(path), Ok):
        _table("cache")[tuple(path)] = (result.value, monotonic_timestamp())
        return result
    cleanup_expired_cache()
    if cached := _table("cache").get(tuple(path)):
        return Ok(cached[0])
    message = f"{list(path)} cannot be read, and is not cached"
    return failure("config_unavailable", None, message, "high", "config.access", path=path, reason=result.error)


def update_with_fallback(path: Sequence[str], value: Any) -> Result[None]:
    """Call `Config.update`. A failed update of an updatable path is kept for `retry_pending_updates`."""
    if result := config.update(path, value):
        _table("pending").pop(tuple(path), None)
        _table("cache")[tuple(path)] = (value, monotonic_timestamp())
    elif list(path) in config.updatable_paths():
        _table("pending")[tuple(path)] = (value, monotonic_timestamp())
    return result


def retry_pending_updates() -> Ok[None]:
    """Try each pending update again."""
    for path, (value, _) in list(_table("pending").items()):
        update_with_fallback(path, value)
    return OK


def cleanup_expired_cache() -> Ok[None]:
    """Forget the cached values that are older than 5 minutes."""
    cache = _tables.get("cache", {})
    for path, (_, cached_at) in list(cache.items()):
        if monotonic_timestamp() - cached_at > _CACHE_MS:
            cache.pop(path, None)
    return OK


def get_cache_stats() -> dict[str, Any]:
    """Return the sizes of the cache and of the table of pending updates."""
    if not _tables:
        return {"error": "table_not_found"}
    cached, pending = len(_table("cache")), len(_table("pending"))
    return {
        "total_entries": cached + pending,
        "memory_words": sum(map(sys.getsizeof, _tables.values())) // 8,
        "config_cache_entries": cached,
        "pending_update_entries": pending,
    }


def new_event_safe(event_type: Any, data: Any) -> EventStruct:
    """Return a valid event. Data that cannot be encoded becomes text, and oversized data becomes a summary."""
    event_type = event_type if isinstance(event_type, str) else "unknown"
    data = data if deep_size(data) else plain(data)
    return (events.new_event(event_type, data) or events.new_event(event_type, truncate_if_large(str(data)))).unwrap()


def serialize_safe(event: EventStruct) -> bytes:
    """Return the result of `Events.serialize` or, after an error, the event as JSON."""
    if isinstance(result := events.serialize(event), Ok):
        return result.value
    fields = {**plain(vars(event)), "pid": None, "wall_time": None}
    return json.dumps(fields, default=repr, skipkeys=True).encode()


def deserialize_safe(data: bytes) -> Result[EventStruct]:
    """Decode either result of `serialize_safe`."""
    if isinstance(result := events.deserialize(data), Ok):
        return result
    try:
        event = EventStruct(**json.loads(data))
    except (TypeError, ValueError, RecursionError) as error:
        return Err(catalogued("deserialization_failed", f"the bytes hold no event: {error}"))
    checked = event_rules.validate(event)
    return checked if isinstance(checked, Err) else Ok(event)


def store_safe(event: EventStruct | Result[EventStruct]) -> Result[int]:
    """Store an event. While the store is unavailable, the last 100 events are kept in this process."""
    event = event.value if isinstance(event, Ok) else event
    result = events.store(event)
    if isinstance(result, Err) and isinstance(event, EventStruct) and event_rules.validate(event):
        _unstored.append(event)
        return Ok(event.event_id)
    return result


def query_safe(filters: Mapping[str, Any] | None = None, /, **more: Any) -> Result[list[EventStruct]]:
    """Query the store or, while it is unavailable, the events that `store_safe` has kept."""
    wanted = dict(filters or {}, **more)
    return events.query(wanted) or Ok(event_rules.select(list(_unstored), wanted))


def _table(name: str) -> dict[tuple[str, ...], tuple[Any, int]]:
    return _tables.setdefault(name, {})
