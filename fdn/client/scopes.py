"""Propagates the trace, deadline and headers between the running code and a client's messages.

A *scope* is the context variable of `fdn.scopes.context` that holds these values. A script that has never imported that
module has no scope. So a client that only sends does not import it.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol

from fdn.client.codec import Meta, conflated, encode_send_options
from fdn.errors import DeadlineExceeded
from fdn.values.durations import Duration, to_seconds
from fdn.values.imported_modules import imported
from fdn.values.transit_time import CLOCK, clock_ms

if TYPE_CHECKING:
    from fdn.scopes.context import Scope
    from fdn.warnings.log import WarningLog

__all__ = (
    "enter",
    "handling",
    "has_deadline",
    "has_own_expiry",
    "meta_of",
    "needs_scope",
    "remaining_s",
    "replied",
    "within_deadline",
)


class _HasWarnings(Protocol):
    """A client, whose log of warnings is created at its first use."""

    _clock: Callable[[], float]

    @property
    def _warnings(self) -> "WarningLog": ...


def meta_of(
    client: _HasWarnings,
    target: str,
    headers: object,
    key: str | bytes | None,
    priority: int,
    match: str | None = None,
    latest: str | None = None,
) -> dict[int, Any]:
    """Return the meta of a message sent now: its options, trace, expiry and the headers of `fdn.headers`.

    The headers of the message that is being handled are not forwarded, because a client may talk to another cluster.
    The client warns of their omission, unless the sender passes its own `headers`.
    """
    is_plain = key is None and priority == 0 and type(priority) is int
    meta, scope = {} if is_plain else encode_send_options(key, priority), _scope()
    if latest:
        meta = conflated(meta, latest)
    if match:
        from fdn.client.typed import parse_match

        meta[Meta.MATCH] = parse_match(match).text
    if scope is None:
        return meta
    # `added` holds the headers of `fdn.headers`. `scope.headers` also has those of the incoming message.
    if added := getattr(scope, "added", None):
        meta[Meta.HEADERS] = added
    if scope.headers and headers is None:
        _report_omitted(client, target, scope.headers.keys() - (added or ()))
    if scope.expires_at or scope.inherited_expiry_at:
        from fdn.scopes.context import expiry_ms

        meta[Meta.EXPIRES_MS] = expiry_ms(scope)
        meta[CLOCK] = clock_ms(client._clock())
    if scope.trace_id:
        meta[Meta.TRACE] = scope.trace_id, scope.span_id, scope.flags
        if scope.tracestate:
            meta[Meta.TRACESTATE] = scope.tracestate
    return meta


def _report_omitted(client: _HasWarnings, target: str, names: set[str]) -> None:
    """Warn of omitted headers. System requests and fdn's own headers do not concern the program."""
    omitted = sorted(name for name in names if not name.startswith(("fdn.", "fdn-")))
    if omitted and not str(target).startswith("fdn."):
        from fdn.warnings.messages import HEADERS_NOT_FORWARDED

        detail = f"it omits the incoming header(s) {', '.join(omitted)}"
        client._warnings.warn(HEADERS_NOT_FORWARDED, f"a client's message to {target}", detail)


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


def enter(meta: Mapping[int, Any], deadline_at: float = 0.0) -> Callable[[], object] | None:
    """Set the scope to the trace and deadline of a message.

    Return a function that restores the previous scope, or None if no scope was set.
    """
    outer = _scope()
    if outer is None and not ((meta or deadline_at) and needs_scope(meta, deadline_at)):
        return None
    context = _context()
    context.set_scope(context.client_scope(meta, deadline_at))
    return functools.partial(context.set_scope, outer)


@contextlib.contextmanager
def handling(meta: Mapping[int, Any], deadline_at: float = 0.0) -> Iterator[None]:
    """Run a handler in the trace and under the deadline of its message."""
    leave = enter(meta, deadline_at)
    try:
        yield
    finally:
        if leave is not None:
            leave()


def needs_scope(meta: Mapping[int, Any], deadline_at: float) -> bool:
    """Return whether a message has a deadline, a trace or headers."""
    return deadline_at > 0 or Meta.TRACE in meta or Meta.HEADERS in meta


def replied() -> None:
    """End the deadline of the running handler, which has sent its reply."""
    if (scope := _scope()) is not None:
        _context().end_deadline(scope)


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
