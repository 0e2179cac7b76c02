"""The ring buffer of a node's recent spans, its error groups, and the symptoms that make a trace worth keeping.

A *symptom* is a slow span, a failure, or a call of `keep_trace`. Recording is one append, and spans leave the node only
after a symptom: retroactive sampling, as in Hindsight (NSDI 2023). The user's loop writes. The control plane reads
copies, which the interpreter makes atomically.
"""

import asyncio
import collections
import os
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from fdn.errors import Cancelled, DeadlineExceeded, Error, RemoteError
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.scopes.context import Scope, new_span, new_trace, received_scope, scope_var
from fdn.values.exception_reports import message_of
from fdn.values.redaction import redacted

__all__ = (
    "CANCEL_SLACK_S",
    "ErrorGroup",
    "PassedRun",
    "RingEntry",
    "SpanFailure",
    "SpanNote",
    "SpanRing",
    "Symptom",
    "group_key",
    "keep_trace",
    "trace_id_of",
)

_PACKAGE: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY: Final = os.path.dirname(os.__file__) + os.sep
CANCEL_SLACK_S: Final = 0.01  # a caller's CANCEL can arrive just before the receiver's copy of the deadline
_DEADLINE_SLACK_S: Final = 0.001
# Each kind may report `kept_per_method` symptoms in this period.
_QUOTA_S: Final = 60.0
# The limit of the kinds with a quota, and also of the queued symptoms.
_QUOTAS_MAX: Final = 4096
_GROUP_CLIENTS_MAX: Final = 16
_SAMPLES_MIN: Final = 100  # fewer samples have no p99
_HEADERS_BYTES_MAX: Final = 16 << 20  # for the headers in the whole ring
_SWEEP_BYTES: Final = _HEADERS_BYTES_MAX // 4  # the bytes of new headers between two sweeps
_HEADER_OVERHEAD_BYTES: Final = 130  # two strings, and their place in a dict
_unpack_heads: Final = msgspec.msgpack.Decoder(list[tuple[str, dict[int, Any] | None]]).decode
_rings: "weakref.WeakSet[SpanRing]" = weakref.WeakSet()


class SpanFailure(msgspec.Struct, frozen=True, gc=False):
    """An exception, with the innermost frame of the user's code. It holds no traceback, and so no payload."""

    type: str
    message: str
    file: str = ""
    line: int = 0
    function: str = ""
    code: str = ""


class SpanNote(NamedTuple):
    """Stands for the meter in the entry of a cast or event that takes no time on this node. `text` is its outcome."""

    activity: str
    target: str
    text: str


# Meter, loop time of the begin, seconds, scope, peer, id of an outgoing call, failure.
RingEntry: TypeAlias = tuple[Any, float, float, Scope | None, str, int, SpanFailure | None]


class PassedRun(msgspec.Struct):
    """The spans of a run of events that has passed this node, in the form in which the events have travelled.

    Attributes:
        heads: The encoded subject and meta of each event. Only an event with a meta has a span.
        texts: The outcome, by subject. Another subject's event was delivered.
        span_id: The id of the first event's span. The ids of the others differ from it by their places.
    """

    activity: str
    now: float
    heads: bytes
    count: int
    texts: Mapping[str, str]
    peer: str
    client: object
    span_id: bytes

    def spans(self) -> Iterator[RingEntry]:
        first_id = int.from_bytes(self.span_id)
        for place, (subject, meta) in enumerate(_unpack_heads(self.heads)):
            if meta:
                span_id, text = (first_id ^ place).to_bytes(8), self.texts.get(subject, "delivered")
                yield _passed(self.activity, self.now, span_id, meta, self.peer, subject, text, self.client)


class Symptom(msgspec.Struct):
    """A reason to keep a trace. `kind` names the method or error group whose quota the trace uses."""

    cause: str
    kind: str
    trace_id: bytes
    entry: RingEntry | None = None


class ErrorGroup(msgspec.Struct):
    """All failures with one exception type at one place. Times are loop times.

    `clients` has the names of the first clients that have failed there, and `is_own` says whether the node has too.
    """

    failure: SpanFailure
    target: str
    first: float
    last: float = 0.0
    count: int = 0
    trace_id: bytes = b""
    clients: tuple[str, ...] = ()
    is_own: bool = False


