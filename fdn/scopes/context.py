"""The context that travels with a call: its trace, its deadline and the user's headers.

A `Scope` holds these values in one context variable. They thus follow the work through `await`, into tasks, and into
threads started with `asyncio.to_thread`. The `meta` map of a message's envelope carries the trace and headers to the
next node. `Context` is the public form that a handler receives.

A scope has two time limits. Its *deadline* limits waiting, and any timeout sets it. Its *expiry* limits the handling of
casts and events, for which no sender waits. Only a `deadline` block sets an expiry, here or at a caller. Each limit is
the earlier of two values, where 0.0 means none:

- The *inherited* value came with the handled message: `deadline_at` of the call's scope, and `inherited_expiry_at`.
- The *local* value comes from a `deadline` block in this process: `until`, and `expires_at`.

A call's reply lifts the inherited values, so that work which the handler leaves running does not time out. The local
values stay. For that, `end_deadline` zeroes a single field: `deadline_at` of the call's scope. `expiry_of` then ignores
the inherited expiry too. So derive a scope with `nested`, which keeps a reference to the call's scope: a plain copy
would miss the reply.
"""

import asyncio
import contextlib
import contextvars
import itertools
import math
import os
import random
import struct
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.scopes.scope_blocks import Block, ScopeBlock
from fdn.transports.wire.envelope import MetaKey
from fdn.values.durations import NO_LIMIT_S, Duration, to_seconds
from fdn.values.monotonic_clock import monotonic

__all__ = (
    "DEADLINE_S_MAX",
    "HEADERS_BYTES_MAX",
    "Context",
    "NestedScope",
    "Scope",
    "callees_var",
    "client_scope",
    "clock_var",
    "context_of",
    "current_meta",
    "current_scope",
    "deadline",
    "end_deadline",
    "expiry_ms",
    "expiry_of",
    "forwarded_scope",
    "get_callees",
    "get_scope",
    "headers",
    "inherited_meta",
    "joined",
    "lift_callbacks",
    "loop_time",
    "merged_headers",
    "nested",
    "new_span",
    "new_trace",
    "one_way_scope",
    "plain_scope",
    "received_scope",
    "scope_var",
    "seed_ids",
    "set_scope",
    "unpack_headers",
    "unpack_trace",
    "unpack_tracestate",
    "watch_cancellation",
    "with_headers",
)

DEADLINE_S_MAX = NO_LIMIT_S
_TRACE_BYTES, _SPAN_BYTES = 16, 8  # W3C Trace Context, section 3.2
_TRACE, _TRACESTATE, _HEADERS = int(MetaKey.TRACE), int(MetaKey.TRACESTATE), int(MetaKey.HEADERS)
_EXPIRES_MS: Final = int(MetaKey.EXPIRES_MS)
_PARENT_SPAN: Final = int(MetaKey.PARENT_SPAN)
_CALLER: Final = int(MetaKey.CALLER)
_CALLER_CHARACTERS_MAX: Final = 100
# The other keys that `received_scope` reads.
_BESIDE_TRACE: Final = frozenset({_TRACESTATE, _HEADERS, _EXPIRES_MS, _CALLER})
HEADERS_BYTES_MAX: Final = 8192  # of names and values together, as UTF-8: they travel with every message
_IS_CANCELLED: Final = "_is_cancelled"
_NONE: Final[Mapping[str, str]] = {}
_force_setattr = msgspec.structs.force_setattr
_replace = msgspec.structs.replace
_ids = random.Random(random.SystemRandom().getrandbits(128))  # ids need to be unique, not secret
_IDS_PER_BLOCK: Final = 32


