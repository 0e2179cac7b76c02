"""`Foundation.ErrorContext`: an operation's identity and breadcrumbs, which end up in its errors."""

import contextvars
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from fdn.foundation import errors, telemetry
from fdn.foundation.results import Err, ErrorStruct, wrapped
from fdn.foundation.values import format_duration, generate_correlation_id, generate_id

__all__ = ("ErrorContext",)

T = TypeVar("T")
_current: "contextvars.ContextVar[ErrorContext | None]" = contextvars.ContextVar("foundation_context", default=None)


@dataclass(frozen=True, slots=True)
class ErrorContext:
    """An immutable description of one operation. `ErrorContext.add_metadata(context, more)` also works as a method.

    Attributes:
        start_time: The monotonic clock at the start, in nanoseconds.
        breadcrumbs: The steps so far, oldest first: `module`, `function`, `timestamp` and `metadata`.
    """

    operation_id: int
    module: Any
    function: str
    correlation_id: str
    start_time: int
    metadata: Mapping[str, Any]
    breadcrumbs: list[dict[str, Any]]
    parent_context: "ErrorContext | None" = None

    @classmethod
    def new(
        cls,
        module: Any,
        function: str,
        *,
        correlation_id: str | None = None,
        metadata: Mapping[str, Any] | None = None,
        parent_context: "ErrorContext | None" = None,
    ) -> "ErrorContext":
        """Begin an operation."""
        correlation_id = correlation_id or generate_correlation_id()
        began = time.monotonic_ns()
        context = cls(generate_id(), module, function, correlation_id, began, dict(metadata or {}), [], parent_context)
        return context.add_breadcrumb(module, function)

    def child_context(self, module: Any, function: str, metadata: Mapping[str, Any] | None = None) -> "ErrorContext":
        """Begin an operation inside this one. The child inherits the correlation id, metadata and breadcrumbs."""
        child = self.add_metadata(metadata or {}).add_breadcrumb(module, function, metadata)
        identity: dict[str, Any] = {"operation_id": generate_id(), "module": module, "function": function}
        return replace(child, **identity, start_time=time.monotonic_ns(), parent_context=self)

    def add_breadcrumb(self, module: Any, function: str, metadata: Mapping[str, Any] | None = None) -> "ErrorContext":
        """Return a copy with one more step."""
        step = {"module": module, "function": function, "timestamp": time.monotonic_ns(), "metadata": metadata or {}}
        return replace(self, breadcrumbs=[*self.breadcrumbs, step])

    def add_metadata(self, metadata: Mapping[str, Any]) -> "ErrorContext":
        """Return a copy with more metadata."""
        return replace(self, metadata={**self.metadata, **metadata})

    def with_context(self, function: Callable[[], T]) -> T | Err:
        """Call `function` with this context as the current one. An exception becomes an `internal_error`."""
        token = _current.set(self)
        try:
            result = function()
        except Exception as exception:
            error = errors.new(
                "internal_error",
                f"Exception in operation: {exception}",
                context={"exception_type": type(exception), "exception_message": str(exception)},
                stacktrace=traceback.extract_tb(exception.__traceback__)[::-1],
            )
            errors.collect_error_metrics(error)
            return Err(self._enhanced(error))
        finally:
            _current.reset(token)
        metadata = {"module": self.module, "function": self.function, "correlation_id": self.correlation_id}
        telemetry.emit_gauge(["foundation", "operations", "duration"], self.get_operation_duration(), metadata)
        return result

    @staticmethod
    def enhance_error(result: Any, context: "ErrorContext") -> Any:
        """Add the operation to an error or an `Err`. A raw reason becomes an `external_error`."""
        return context._enhanced(result) if isinstance(result, ErrorStruct) else context.add_context(result, context)

    @staticmethod
    def add_context(
        result: Any, context: "ErrorContext | Mapping[str, Any]", additional: Mapping[str, Any] | None = None
    ) -> Any:
        """Add an operation or a map, and `additional`, to the context of an `Err`. Other values pass through."""
        if not isinstance(result, Err):
            return result
        error = result.error
        if not isinstance(error, ErrorStruct):
            error = errors.new("external_error", "External operation failed", context={"original_reason": error})
        error = context._enhanced(error) if isinstance(context, ErrorContext) else wrapped(error, **context)
        return Err(wrapped(error, **(additional or {})))

    @staticmethod
    def get_current_context() -> "ErrorContext | None":
        """Return the context of the innermost `with_context` in this thread or task."""
        return _current.get()

    def format_breadcrumbs(self) -> str:
        """Return the steps as `Module.function (2.0ms ago) -> ...`."""
        now = time.monotonic_ns()
        return " -> ".join(
            f"{getattr(step['module'], '__name__', step['module'])}.{step['function']} "
            f"({format_duration(now - step['timestamp'])} ago)"
            for step in self.breadcrumbs
        )

    def get_operation_duration(self) -> int:
        """Return the nanoseconds since the start."""
        return time.monotonic_ns() - self.start_time

    def _enhanced(self, error: ErrorStruct) -> ErrorStruct:
        operation = {
            name: getattr(self, name) for name in ("operation_id", "correlation_id", "breadcrumbs", "metadata")
        }
        error = wrapped(error, operation_context={**operation, "duration_ns": self.get_operation_duration()})
        return replace(error, correlation_id=error.correlation_id or self.correlation_id)