def group_key(error_type: str, place: str, line: int = 0) -> str:
    """Return the key of an error group. `place` is a file of the user's code, or else the target."""
    return f"{error_type} {place}:{line}"


def keep_trace() -> str | None:
    """Keep the current trace although it is neither slow nor failed; `fdn trace ls` then lists it.

    Returns:
        The trace id. None outside a trace, and in a process without a running node.
    """
    scope, rings = scope_var.get(), [ring for ring in _rings if ring.on_symptom is not None]
    if scope is None or not scope.trace_id or not rings:
        return None
    for ring in rings:
        ring.report(Symptom("requested", "", scope.trace_id))
    return scope.trace_id.hex()


def trace_id_of(entry: RingEntry) -> bytes:
    """Return the trace id of an entry; empty for a call whose trace begins at the receiver."""
    return b"" if entry[3] is None else entry[3].trace_id


class SpanRing:
    """One node's recent spans, error groups and symptoms. The arguments are the settings of the section `traces`.

    Attributes:
        entries: The recent spans, in the order of their ends.
        notable: The last slow or failed spans, for the black box.
        groups: The error groups, the most recent last.
        symptoms: Symptoms that wait for the `traces` part.
        on_symptom: Wakes the part, from any thread. None keeps no traces.
        skipped: Number of symptoms above the quota.
        is_stream: Returns whether the calls of a target carry items. The length of such a call is no symptom.
    """

    def __init__(
        self, spans_max: int = 0, slow_min_s: float = float("inf"), kept_per_method: int = 0, groups_max: int = 1
    ) -> None:
        self.entries: collections.deque[RingEntry | PassedRun] = collections.deque(maxlen=spans_max)
        self.notable: collections.deque[RingEntry] = collections.deque(maxlen=16)
        self.groups: dict[str, ErrorGroup] = {}
        self.symptoms: collections.deque[Symptom] = collections.deque()
        self.on_symptom: Callable[[], object] | None = None
        self.slow_min_s = slow_min_s
        self.skipped = 0
        self.is_stream: Callable[[str], bool] = lambda target: False
        self._per_method = kept_per_method
        self._groups_max = groups_max
        # by kind: when its token bucket is full again, and the seconds of its slowest call
        self._quotas: dict[str, tuple[float, float]] = {}
        self._p99s: dict[Any, tuple[float, float]] = {}  # by meter: the value, and when it expires
        self._unswept_bytes = 0
        self._largest_bytes = 0  # no entry of the ring counts for more bytes
        _rings.add(self)

    def note(
        self,
        activity: str,
        target: str,
        meta: Mapping[int, Any],
        now: float,
        client: object = None,
        text: str = "",
        peer: str = "",
        error: BaseException | None = None,
    ) -> None:
        """Record that a cast or event has passed, if a search can find it by its trace or its headers."""
        entry = _passed(activity, now, new_span(), meta, peer, target, text, client)
        if (scope := entry[3]) is not None and (scope.trace_id or scope.headers):
            self.entries.append(entry if error is None else (*entry[:6], _failure_of(error, False)))
            self.on_headers(scope)

    def note_all(self, run: PassedRun) -> None:
        """Do `note` for each event of a run that has a meta. Only a search builds the spans."""
        self.entries.append(run)
        self._on_bytes(self._bytes_of(run))

    def on_headers(self, scope: Scope) -> None:
        """Count the headers of the newest span. The oldest spans leave when the ring's headers near their limit."""
        self._on_bytes(_headers_bytes(scope))

    def _bytes_of(self, entry: RingEntry | PassedRun) -> int:
        if isinstance(entry, PassedRun):  # each of its spans also counts as one place of the ring
            return len(entry.heads) + entry.count * _HEADERS_BYTES_MAX // (self.entries.maxlen or 1)
        return 0 if entry[3] is None else _headers_bytes(entry[3])

    def _on_bytes(self, size: int) -> None:
        self._unswept_bytes += size
        if size > self._largest_bytes:
            self._largest_bytes = size
        if self._unswept_bytes < _SWEEP_BYTES:
            return
        self._unswept_bytes = 0
        if self._largest_bytes * len(self.entries) <= _HEADERS_BYTES_MAX - _SWEEP_BYTES:
            return
        sizes = list(map(self._bytes_of, list(self.entries)))
        self._largest_bytes = max(sizes, default=0)
        excess = sum(sizes) - (_HEADERS_BYTES_MAX - _SWEEP_BYTES)
        for size in sizes[:-1]:  # one run may exceed a small ring
            if excess <= 0:
                break
            self.entries.popleft()
            excess -= size

    def on_long(self, entry: RingEntry) -> None:
        """Report a span that took longer than `slow_min_s` as a symptom, if it also reaches its method's p99."""
        # See `RingEntry` for the positions.
        meter, seconds = entry[0].meter, entry[2]
        now = entry[1] + seconds
        p99_s, expires_at = self._p99s.get(meter, (0.0, 0.0))
        if now >= expires_at:
            durations = meter.read()
            p99_s = durations.quantile(0.99) * 0.99 if durations.count >= _SAMPLES_MIN else 0.0  # less one bucket
            self._p99s[meter] = p99_s, now + 1.0
        if seconds >= p99_s and not meter.target.startswith("fdn.") and not self.is_stream(meter.target):
            if meter.activity.endswith(".in") and not trace_id_of(entry):  # a cast or event from outside any trace
                entry = (*entry[:3], Scope(new_trace(), new_span()), *entry[4:])
            # `entry[5]` is the id of an outgoing call, whose trace begins at the receiver.
            if entry[5] or trace_id_of(entry):
                self._offer("slow", f"{meter.activity} {meter.target}", entry)

    def on_failed(self, entry: RingEntry, error: BaseException) -> None:
        """Record a span that ended with `error`, and count the error in its group."""
        named, began, seconds, scope, peer, call_id, _ = entry
        meter = named.meter
        is_handler = meter.activity.endswith(".in")
        is_remote = isinstance(error, Error) and bool(vars(error).get("node"))  # a subclass may skip `__init__`
        if not call_id and not trace_id_of(entry):
            scope = Scope(
                new_trace(), new_span(), headers=None if scope is None else scope.headers, client=scope and scope.client
            )
        # A client cancels its call at the deadline, so its node sees a cancellation or a timeout, whichever is first.
        is_timeout = meter.activity == "call.out" and _is_own_timeout(error, scope, began + seconds)
        if is_timeout and not isinstance(error, DeadlineExceeded):
            error = DeadlineExceeded(f"{meter.target} did not end before the caller's deadline")
        failure = _failure_of(error, is_handler)
        entry = named, began, seconds, scope, peer, call_id, failure
        self.entries.append(entry)
        if scope is not None:
            self.on_headers(scope)
        is_cancelled = isinstance(error, asyncio.CancelledError | GeneratorExit | Cancelled) and not is_remote
        if is_cancelled or meter.target.startswith("fdn."):
            if seconds > self.slow_min_s:
                self.on_long(entry)
            return
        kind = group_key(failure.type, failure.file or meter.target, failure.line)
        self._offer("deadline" if failure.type == "DeadlineExceeded" else "error", kind, entry)
        if isinstance(error, Error) and not (_counts_here(error, meter.activity, scope, began + seconds) or is_timeout):
            return
        # Popping and inserting moves the group to the end, as the most recent.
        group = self.groups[kind] = self.groups.pop(kind, ErrorGroup(failure, meter.target, began + seconds))
        group.failure, group.last, group.count = failure, began + seconds, group.count + 1
        group.trace_id = trace_id_of(entry)
        if scope is None or scope.client is None:
            group.is_own = True
        elif scope.client.name not in group.clients:
            group.clients = (*group.clients, scope.client.name)[:_GROUP_CLIENTS_MAX]
        if len(self.groups) > self._groups_max:
            del self.groups[next(iter(self.groups))]

    def report(self, symptom: Symptom) -> None:
        """Queue a symptom for the `traces` part, from any thread."""
        if len(self.symptoms) >= _QUOTAS_MAX:
            self.skipped += 1
        elif (wake := self.on_symptom) is not None:
            self.symptoms.append(symptom)
            wake()

    async def close(self) -> None:
        """Report no further symptoms, and free the spans."""
        self.on_symptom = None
        self.entries.clear()

    def _offer(self, cause: str, kind: str, entry: RingEntry) -> None:
        """Report a symptom if its kind has quota left, or if the call is twice as slow as those reported."""
        self.notable.append(entry)
        if not self._per_method:
            return
        seconds, now = entry[2], entry[1] + entry[2]
        full_at, slowest_s = self._quotas.get(kind, (now, 0.0))
        if full_at <= now:
            full_at, slowest_s = now, 0.0
        full_at += _QUOTA_S / self._per_method
        # The bucket is empty if refilling it would take more than one period. 1e-6 absorbs rounding errors.
        if full_at - now > _QUOTA_S + 1e-6 and seconds <= 2 * slowest_s:
            self.skipped += 1
            return
        if len(self._quotas) >= _QUOTAS_MAX:
            self._quotas.clear()
        self._quotas[kind] = min(full_at, now + _QUOTA_S), max(seconds, slowest_s)
        self.report(Symptom(cause, kind, trace_id_of(entry), entry))