class Scope(msgspec.Struct, frozen=True):  # created for every call; a frozen dataclass costs five times as much
    """The trace, the deadline and the headers that the running code inherits.

    Attributes:
        trace_id: 16 bytes; empty when there is no trace.
        span_id: 8 bytes that identify the current span; empty when there is no trace.
        deadline_at: Loop time in seconds, or 0.0 without a deadline.
        headers: The user's headers, or None. The mapping is never modified.
        expires_at: Loop time at which casts and events expire, or 0.0. Only `deadline` sets it.
        parent_id: 8 bytes, the span of the sender; empty at the root.
        flags: The W3C trace flags.
        tracestate: The W3C `tracestate` header, or empty.
        call_id: The id of the message that is being handled, or 0.
        arrived_at: Loop time at which a message with a deadline entered the mailbox, or None.
        inherited_expiry_at: The expiry of the handled message, or 0.0. At-least-once messages do not inherit it.
        source: In a client's handler with headers, the `KnownCluster` of that client. Otherwise None.
        client: On a node, the `ClientMeter` of the client that sends or handles the message. Otherwise None.
        caller: In a sampled trace, the name of the client that has sent the message. Otherwise empty.
    """

    trace_id: bytes = b""
    span_id: bytes = b""
    deadline_at: float = 0.0
    headers: Mapping[str, str] | None = None
    expires_at: float = 0.0
    parent_id: bytes = b""
    flags: int = 0
    tracestate: str = ""
    call_id: int = 0
    arrived_at: float | None = None
    inherited_expiry_at: float = 0.0
    source: Any = None
    client: Any = None
    caller: str = ""


class NestedScope(Scope, frozen=True):
    """The scope inside a block such as `headers` or `deadline`.

    Its `deadline_at` is computed from the enclosing call's scope at each read. The call's reply therefore lifts the
    inherited deadline here too.

    Attributes:
        until: The deadline that `deadline` blocks have set, or 0.0.
        call: The scope of the enclosing call, or another object with a `deadline_at`; None outside a call.
        added: The headers that `headers` blocks have set, or None. A client sends only these to another cluster.
    """

    until: float = 0.0
    call: Any = None
    added: Mapping[str, str] | None = None


def _nested_deadline(scope: NestedScope) -> float:
    inherited: float = 0.0 if scope.call is None else scope.call.deadline_at
    return min(inherited, scope.until) if inherited and scope.until else inherited or scope.until


NestedScope.deadline_at = property(_nested_deadline)  # type: ignore[assignment]  # a Struct cannot override a field
lift_callbacks: Final[dict[int, Callable[[], None]]] = {}  # by `id()` of a scope: a callback for `end_deadline`
scope_var: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("fdn_scope", default=None)
# Set in the context of every service and worker: see `fdn.handlers.callees`.
callees_var: contextvars.ContextVar[set[str] | None] = contextvars.ContextVar("fdn_callees", default=None)
# The event loop's clock, for threads. Only a loop in virtual time sets it.
clock_var: contextvars.ContextVar[Callable[[], float]] = contextvars.ContextVar("fdn_clock", default=monotonic)
# Bound once, for hot paths.
get_scope: Final = scope_var.get
set_scope: Final = scope_var.set
get_callees: Final = callees_var.get


def loop_time() -> float:
    """Read the clock of deadlines, on the event loop or on any thread."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return clock_var.get()()


def current_scope() -> Scope | None:
    """Return the scope of the running code, or None outside any scope."""
    return scope_var.get()


def plain_scope() -> Scope | None:
    """Return a copy of the running code's scope that can travel to another process."""
    if (scope := scope_var.get()) is None:
        return None
    plain = Scope(*(getattr(scope, name) for name in Scope.__struct_fields__))
    baggage = dict(scope.headers) if scope.headers else None
    return msgspec.structs.replace(
        plain, headers=baggage, inherited_expiry_at=expiry_of(scope), source=None, client=None
    )


def expiry_of(scope: Scope) -> float:
    """Return the loop time at which the at-most-once casts and events of a scope expire, or 0.0."""
    if inherited := scope.inherited_expiry_at:
        call = scope.call if type(scope) is NestedScope else scope
        if call is not None and call.deadline_at:  # a call's reply lifts both limits
            return min(inherited, scope.expires_at or inherited)
    return scope.expires_at


def expiry_ms(scope: Scope) -> int:
    """Return the value of `MetaKey.EXPIRES_MS` for a message that is sent now, or 0 without an expiry."""
    expires_at = expiry_of(scope)
    # At least 1, because 0 would mean no expiry.
    return max(1, int((expires_at - loop_time()) * 1000)) if expires_at else 0


