"""Keeps OpenTelemetry's current span and fdn's scope in sync.

This module is imported only in a program that has imported the OpenTelemetry SDK. OpenTelemetry has no hook for a
change of the current span, so the module wraps its runtime context. Sending a message then needs no extra work, and no
context token is held across a handler's `yield`.

Three wrappers cover both directions:

- `get_current` shows fdn's span to OpenTelemetry, so that a span which a handler starts becomes its child. It does so
  only once a sampler has decided on the trace.
- `attach` copies OpenTelemetry's new span into the scope, so that the messages sent inside it become its children. Its
  token also holds the former scope.
- `detach` restores the trace fields of that former scope. It leaves the deadline and the headers alone.
"""

import functools
import logging
from typing import Any, Final

import msgspec
from opentelemetry import context, trace

from fdn.scopes.context import Scope, nested, scope_var
from fdn.scopes.tracing import NOT_SAMPLED

__all__ = ("has_sampling_decision", "span_context", "with_decision", "wrap_otel_context")

_TRACE_FIELDS: Final = ("trace_id", "span_id", "parent_id", "flags", "tracestate")
_NO_SCOPE: Final = Scope()


def has_sampling_decision(scope: Scope) -> bool:
    """Return whether a sampler has made its sampling decision for the scope's trace."""
    # Bit 0 of the W3C trace flags means sampled.
    return bool(scope.flags & 1) or NOT_SAMPLED in scope.tracestate


def with_decision(scope: Scope, flags: int, state: str) -> Scope:
    """Return `scope` with a sampler's flags and trace state."""
    if not flags & 1 and NOT_SAMPLED not in state:
        state = ",".join(
            [NOT_SAMPLED, *filter(str.strip, state.split(","))][:32]
        )  # W3C Trace Context allows 32 members
    return msgspec.structs.replace(scope, flags=int(flags), tracestate=state)


def span_context(scope: Scope, span_id: bytes, *, is_remote: bool = False) -> trace.SpanContext:
    """Return the OpenTelemetry `SpanContext` of one span in the scope's trace."""
    state = trace.TraceState.from_header([scope.tracestate.replace(NOT_SAMPLED, "").strip(",")])
    ids = int.from_bytes(scope.trace_id), int.from_bytes(span_id)
    return trace.SpanContext(*ids, is_remote, trace.TraceFlags(scope.flags), state)


@functools.cache
def wrap_otel_context() -> None:
    """Wrap OpenTelemetry's runtime context, once in each process, and copy its current span into the scope."""
    runtime: Any = getattr(context, "_RUNTIME_CONTEXT", None)
    if not all(hasattr(runtime, name) for name in ("get_current", "attach", "detach", "__dict__")):
        logging.getLogger(__name__).warning("this version of OpenTelemetry cannot share its context with fdn")
        return
    inner_get, inner_attach, inner_detach = runtime.get_current, runtime.attach, runtime.detach

    def get_current() -> Any:
        current, scope = inner_get(), scope_var.get()
        if scope is None or not has_sampling_decision(scope) or _span_id(current) == scope.span_id:
            return current
        return trace.set_span_in_context(trace.NonRecordingSpan(span_context(scope, scope.span_id)), current)

    def attach(new: Any) -> Any:
        outer = scope_var.get() or _NO_SCOPE
        # If the scope's span was itself adopted from OpenTelemetry, the handler's id is already in `parent_id`.
        # Otherwise the scope's span is the handler's own.
        is_nested = _span_id(inner_get()) == outer.span_id
        _adopt_span(new, outer.parent_id if is_nested else outer.span_id)
        return inner_attach(new), outer

    def detach(token: Any) -> None:
        if type(token) is tuple:
            inner_detach(token[0])
            _set_trace(token[1])
        else:  # the token is from before the runtime context was wrapped
            inner_detach(token)
            _adopt_span(inner_get(), b"")

    runtime.get_current, runtime.attach, runtime.detach = get_current, attach, detach
    _adopt_span(inner_get(), b"")


def _span_id(of: Any) -> bytes:
    return trace.get_current_span(of).get_span_context().span_id.to_bytes(8)


def _adopt_span(new: Any, handler_id: bytes) -> None:
    """Make the span of the OpenTelemetry context `new` the parent of the messages sent from now on.

    `handler_id` becomes the scope's `parent_id`, which keeps those messages under their handler in fdn's own trace
    tree.
    """
    span, scope = trace.get_current_span(new).get_span_context(), scope_var.get() or _NO_SCOPE
    if not span.is_valid:
        if has_sampling_decision(scope):
            _set_trace(_NO_SCOPE)
    elif span.span_id.to_bytes(8) != scope.span_id:
        ids = Scope(span.trace_id.to_bytes(16), span.span_id.to_bytes(8), parent_id=handler_id)
        _set_trace(with_decision(ids, span.trace_flags, span.trace_state.to_header()))


def _set_trace(source: Scope) -> None:
    """Copy the trace fields of `source` into the current scope."""
    fields = {name: getattr(source, name) for name in _TRACE_FIELDS}
    outer = scope_var.get() or _NO_SCOPE
    # With a deadline, use `nested`, so that the call's reply still lifts the deadline in the copy.
    scope = nested(outer, **fields) if outer.deadline_at else msgspec.structs.replace(outer, **fields)
    scope_var.set(None if scope == _NO_SCOPE else scope)  # prefer None, because only casts without a scope are batched
