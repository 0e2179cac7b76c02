"""The result types of Foundation 1.x: `Ok`, `Err`, and the error struct with its catalogue."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Generic, TypeAlias, TypeVar

__all__ = ("CATALOGUE", "OK", "Err", "ErrorStruct", "Ok", "Result", "catalogued", "failure", "wrapped")

T = TypeVar("T")
_FRAMES_MAX: Final = 10

# An error type's code, severity, category and subcategory.
CATALOGUE: Final = {
    "invalid_config_structure": (1101, "high", "config", "structure"),
    "missing_required_field": (1102, "high", "config", "structure"),
    "invalid_config_value": (1201, "medium", "config", "validation"),
    "constraint_violation": (1202, "medium", "config", "validation"),
    "range_error": (1203, "low", "config", "validation"),
    "config_not_found": (1301, "high", "config", "access"),
    "config_update_forbidden": (1401, "medium", "config", "runtime"),
    "initialization_failed": (2101, "critical", "system", "initialization"),
    "service_unavailable": (2102, "high", "system", "initialization"),
    "resource_exhausted": (2201, "high", "system", "resources"),
    "dependency_failed": (2301, "high", "system", "dependencies"),
    "internal_error": (2401, "critical", "system", "internal"),
    "serialization_failed": (3101, "medium", "data", "serialization"),
    "deserialization_failed": (3102, "medium", "data", "serialization"),
    "type_mismatch": (3201, "low", "data", "validation"),
    "format_error": (3202, "low", "data", "validation"),
    "validation_failed": (3203, "medium", "data", "validation"),
    "invalid_input": (3204, "low", "data", "validation"),
    "data_corruption": (3301, "critical", "data", "corruption"),
    "data_not_found": (3401, "low", "data", "not_found"),
    "network_error": (4101, "medium", "external", "network"),
    "external_service_error": (4201, "medium", "external", "service"),
    "timeout": (4301, "medium", "external", "timeout"),
    "authentication_failed": (4401, "high", "external", "auth"),
}
_RETRY_BY_TYPE: Final = {
    "timeout": "exponential_backoff",
    "network_error": "exponential_backoff",
    "invalid_config_value": "no_retry",
}
_RETRY_BY_SEVERITY: Final = {"critical": "no_retry", "high": "immediate"}
_ACTION_BY_CATEGORY: Final = {
    "config": "Check the configuration's path and value",
    "system": "Check that the service runs, and has resources left",
    "data": "Check the data's type and format",
    "external": "Check that the other side is reachable, and try again",
    "unknown": "Read the log",
}


@dataclass(frozen=True, slots=True)
class Ok(Generic[T]):
    """`{:ok, value}`. `Ok()` stands for the bare `:ok`."""

    value: T = None  # type: ignore[assignment]

    def unwrap(self) -> T:
        """Return the value."""
        return self.value


@dataclass(frozen=True, slots=True)
class Err:
    """`{:error, error}`. `Err()` stands for the bare `:error`. An `Err` is false."""

    error: Any = None

    def __bool__(self) -> bool:
        return False

    def unwrap(self) -> Any:
        """Raise `ValueError` with the error."""
        raise ValueError(self.error)


Result: TypeAlias = Ok[T] | Err
OK: Final[Ok[None]] = Ok()


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorStruct:
    """The struct of `Foundation.Error` and of `Foundation.Types.Error`. It is a value, and is never raised."""

    code: int | None = None
    error_type: str | None = None
    message: str | None = None
    severity: str | None = None
    context: Mapping[str, Any] = field(default_factory=dict)
    correlation_id: str | None = None
    timestamp: datetime = field(default_factory=lambda: datetime.now(UTC))
    stacktrace: Sequence[Any] | None = None
    category: str | None = None
    subcategory: str | None = None
    retry_strategy: str | None = None
    recovery_actions: Sequence[str] = field(default_factory=list)

    @classmethod
    def new(cls, **fields: Any) -> "ErrorStruct":
        """`Types.Error.new`: return an error with exactly these fields."""
        return cls(**fields)

    def __str__(self) -> str:
        context = f" | Context: {dict(self.context)!r}" if self.context else ""
        return f"[{self.code}:{self.error_type}] {self.message}{context} | Severity: {self.severity}"


def catalogued(
    error_type: str,
    message: str | None = None,
    *,
    context: Mapping[str, Any] | None = None,
    correlation_id: str | None = None,
    stacktrace: Sequence[Any] | None = None,
) -> ErrorStruct:
    """Return an error with the catalogue's code, severity and retry strategy. An unknown type gets the code 9999."""
    code, severity, category, subcategory = CATALOGUE.get(error_type, (9999, "medium", "unknown", "unknown"))
    context = dict(context or {})
    actions = [_ACTION_BY_CATEGORY[category]]
    if "operation" in context:
        actions.append(f"Review the operation {context['operation']}")
    return ErrorStruct(
        code=code,
        error_type=error_type,
        message=message or (error_type.replace("_", " ").capitalize() if error_type in CATALOGUE else "Unknown error"),
        severity=severity,
        context=context,
        correlation_id=correlation_id,
        stacktrace=None if stacktrace is None else list(stacktrace)[:_FRAMES_MAX],
        category=category,
        subcategory=subcategory,
        retry_strategy=_RETRY_BY_TYPE.get(error_type) or _RETRY_BY_SEVERITY.get(severity, "fixed_delay"),
        recovery_actions=actions,
    )


def wrapped(error: ErrorStruct, /, **context: Any) -> ErrorStruct:
    """Return a copy of `error` with more context."""
    return replace(error, context={**error.context, **context})


def failure(
    error_type: str, code: int | None, message: str, severity: str = "medium", where: str = "", /, **context: Any
) -> Err:
    """Return the error of a service, whose codes differ from the catalogue's. `where` is `category.subcategory`."""
    category, _, subcategory = where.partition(".")
    is_transient = error_type in ("circuit_breaker_blown", "rate_limit_exceeded")
    return Err(
        ErrorStruct(
            code=code,
            error_type=error_type,
            message=message,
            severity=severity,
            context=context,
            category=category or None,
            subcategory=subcategory or None,
            retry_strategy="fixed_delay" if is_transient else None,
        )
    )