def end_deadline(scope: Scope | None) -> None:
    """Lift the deadline of a call that has its reply, for the tasks and threads that its handler leaves running."""
    if scope is not None:
        if type(scope) is NestedScope:
            end_deadline(scope.call if type(scope.call) is Scope else None)
            return
        # The one deliberate mutation of a shared, frozen scope: all tasks and threads that hold it see the deadline
        # vanish.
        _force_setattr(scope, "deadline_at", 0.0)
        if lift_callbacks and (lift := lift_callbacks.get(id(scope))) is not None:
            lift()


def nested(outer: Scope | None, **changes: Any) -> NestedScope:
    """Return a copy of `outer` with `changes`. Its inherited deadline is lifted together with that of `outer`."""
    if outer is None:
        return NestedScope(**changes)
    if type(outer) is not NestedScope:
        # The fields of `Scope`, followed by `until` (none) and `call` (the outer scope itself).
        fields: tuple[Any, ...] = (*msgspec.structs.astuple(outer), 0.0, outer)
        outer = NestedScope(*fields)
    return _replace(outer, **changes)


class Context(msgspec.Struct, frozen=True, dict=True):
    """The context of the message that a handler serves. Annotate a parameter with this class to receive it.

    Attributes:
        node: The name of the node that runs the handler.
        caller: The id of the calling node or client.
        target: The name that was called, `service.method`.
        trace_id: The trace id as 32 hex digits, or empty.
        span_id: The handler's span id as 16 hex digits, or empty.
        deadline_at: Loop time in seconds by which the caller needs the answer.
        headers: The sender's headers, including inherited baggage.
        missed: The number of events that a dropping policy discarded just before this event, or that publishers
            dropped while this node was blocked.
        redelivered: Whether the message was delivered before. A handler may already have processed it.
        attempt: 1 for the first run; each retransmission, redelivery and retry adds 1.
        parent_id: The `span_id` of the sender; empty at the root of a trace.
        node_id: The unique id of the node that runs the handler.
        stream: The stream of a durable subscription's event, or empty.
        sequence: The event's number in `stream`, or 0. Use it to recognise a redelivery.
        key: The `key` of a call or cast, or None.
    """

    node: str
    caller: str
    target: str
    trace_id: str
    span_id: str
    deadline_at: float
    headers: Mapping[str, str] = _NONE
    missed: int = 0
    redelivered: bool = False
    attempt: int = 1
    parent_id: str = ""
    node_id: str = ""
    stream: str = ""
    sequence: int = 0
    key: str | bytes | None = None

    @property
    def node_name(self) -> str:
        """The name of the node that runs the handler. Alias of `node`."""
        return self.node

    @property
    def is_cancelled(self) -> bool:
        """Whether a service's handler should stop, because its caller has gone or its time is up. Thread-safe.

        Nothing interrupts a thread, so a blocking handler or generator polls this value. It stays False outside
        services; a task has `TaskContext.is_cancelled`.
        """
        return bool(vars(self).get(_IS_CANCELLED, bool)())

    def remaining_s(self) -> float:
        """Seconds left before the deadline; negative when it has passed, `math.inf` without one. Thread-safe.

        A streaming call without a deadline has a limit of one year.
        """
        return self.deadline_at - loop_time() if self.deadline_at else math.inf


def context_of(
    receiver: tuple[str, str],
    scope: Scope | None,
    caller: str,
    target: str,
    attempt: int,
    key: str | bytes | None = None,
    missed: int = 0,
    stream: str = "",
    sequence: int = 0,
) -> Context:
    """Return the context of a message. `receiver` is the name and the id of the node or client that handles it."""
    scope = scope or Scope()
    return Context(  # in the order of the fields, because keywords would slow each message
        receiver[0],
        caller,
        target,
        scope.trace_id.hex(),
        scope.span_id.hex(),
        scope.deadline_at,
        {**scope.headers} if scope.headers else {},  # the casts of a run share their scope
        missed,
        attempt > 1,
        attempt,
        scope.parent_id.hex(),
        receiver[1],
        stream,
        sequence,
        key,
    )


