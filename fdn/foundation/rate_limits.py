"""`Foundation.Infrastructure.RateLimiter`: fixed-window rate limits for any key.

To limit the rate of fdn's calls, use `fdn.Policy`.
"""

import threading
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from fdn.foundation import telemetry
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.session import FoundationSession, current, served
from fdn.foundation.values import monotonic_timestamp

__all__ = ("check_rate", "execute_with_limit", "get_status", "reset")

T = TypeVar("T")
_SWEEP_MIN: Final = 1024


class _Windows:
    """One session's current rate windows, by entity and operation."""

    def __init__(self, session: FoundationSession) -> None:
        self.windows: dict[tuple[str, str], tuple[int, int, int, int]] = {}  # end, count, limit and length
        self._sweep_at = _SWEEP_MIN
        self._lock = threading.Lock()

    def take(self, key: tuple[str, str], limit: int, window_ms: int) -> bool:
        """Count a request unless the window's limit is reached, and return whether the request is allowed."""
        with self._lock:
            now = monotonic_timestamp()
            if len(self.windows) >= self._sweep_at:
                self.windows = {each: window for each, window in self.windows.items() if window[0] > now}
                self._sweep_at = max(_SWEEP_MIN, 2 * len(self.windows))
            ends_at, count, _, _ = self.windows.get(key, (now, 0, 0, 0))
            if ends_at <= now:
                ends_at, count = now + window_ms, 0
            self.windows[key] = (ends_at, count + (count < limit), limit, window_ms)
            return count < limit


@served()
def check_rate(
    entity: str | int, operation: str, limit: int, window_ms: int, metadata: Mapping[str, Any] | None = None
) -> Result[None]:
    """Count one request, and refuse it after `limit` requests. A window begins with its first request."""
    context = {"entity_id": entity, "operation": operation, "limit": limit, "time_window_ms": window_ms}
    if not isinstance(entity, str | int):
        return failure(
            "validation_failed", 6008, f"the entity is {entity!r}; expected a string or an integer", **context
        )
    if type(limit) is not int or type(window_ms) is not int or window_ms <= 0:
        _emit("rate_limiter_exception", context)
        return failure(
            "rate_limiter_exception", 6003, "expected an integer limit and a positive window", "high", **context
        )
    is_allowed = current().state(_Windows).take((str(entity), operation), limit, window_ms)
    _emit("request_allowed" if is_allowed else "request_denied", {**(metadata or {}), **context})
    if is_allowed:
        return OK
    return failure(
        "rate_limit_exceeded", 6001, f"{entity} has reached {limit} of {operation} in {window_ms} ms", **context
    )


@served()
def get_status(entity: str | int, operation: str) -> Result[dict[str, Any]]:
    """Describe the current window. Without one, the limit is 100 in 60,000 ms."""
    window = current().state(_Windows).windows.get((str(entity), operation))
    _, count, limit, window_ms = window if window and window[0] > monotonic_timestamp() else (0, 0, 100, 60_000)
    status = "available" if count < limit else "rate_limited"
    return Ok({"status": status, "current_count": count, "limit": limit, "window_ms": window_ms, "entity_id": entity})


def reset(entity: str | int, operation: str) -> Ok[None]:
    """Emit `bucket_reset`. As in 1.x, the window keeps its count."""
    _emit("bucket_reset", {"entity_id": entity, "operation": operation})
    return OK


def execute_with_limit(
    entity: str | int,
    operation: str,
    limit: int,
    window_ms: int,
    function: Callable[[], T],
    metadata: Mapping[str, Any] | None = None,
) -> Result[T]:
    """Call `function` if `check_rate` allows it."""
    if isinstance(checked := check_rate(entity, operation, limit, window_ms, metadata), Err):
        return checked
    try:
        return Ok(function())
    except Exception as error:
        context = {"entity_id": entity, "operation": operation, "exception": error}
        return failure("rate_limited_operation_failed", 6008, f"{operation} failed: {error!r}", **context)


def _emit(event: str, metadata: Mapping[str, Any]) -> None:
    telemetry.emit_counter(["foundation", "foundation", "infra", "rate_limiter", event], metadata)