def _passed(
    activity: str, now: float, span_id: bytes, meta: Mapping[int, Any], peer: str, to: str, text: str, client: object
) -> RingEntry:
    """Return the span of a cast or event that has passed this node."""
    scope = received_scope(meta, 0.0)
    if not activity.endswith(".in"):  # a sender's record has the ids of the sending span
        scope = msgspec.structs.replace(scope, span_id=scope.parent_id, parent_id=b"")
    elif scope.trace_id:
        scope = msgspec.structs.replace(scope, span_id=span_id)
    msgspec.structs.force_setattr(scope, "client", client)
    return SpanNote(activity, clipped(to, 300), text), now, 0.0, scope, peer, 0, None


def _headers_bytes(scope: Scope) -> int:
    size = len(scope.tracestate)
    if scope.headers:
        for name, value in scope.headers.items():
            size += len(name) + len(value) + _HEADER_OVERHEAD_BYTES
    return size


def _is_own_timeout(error: BaseException, scope: Scope | None, now: float) -> bool:
    """Return whether an outgoing call has ended at a deadline that no incoming call has brought."""
    if scope is None or getattr(getattr(scope, "call", scope), "call_id", None):
        return False
    is_cancelled = isinstance(error, asyncio.CancelledError | Cancelled) and not vars(error).get("node")
    return (is_cancelled or type(error) is DeadlineExceeded) and 0 < scope.deadline_at <= now + CANCEL_SLACK_S


