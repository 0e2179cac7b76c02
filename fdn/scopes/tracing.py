"""The tracing API: reads the current span, joins a W3C trace, and propagates the scope to threads and processes.

Each run of a handler or timer is one span, and is the parent of whatever it sends. The text forms are those of W3C
Trace Context. `fdn.scopes.context` holds the values and their wire format.
"""

import concurrent.futures
import functools
import os
import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar

from fdn.scopes.context import NestedScope, Scope, nested, new_span, new_trace, scope_var, unpack_tracestate
from fdn.scopes.scope_blocks import Block
from fdn.values.imported_modules import imported

__all__ = (
    "NOT_SAMPLED",
    "Span",
    "carry",
    "carry_into_executor",
    "current_span",
    "parse_trace",
    "trace",
    "traceparent_of",
)

# The `tracestate` entry of a trace that a sampler has dropped. Flags of 0 cannot express that, because fdn also begins
# its own traces with 0.
NOT_SAMPLED: Final = "fdn=drop"

_NO_SCOPE: Final = NestedScope()
P = ParamSpec("P")
T = TypeVar("T")
# The groups are the version, trace id, span id, flags, and the further fields of a later version. The version `ff` and
# all-zero ids are invalid.
_TRACEPARENT: Final = r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
_TRACESTATE_MEMBER: Final = r"[a-z0-9][a-z0-9_*/@-]{0,255}=[^,=\t]{1,256}"


class Span(NamedTuple):
    """The place of the running code in its trace.

    Attributes:
        trace_id: 32 hex digits.
        span_id: 16 hex digits.
        parent_id: The `span_id` of the sender; empty at the root of a trace.
        flags: The W3C trace flags; bit 0 means sampled.
        tracestate: The W3C `tracestate` header, or empty.
    """

    trace_id: str
    span_id: str
    parent_id: str
    flags: int
    tracestate: str

    @property
    def traceparent(self) -> str:
        """The W3C `traceparent` header for a request that this span makes."""
        return traceparent_of(self.trace_id, self.span_id, self.flags)


def current_span() -> Span | None:
    """Return the span of the running code, or None outside any trace."""
    scope = scope_var.get()
    return _span_of(scope) if scope is not None and scope.trace_id else None


def trace(traceparent: str | None = None, tracestate: str | None = None) -> Block[Span]:
    """Make everything sent inside the block part of one trace. The deadline and headers stay unchanged.

    Args:
        traceparent: The W3C header of a span that becomes the parent. A missing or invalid header starts a new trace.
            If its sampled flag is off, OpenTelemetry exports no span of the block.
        tracestate: The W3C header that came with `traceparent`.
    """
    return Block(scope_var, _begin_trace, traceparent, tracestate)


def _begin_trace(traceparent: str | None, tracestate: str | None) -> tuple[Scope, Scope, Span]:
    if traceparent and (joined := parse_trace(traceparent, tracestate)):
        trace_id, span_id, flags, state = joined.trace_id, joined.span_id, joined.flags, joined.tracestate
        # Bit 0 of the flags means sampled. An unsampled trace is marked with `NOT_SAMPLED`.
        if not flags & 1 and NOT_SAMPLED not in state:
            state = unpack_tracestate(f"{NOT_SAMPLED},{state}".rstrip(",")) or NOT_SAMPLED
    else:
        trace_id, span_id, flags, state = new_trace(), new_span(), 0, ""
    if (scope := scope_var.get()) is None:  # faster: 0.0 and None are the limits and the headers
        outer, inner = _NO_SCOPE, NestedScope(trace_id, span_id, 0.0, None, 0.0, b"", flags, state)
    else:
        outer = nested(scope)
        inner = nested(
            outer, trace_id=trace_id, span_id=span_id, parent_id=b"", flags=flags, tracestate=state, caller=""
        )
    return outer, inner, _span_of(inner)


def traceparent_of(trace_id: str, span_id: str, flags: int) -> str:
    """Format a W3C `traceparent` header."""
    return f"00-{trace_id}-{span_id}-{flags:02x}"


def parse_trace(traceparent: str | None, tracestate: str | None) -> Scope | None:
    """Return the scope that two W3C headers describe, or None if `traceparent` is missing or invalid."""
    found = re.fullmatch(_TRACEPARENT, traceparent.strip()) if traceparent else None
    if found is None or (found[1] == "00" and found[5]):  # only later versions may append fields
        return None
    trace_id, span_id, flags = map(bytes.fromhex, found.group(2, 3, 4))
    return Scope(trace_id, span_id, flags=flags[0], tracestate=_valid_tracestate(tracestate))


def _valid_tracestate(header: str | None) -> str:
    """Return the header, or an empty string if it breaks the grammar of W3C Trace Context, section 3.3.1."""
    text = unpack_tracestate(header)
    members = [member for each in text.split(",") if (member := each.strip(" \t"))]
    return text if len(members) <= 32 and all(re.fullmatch(_TRACESTATE_MEMBER, it) for it in members) else ""


def carry(function: Callable[P, T]) -> Callable[P, T]:
    """Bind the current trace, deadline and headers to `function`, for a thread or a process on this machine.

    Use it with `threading.Thread`, `Executor.submit` and `multiprocessing`. The result can be pickled if `function`
    can. `loop.run_in_executor` and `asyncio.to_thread` do not need it.
    """
    return functools.partial(_run_in, _CarriedScope(scope_var.get()), function)


def carry_into_executor(run_in_executor: Callable[..., T], executor: Any, func: Callable[..., Any], *args: Any) -> T:
    """Call a loop's `run_in_executor`, and apply `carry` for the standard thread and process pools.

    Replacing the default executor would not cover the pools that a program passes explicitly.
    """
    if scope_var.get() is not None and _is_local(executor):
        return run_in_executor(executor, carry(func), *args)
    return run_in_executor(executor, func, *args)


def _is_local(executor: object) -> bool:
    """Return whether an executor is known to run on this machine. A deadline's clock is meaningless elsewhere."""
    if executor is None or isinstance(executor, concurrent.futures.ThreadPoolExecutor):
        return True
    pools = imported("concurrent.futures.process")
    return pools is not None and isinstance(executor, pools.ProcessPoolExecutor)


class _CarriedScope:
    """A scope that is passed to a thread, or to another process by pickle or fork."""

    def __init__(self, scope: Scope | None) -> None:
        self._scope, self._pid = scope, os.getpid()

    def __reduce__(self) -> tuple[Any, ...]:
        return _CarriedScope, (self._exported(),)

    def get(self) -> Scope | None:
        return self._scope if self._pid == os.getpid() else self._exported()

    def _exported(self) -> Scope | None:
        """Return the scope in a form that stays valid in another process."""
        if self._scope is None or not self._scope.deadline_at:
            return self._scope
        from fdn.scopes.cross_process_deadlines import for_another_process

        return for_another_process(self._scope)


def _run_in(scope: _CarriedScope, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> T:
    token = scope_var.set(scope.get())
    try:
        return function(*arguments, **keywords)
    finally:
        scope_var.reset(token)


def _span_of(scope: Scope) -> Span:
    # the flags already carry the decision to the next service
    state = scope.tracestate and scope.tracestate.removeprefix(NOT_SAMPLED).lstrip(",")
    return Span(scope.trace_id.hex(), scope.span_id.hex(), scope.parent_id.hex(), scope.flags, state)


# Create the marker file of the call's deadline before a fork, so that the child inherits its path.
os.register_at_fork(before=lambda: _CarriedScope(scope_var.get())._exported())