def watch_cancellation(context: Context, is_cancelled: Callable[[], object]) -> None:
    """Give `Context.is_cancelled` its source. The source is no field, so the context can still be encoded."""
    vars(context)[_IS_CANCELLED] = is_cancelled


def deadline(seconds: Duration) -> Block[None]:
    """Set a deadline for all calls inside the block, including the calls that their handlers make.

    A nested deadline can only shorten the outer deadline. On expiry, the waiting call raises `DeadlineExceeded`, and
    its handler is cancelled. Casts and events that are not handled by then are dropped. Deadlines work on any thread.

    Raises:
        ValueError: `seconds` is not a duration above 0.
    """
    return Block(scope_var, _begin_deadline, seconds)


def _begin_deadline(seconds: Duration) -> tuple[Scope, Scope, None]:
    seconds = to_seconds("deadline", seconds, error=ValueError, required=True)
    if seconds <= 0:
        raise ValueError(f"deadline of {seconds!r} s; expected seconds above 0")
    outer, at = nested(scope_var.get()), loop_time() + seconds
    return outer, _replace(outer, until=min(at, outer.until or at), expires_at=min(at, outer.expires_at or at)), None


def headers(added: Mapping[str, str]) -> Block[None]:
    """Add headers to every message and task that a node or client sends inside the block. They travel on as baggage.

    The headers extend and override the inherited headers. A handler reads them from `Context.headers`.

    Raises:
        BadRequest: A name or value is not a string, or the headers exceed 8 KiB.
    """
    return Block(scope_var, _begin_headers, added)


def _begin_headers(added: Mapping[str, str]) -> tuple[Scope, Scope, None]:
    outer = nested(scope_var.get())
    return outer, _replace(outer, headers=merged_headers(outer, added), added={**(outer.added or _NONE), **added}), None


def merged_headers(scope: Scope | None, added: Mapping[str, str]) -> dict[str, str]:
    """Return the headers of a scope, extended and overridden by `added`. It raises the errors of `headers`."""
    merged: dict[Any, Any] = {**scope.headers, **added} if scope is not None and scope.headers else {**added}
    try:
        size = len("".join([*merged, *merged.values()]).encode())
    except TypeError:
        name, value = next(it for it in merged.items() if not all(isinstance(text, str) for text in it))
        raise BadRequest(f"header {name!r}: {value!r}", hint="names and values of headers are str") from None
    except UnicodeEncodeError as error:
        text = next(it for it in (*merged, *merged.values()) if error.object[error.start] in it)
        raise BadRequest(f"a header holds {text!r}", hint="lone surrogates cannot be sent") from error
    if size > HEADERS_BYTES_MAX:
        raise BadRequest(
            f"headers of {size} bytes; at most {HEADERS_BYTES_MAX}", hint="they travel with every message: send less"
        )
    return merged


async def with_headers[T](
    added: Mapping[str, str], send: Callable[..., Awaitable[T]], *arguments: Any, **options: Any
) -> T:
    """Call and await `send` inside `fdn.headers(added)`."""
    with headers(added):
        return await send(*arguments, **options)


@contextlib.contextmanager
def joined(earlier: Scope) -> Iterator[None]:
    """Apply the scope in which a message was made, beside the scope of the code that sends it.

    The earliest `deadline` block applies. A deadline that `earlier` has only inherited does not, because a handler may
    hand the message to a task that outlives its call. The headers of blocks override inherited headers, and among each
    kind those of `earlier` win. The sending code's trace continues, if it has one.
    """
    outer, made = nested(scope_var.get()), nested(earlier)
    inner = nested(
        outer, until=_earliest(outer.until, made.until), expires_at=_earliest(outer.expires_at, made.expires_at)
    )
    if not outer.trace_id:
        inner = nested(
            inner, trace_id=made.trace_id, span_id=made.span_id, flags=made.flags, tracestate=made.tracestate
        )
    baggage = {**(made.headers or _NONE), **(outer.added or _NONE), **(made.added or _NONE)}
    with ScopeBlock(scope_var, outer, inner), headers(baggage):
        yield


