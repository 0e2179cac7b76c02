"""Gives the spans of sampled traces to the program's OpenTelemetry span processors.

A span is built after its handler has ended, with the id that its children have already seen. A client's handler
shares its span with the client's node. The node exports that span if it can, and otherwise the client does.
"""

import functools
import time
from typing import Any, Final, NamedTuple

from opentelemetry import context, trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import Event, ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.sampling import Decision
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from fdn.errors import Error
from fdn.messages.observers import Observer
from fdn.scopes.context import Scope, new_span, scope_var, unpack_trace
from fdn.scopes.otel import has_sampling_decision, span_context, with_decision, wrap_otel_context
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.exception_reports import message_of, traceback_text

__all__ = ("OtelObserver", "shared_observer")

_LIBRARY: Final = InstrumentationScope("fdn")
_KINDS: Final = {
    "call.in": trace.SpanKind.SERVER,
    "cast.in": trace.SpanKind.CONSUMER,
    "event.in": trace.SpanKind.CONSUMER,
    "task.in": trace.SpanKind.CONSUMER,
    "call.out": trace.SpanKind.CLIENT,
}


class _Begun(NamedTuple):
    """A span that has begun. `client` is the name of the client in whose own process it runs, or empty."""

    provider: Any
    scope: Scope
    parent_id: bytes
    kind: trace.SpanKind
    target: str
    began_ns: int
    client: str = ""


class OtelObserver(Observer):
    """Exports one span for each handler run and task run, and one for each call that fails without a reply."""

    def __init__(self) -> None:
        wrap_otel_context()

    @staticmethod
    def has_provider() -> bool:
        """Return whether the program has set a provider that takes spans."""
        provider = trace.get_tracer_provider()
        return isinstance(provider, TracerProvider) and not getattr(provider, "_disabled", False)

    def begin(self, activity: str, target: str, envelope: Envelope | None) -> Any:
        scope, kind = scope_var.get(), _KINDS.get(activity)
        if scope is None or kind is None or not scope.trace_id:
            return None
        if not self.has_provider():
            return None
        # An event that enters an iterator's queue has no handler, so the scope is still that of its publisher.
        if (
            activity == "event.in"
            and envelope
            and unpack_trace((envelope.meta or {}).get(MetaKey.TRACE))[1] == scope.span_id
        ):
            return None
        provider: Any = trace.get_tracer_provider()
        parent_id = scope.parent_id
        if kind is not trace.SpanKind.CLIENT and not has_sampling_decision(scope):
            result = provider.sampler.should_sample(context.Context(), int.from_bytes(scope.trace_id), target, kind)
            state = result.trace_state.to_header() if result.trace_state else scope.tracestate
            is_sampled = result.decision is Decision.RECORD_AND_SAMPLE
            scope = with_decision(scope, scope.flags | is_sampled, state)
            if activity != "task.in":  # a task stores its submitter's span, but not the sampler's decision
                parent_id = b""
            scope_var.set(scope)
        # Bit 0 of the W3C trace flags means sampled.
        return _Begun(provider, scope, parent_id, kind, target, time.time_ns()) if scope.flags & 1 else None

    def end(self, token: Any, peer: str, error: BaseException | None) -> None:
        if token is None:
            return
        provider, scope, parent_id, kind, target, began_ns, client = token
        span_id, is_caller = scope.span_id, kind is trace.SpanKind.CLIENT
        if is_caller:
            # `error.node` names the node that has sent the error, so this call has had a reply.
            if not isinstance(error, Error) or error.node:
                return
            span_id, parent_id = new_span(), scope.span_id
        status, events = trace.Status(), []
        if error is not None:
            name = type(error).__qualname__
            status = trace.Status(trace.StatusCode.ERROR, f"{name}: {message_of(error)}")
            fields = {"type": name, "message": message_of(error), "stacktrace": traceback_text(error)}
            events.append(Event("exception", {f"exception.{key}": value for key, value in fields.items()}))
        attributes, resource = {"rpc.system": "fdn", "rpc.method": target, "fdn.peer": peer}, provider.resource
        if scope.client is not None:  # the node exports for its client
            client = scope.client.name
            resource = Resource({"service.name": client, "service.instance.id": scope.client.id})
        if client:
            attributes["fdn.client"] = client
        if scope.caller and not is_caller:
            attributes["fdn.caller"] = scope.caller
        span = ReadableSpan(
            target,
            span_context(scope, span_id),
            span_context(scope, parent_id, is_remote=not is_caller) if parent_id else None,
            resource,
            attributes,
            events,
            kind=kind,
            status=status,
            start_time=began_ns,
            end_time=time.time_ns(),
            instrumentation_scope=_LIBRARY,
        )
        provider._active_span_processor.on_end(span)  # the SDK has no public way to choose a span's id


@functools.cache
def shared_observer() -> OtelObserver:
    """Return the observer of this process's clients."""
    return OtelObserver()