def _counts_here(error: Error, activity: str, scope: Scope | None, now: float) -> bool:
    """Return whether this span counts an `fdn.Error` in its group. One error passes through many spans.

    - An error that arises on this node counts in its first span. An outgoing span marks it, so that the handler from
      which it escapes does not count it again.
    - An error with a `node` has come from that node, which has counted it.
    - The exception is an error with the fact `expired`. That node has cancelled its handler at the deadline, so the
      caller's outgoing span counts it.
    - A `DeadlineExceeded` at a deadline that an incoming call has brought does not count. The caller that has set the
      deadline counts it.
    """
    is_handler, state = activity.endswith(".in"), vars(error)
    if is_handler and state.pop("_is_counted", False):
        getattr(error, "facts", {}).pop("expired", None)
        return False
    if not is_handler:
        state["_is_counted"] = True
    call = getattr(scope, "call", scope)  # outside the handler's own `deadline` blocks
    inherited_at = call.deadline_at if call is not None and getattr(call, "call_id", None) else 0.0
    if isinstance(error, DeadlineExceeded) and 0 < inherited_at <= now + _DEADLINE_SLACK_S:
        return False
    return not vars(error).get("node") or (not is_handler and bool(vars(error).get("facts", {}).get("expired")))


def _failure_of(error: BaseException, with_place: bool) -> SpanFailure:
    name = error.remote_type if isinstance(error, RemoteError) else type(error).__qualname__
    # An `Error` is meant for its caller, and a trace has other readers.
    text = (
        redacted(clipped(str(vars(error).get("message", "")), 400)) if isinstance(error, Error) else message_of(error)
    )
    message = clipped(text, 200)
    # `is_own` is set by the first frame outside installed packages. From then on, a library's frame cannot become the
    # place.
    place, is_own = None, False
    for frame, line in traceback.walk_tb(error.__traceback__ if with_place else None):
        file = frame.f_code.co_filename
        if file.startswith(_PACKAGE):
            continue
        if "-packages" in file:
            if not is_own:  # the application itself may be installed
                place = file, line, frame.f_code.co_qualname
        elif not file.startswith(_STANDARD_LIBRARY):
            place, is_own = (file, line, frame.f_code.co_qualname), True
    if place is None:
        return SpanFailure(name, message)
    return SpanFailure(name, message, clipped(place[0], 300), place[1] or 0, place[2])