def _earliest(one: float, other: float) -> float:
    return min(one, other) if one and other else one or other


def current_meta() -> dict[int, Any]:
    """Return the envelope meta for a call from the running code: its trace, headers and expiry."""
    scope = scope_var.get()
    # True is `is_call`, which adds the expiry.
    return (None if scope is None else inherited_meta(scope, True)) or {}


def inherited_meta(scope: Scope, is_call: bool = False) -> dict[int, Any] | None:
    """Return the envelope meta of a message sent in `scope`. The scope's span becomes the receiver's parent span."""
    meta: dict[int, Any] = {}
    if scope.trace_id:
        meta[_TRACE] = scope.trace_id, scope.span_id, scope.flags
        if scope.tracestate:
            meta[_TRACESTATE] = scope.tracestate
        if scope.caller and not scope.parent_id:  # a gateway's scope, because a handler's has a parent
            meta[_CALLER] = scope.caller
    if scope.headers:
        meta[_HEADERS] = scope.headers
    if is_call and (scope.expires_at or scope.inherited_expiry_at) and (left_ms := expiry_ms(scope)):
        meta[_EXPIRES_MS] = left_ms
    return meta or None


def received_scope(
    meta: Mapping[int, Any],
    deadline_at: float,
    starts_trace: bool = False,
    call_id: int = 0,
    arrived_at: float | None = None,
    expiry_at: float = 0.0,
) -> Scope:
    """Return the scope of a message's handler: a new span whose parent is the sender's.

    Args:
        expiry_at: The message's expiry, unless `meta` states it.
    """
    if _EXPIRES_MS in meta and type(left_ms := meta[_EXPIRES_MS]) is int and left_ms > 0:
        expiry_at = (arrived_at or loop_time()) + min(left_ms / 1000, DEADLINE_S_MAX)
    baggage = unpack_headers(meta[_HEADERS]) if _HEADERS in meta else None
    trace_id, parent_id = unpack_trace(meta[_TRACE]) if _TRACE in meta else (b"", b"")
    if trace_id:
        state = unpack_tracestate(meta[_TRACESTATE]) if _TRACESTATE in meta else ""
        # The trace is (trace id, span id, flags), and W3C flags are one byte. Below, 0.0 is `expires_at`; the message's
        # expiry goes into `inherited_expiry_at`.
        flags = meta[_TRACE][2] & 0xFF
        scope = Scope(
            trace_id, new_span(), deadline_at, baggage, 0.0, parent_id, flags, state, call_id, arrived_at, expiry_at
        )
        if flags & 1 and type(caller := meta.get(_CALLER)) is str:
            _force_setattr(scope, "caller", caller[:_CALLER_CHARACTERS_MAX])
        return scope
    if starts_trace:
        return Scope(new_trace(), new_span(), deadline_at, baggage, 0.0, b"", 0, "", call_id, arrived_at, expiry_at)
    return Scope(b"", b"", deadline_at, baggage, 0.0, b"", 0, "", 0, None, expiry_at)


def forwarded_scope(meta: Mapping[int, Any] | None, deadline_at: float, client: Any = None) -> Scope:
    """Return the scope of a gateway that forwards a message. The sender's span stays the parent."""
    scope = received_scope(meta or {}, deadline_at)
    caller = client.name if client is not None and scope.flags & 1 else scope.caller
    return msgspec.structs.replace(scope, span_id=scope.parent_id, parent_id=b"", client=client, caller=caller)


def one_way_scope(meta: Mapping[int, Any] | None, deadline_ms: int, arrived_at: float) -> Scope:
    """Return the scope in which a gateway forwards a client's cast or event that gets no reply.

    The client's send has already returned, so a timeout could only lose the message. The message therefore waits for
    free capacity until its expiry.
    """
    expiry_at = arrived_at + deadline_ms / 1000 if deadline_ms else 0.0
    # No deadline yet, no new trace, and no call id.
    scope = received_scope(meta or {}, 0.0, False, 0, arrived_at, expiry_at)
    deadline_at = scope.inherited_expiry_at or arrived_at + DEADLINE_S_MAX
    return msgspec.structs.replace(scope, deadline_at=deadline_at, span_id=scope.parent_id, parent_id=b"")


