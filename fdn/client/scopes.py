"""Propagates the trace, deadline and headers between the running code and a client's messages.

A *scope* is the context variable of `fdn.scopes.context` that holds these values. A script that has never imported that
module has no scope. So a client that only sends does not import it.

In a node's handler, a client forwards the incoming headers only if all nodes on that loop belong to its cluster.
On a thread, all nodes of the process must.
"""

import functools
import sys
from collections.abc import Callable, Mapping
from contextvars import Token
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol

from fdn.client.codec import INHERITED, Meta, conflated, encode_send_options
from fdn.errors import DeadlineExceeded
from fdn.values.durations import Duration, to_seconds
from fdn.values.imported_modules import imported
from fdn.values.transit_time import CLOCK, clock_ms

if TYPE_CHECKING:
    from fdn.scopes.context import Scope
    from fdn.settings.policy import Policy

__all__ = (
    "enter",
    "has_deadline",
    "has_own_expiry",
    "meta_of",
    "needs_scope",
    "remaining_s",
    "replied",
    "within_deadline",
)


class _Sender(Protocol):
    """A client."""

    _clock: Callable[[], float]

    @property
    def _cluster(self) -> object: ...


def meta_of(
    client: _Sender,
    key: str | bytes | None,
    priority: int | None,
    match: str | None = None,
    latest: str | None = None,
    policy: "Policy | None" = None,
) -> dict[int, Any]:
    """Return the meta of a message sent now: its options, and the trace, expiry and headers of the running code.

    The headers of the handled message stay within its cluster. Another client may not know its own cluster yet, so the
    core decides on them when it queues the message.
    """
    is_plain = key is None and (priority is None or (priority == 0 and type(priority) is int))
    meta, scope = {} if is_plain else encode_send_options(key, 0 if priority is None else priority), _scope()
    if latest:
        meta = conflated(meta, latest)
    if policy is not None:
        meta[Meta.POLICY] = policy.stated()
    if match:
        from fdn.client.typed import parse_match

        meta[Meta.MATCH] = parse_match(match).text
    if scope is None:
        return meta
    if scope.headers:
        # `added` holds the headers of `fdn.headers`. `scope.headers` also has those of the incoming message.
        added = getattr(scope, "added", None)
        if scope.source is client._cluster or scope.headers == added:
            meta[Meta.HEADERS] = scope.headers
        else:
            meta[INHERITED] = scope
    if scope.expires_at or scope.inherited_expiry_at:
        from fdn.scopes.context import expiry_ms

        meta[Meta.EXPIRES_MS] = expiry_ms(scope)
        meta[CLOCK] = clock_ms(client._clock())
    if scope.trace_id:
        meta[Meta.TRACE] = scope.trace_id, scope.span_id, scope.flags
        if scope.tracestate:
            meta[Meta.TRACESTATE] = scope.tracestate
    return meta


def has_deadline() -> bool:
    """Return whether the running code has a deadline, its own or that of the message that it handles."""
    scope = _scope()
    return scope is not None and scope.deadline_at > 0


def has_own_expiry() -> bool:
    """Return whether the running code is inside an `fdn.deadline` block."""
    scope = _scope()
    return scope is not None and scope.expires_at > 0


def remaining_s(target: str) -> float | None:
    """Return the seconds left before the deadline of the running code, or None without a deadline.

    Raises:
        DeadlineExceeded: The deadline has passed.
    """
    scope = _scope()
    if scope is None or not scope.deadline_at:
        return None
    from fdn.scopes.context import loop_time

    left_s = scope.deadline_at - loop_time()
    if left_s <= 0:
        raise DeadlineExceeded(f"the deadline had passed before {target} was called", hint="nothing was sent")
    return left_s


def within_deadline(target: str, timeout: Duration | None, default_s: float) -> Duration | None:
    """Shorten `timeout` to the deadline of the running code."""
    left_s = None if _scope() is None else remaining_s(target)
    if left_s is None:
        return timeout
    return min(left_s, default_s if timeout is None else to_seconds("timeout", timeout))


def enter(meta: Mapping[int, Any], deadline_at: float = 0.0, source: object = None) -> Token[Any] | None:
    """Set the scope to the trace, headers and deadline of a message. `source` is that of `Scope`.

    Return the token of the change, or None if the message needs no scope.
    """
    if not ((meta or deadline_at) and needs_scope(meta, deadline_at)) and _scope() is None:
        return None
    if "opentelemetry.sdk.trace" in sys.modules:
        _scope()  # links the scope to that SDK
    context = _context()
    token: Token[Any] = context.set_scope(context.client_scope(meta, deadline_at, source))
    return token


def needs_scope(meta: Mapping[int, Any], deadline_at: float) -> bool:
    """Return whether a message has a deadline, a trace or headers."""
    return deadline_at > 0 or Meta.TRACE in meta or Meta.HEADERS in meta


def replied() -> None:
    """End the deadline of the running handler, which has sent its reply."""
    context = _context()
    context.end_deadline(context.get_scope())


@functools.cache
def _context() -> ModuleType:
    """Import `fdn.scopes.context` at the first use. An import statement would cost a microsecond for every message."""
    from fdn.scopes import context

    return context


def _scope() -> "Scope | None":
    """Return the current scope without importing its module. Link it to OpenTelemetry if that SDK is loaded."""
    sdk = "opentelemetry.sdk.trace"
    if sdk in sys.modules and "fdn.scopes.otel" not in sys.modules and imported(sdk):
        from fdn.scopes.otel import wrap_otel_context

        wrap_otel_context()
    variable = getattr(sys.modules.get("fdn.scopes.context"), "scope_var", None)
    return None if variable is None else variable.get()
