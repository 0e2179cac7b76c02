"""`Foundation.Error`: constructors for errors from the catalogue, and their retry and escalation rules."""

import math
from typing import Any

from fdn.foundation import telemetry
from fdn.foundation.results import Err, ErrorStruct, Ok, wrapped
from fdn.foundation.results import catalogued as new

__all__ = (
    "collect_error_metrics",
    "error_result",
    "is_retryable",
    "new",
    "retry_delay",
    "should_escalate",
    "to_string",
    "wrap_error",
)


def error_result(error_type: str, message: str | None = None, **options: Any) -> Err:
    """Return `Err(new(...))`."""
    return Err(new(error_type, message, **options))


def wrap_error(result: Any, error_type: str, message: str | None = None, **options: Any) -> Any:
    """Add context to an `Err`, or turn its raw reason into an error. Other values pass through."""
    if not isinstance(result, Err):
        return result
    if isinstance(result.error, ErrorStruct):
        context = options.get("context", {})
        return Err(wrapped(result.error, wrapped_by=error_type, wrapper_message=message, wrapper_context=context))
    return Err(wrapped(new(error_type, message, **options), original_reason=result.error))


def is_retryable(error: ErrorStruct) -> bool:
    """Return whether the error has a retry strategy."""
    return error.retry_strategy not in (None, "no_retry")


def retry_delay(error: ErrorStruct, attempt: int) -> float:
    """Return the milliseconds to wait before the next attempt, or `math.inf`."""
    delays = {"exponential_backoff": min(1000 << min(attempt, 5), 30_000), "fixed_delay": 1000, "immediate": 0}
    return delays.get(error.retry_strategy or "", math.inf)


def should_escalate(error: ErrorStruct) -> bool:
    """Return whether the severity is `high` or `critical`."""
    return error.severity in ("high", "critical")


def to_string(error: ErrorStruct) -> str:
    """Return `[code:type] message | Context | Severity`."""
    return str(error)


def collect_error_metrics(error: ErrorStruct) -> Ok[None]:
    """Count the error under its category and subcategory."""
    name = ["foundation", "errors", error.category or "unknown", error.subcategory or "unknown"]
    return telemetry.emit_counter(
        name, {"error_type": error.error_type, "severity": error.severity, "code": error.code}
    )