def client_scope(meta: Mapping[int, Any], deadline_at: float, source: object = None) -> Scope:
    """Return the scope of a client's handler. It shares the span that the client's node has made, if there is one."""
    parent_id = meta.get(_PARENT_SPAN)
    if type(parent_id) is bytes and _BESIDE_TRACE.isdisjoint(meta):  # the fast path: most calls carry only a trace
        trace_id, span_id = unpack_trace(meta.get(_TRACE))
        if trace_id:  # None is `headers`, and 0.0 is `expires_at`
            return Scope(trace_id, span_id, deadline_at, None, 0.0, parent_id, meta[_TRACE][2] & 0xFF)
    scope = received_scope(meta, deadline_at)
    _force_setattr(scope, "source", source)  # the scope is new, so no other code sees the change
    if type(parent_id) is bytes:
        _force_setattr(scope, "span_id", scope.parent_id)
        _force_setattr(scope, "parent_id", parent_id)
    return scope


def unpack_tracestate(packed: object) -> str:
    """Return `packed` if it is valid in an HTTP header and within the size limit, or else an empty string."""
    if not isinstance(packed, str) or len(packed) > HEADERS_BYTES_MAX:
        return ""
    return packed if packed.isascii() and packed.replace("\t", " ").isprintable() else ""


def unpack_headers(packed: object) -> Mapping[str, str] | None:
    """Return the received headers, or None if they are missing, malformed or too large."""
    if not isinstance(packed, dict) or not packed:
        return None
    try:
        size = len("".join([*packed, *packed.values()]))
    except TypeError:  # a name or a value is not text
        return None
    return packed.copy() if size <= HEADERS_BYTES_MAX else None  # an event's handlers share its meta


def _id_source(size: int) -> Callable[[], bytes]:
    """Return a function that generates ids of `size` bytes.

    The function cuts the ids from random blocks entirely in C code, so it is fast and atomic.
    """
    numbers = map(_ids.getrandbits, itertools.repeat(8 * size * _IDS_PER_BLOCK))
    blocks = map(int.to_bytes, numbers, itertools.repeat(size * _IDS_PER_BLOCK))
    return itertools.chain.from_iterable(map(struct.Struct(f"{size}s" * _IDS_PER_BLOCK).unpack, blocks)).__next__


new_trace: Final = _id_source(_TRACE_BYTES)
new_span: Final = _id_source(_SPAN_BYTES)


def unpack_trace(packed: Any) -> tuple[bytes, bytes]:
    """Return (trace id, span id) from the value of `MetaKey.TRACE`. Both are empty if the value is malformed."""
    if (type(packed) is not list and type(packed) is not tuple) or len(packed) != 3:
        return b"", b""
    trace_id, span_id, flags = packed
    # Not a `match` statement: this runs for every call, and a pattern costs twice as much.
    if type(trace_id) is not bytes or type(span_id) is not bytes or type(flags) is not int:
        return b"", b""
    if len(trace_id) != _TRACE_BYTES or len(span_id) != _SPAN_BYTES:
        return b"", b""
    return trace_id, span_id


def seed_ids(seed: int | None = None) -> None:
    """Seed the generator of trace and span ids. None takes a seed from the system."""
    _ids.seed(random.SystemRandom().getrandbits(128) if seed is None else seed)
    for new_id in (new_trace, new_span):
        state = _ids.getstate()
        while _ids.getstate() == state:  # discard the ids left in the block from the previous seed
            new_id()


def _after_fork() -> None:
    seed_ids()  # parent and child must not generate the same ids
    scope_var.set(None)  # a pool's worker outlives the deadline of the call that forked it


os.register_at_fork(after_in_child=_after_fork)
