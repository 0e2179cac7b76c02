"""What a node records about the messages of its clients: their spans, and their metrics by client name.

A node sends and receives for its clients, so its own meters and spans cannot tell them apart. Each session of a client
therefore has a `ClientMeter`. The scope of a forwarded call carries it to the span, and casts and events pass it
directly. Metrics are kept by given name, because ids and default names change with each process.
"""

import collections
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec

from fdn.messages.message_metrics import OTHER, Meter, Recorder
from fdn.messages.spans import PassedRun
from fdn.metrics.histogram import HistogramMetric
from fdn.scopes.context import Scope, new_span, unpack_trace
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.transports.wire.handshake import Identity

__all__ = ("ClientMeter", "ClientMeters", "NameFigures")

_NAMES_MAX: Final = 100  # names with series of their own
_TARGETS_MAX: Final = 256  # call targets with series of their own, of all names together
_NAME_CHARACTERS_MAX: Final = 100
_GIVEN_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")  # a default name has a space, and cannot be addressed
_UNNAMED: Final = "(unnamed)"
_ORIGIN: Final = int(MetaKey.ORIGIN)
_PARENT_SPAN: Final = int(MetaKey.PARENT_SPAN)
_TRACE: Final = int(MetaKey.TRACE)
_CALLER: Final = int(MetaKey.CALLER)
_EXPORTED: Final = int(MetaKey.EXPORTED)
_SEARCHED: Final = frozenset((_TRACE, int(MetaKey.HEADERS)))  # an event without these keys has no span
_force_setattr: Final = msgspec.structs.force_setattr


class _Run(Protocol):
    """See `fdn.events.event_runs.SharedRun`."""

    origin: str
    count: int

    @property
    def metas(self) -> Sequence[object]: ...
    @property
    def subjects(self) -> Mapping[str, int]: ...
    @property
    def packed_heads(self) -> msgspec.Raw: ...


class NameFigures:
    """The metrics of all clients of one name.

    Attributes:
        sessions: The number of their open sessions.
        counts: Their casts and events, by activity.
        durations: Their calls, by activity and target.
        errors: Their failed calls, by activity and target.
        dropped: The casts and events that were dropped because these clients read too slowly.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.sessions = self.dropped = 0
        self.counts = dict.fromkeys(("cast.out", "cast.in", "event.out", "event.in"), 0)
        self.durations: dict[tuple[str, str], HistogramMetric] = {}
        self.errors: collections.Counter[tuple[str, str]] = collections.Counter()


class ClientMeters:
    """The metrics of a node's clients, by name. A full table forgets the name that has had no client for longest.

    Args:
        receivers_of: Describes the receivers of a subject's events.

    Attributes:
        exports_spans: Returns whether this node gives its spans to OpenTelemetry.
    """

    def __init__(self, recorder: Recorder, receivers_of: Callable[[str], str]) -> None:
        self.spans = recorder.spans
        self.now = recorder.now
        self.names: dict[str, NameFigures] = {}
        self.targets = 0
        self.receivers_of = receivers_of
        self.exports_spans: Callable[[], bool] = getattr(recorder.otel, "has_provider", bool)

    def open(self, identity: Identity) -> "ClientMeter":
        """Return the meter of a new session. `close` must follow."""
        name = identity.name if _GIVEN_NAME.fullmatch(identity.name) else _UNNAMED
        if name not in self.names and len(self.names) >= _NAMES_MAX:
            if (unused := next((it for it in self.names.values() if not it.sessions), None)) is None:
                name = OTHER
            else:
                self.targets -= len(self.names.pop(unused.name).durations)
        figures = self.names.get(name) or self.names.setdefault(name, NameFigures(name))
        figures.sessions += 1
        return ClientMeter(identity.node, identity.name[:_NAME_CHARACTERS_MAX] or identity.node, figures, self)

    def close(self, meter: "ClientMeter") -> None:
        meter.figures.sessions -= 1
        self.names[meter.figures.name] = self.names.pop(meter.figures.name)


class ClientMeter:
    """Records the messages of one session of a client.

    Attributes:
        scope: The scope in which the node records a call of this client that has no trace and no headers.
        durations: A cache of `durations_of`, which the path of calls tries first.
    """

    __slots__ = ("_all", "durations", "figures", "id", "name", "scope")

    def __init__(self, id: str, name: str, figures: NameFigures, meters: ClientMeters) -> None:
        self.id = id
        self.name = name
        self.figures = figures
        self.scope = Scope(client=self)
        self.durations: dict[Meter, HistogramMetric] = {}
        self._all = meters

    def durations_of(self, meter: Meter) -> HistogramMetric:
        """Return the histogram of this client's share of a node's meter. It adds a series while there is space."""
        key, series = (meter.activity, meter.target), self.figures.durations
        if key not in series and self._all.targets >= _TARGETS_MAX:
            key = meter.activity, OTHER
        if key not in series:
            self._all.targets += 1
            series[key] = HistogramMetric(meter.target)
        self.durations[meter] = series[key]
        return series[key]

    def count_error(self, meter: Meter) -> None:
        """Count a failure that `durations_of` has got."""
        key = meter.activity, meter.target
        self.figures.errors[key if key in self.figures.durations else (meter.activity, OTHER)] += 1

    def on_cast(self, envelope: Envelope, count: int = 1) -> None:
        """Record a CAST of this client, or a RUN of `count` casts."""
        self.figures.counts["cast.out"] += count
        if envelope.meta:
            self.sign(envelope.meta)
            self._all.spans.note("cast.sent", envelope.to.partition("@")[0], envelope.meta, self._all.now(), self)

    def on_published(self, envelope: Envelope) -> None:
        """Record an EVENT of this client."""
        self.figures.counts["event.out"] += 1
        if envelope.meta and not _SEARCHED.isdisjoint(envelope.meta):
            self.sign(envelope.meta)
            text = self._all.receivers_of(envelope.to)
            self._all.spans.note("event.sent", envelope.to, envelope.meta, self._all.now(), self, text)

    def on_delivered(self, envelope: Envelope) -> None:
        """Record an EVENT that has left for this client."""
        self.figures.counts["event.in"] += 1
        if (meta := envelope.meta) and not _SEARCHED.isdisjoint(meta):
            self._all.spans.note("event.in", envelope.to, meta, self._all.now(), self, "delivered", meta[_ORIGIN])

    def on_run_published(self, run: _Run) -> None:
        """Record a run of this client's events, which `sign` has got."""
        self.figures.counts["event.out"] += run.count
        if run.metas:
            texts = dict(zip(run.subjects, map(self._all.receivers_of, run.subjects), strict=True))
            self._note_run("event.sent", run, texts, "")

    def on_run_delivered(self, run: _Run) -> None:
        """Record a run of events that has left for this client."""
        self.figures.counts["event.in"] += run.count
        if run.metas:
            self._note_run("event.in", run, {}, run.origin)

    def _note_run(self, activity: str, run: _Run, texts: Mapping[str, str], peer: str) -> None:
        now, heads, count = self._all.now(), bytes(run.packed_heads), len(run.metas)
        self._all.spans.note_all(PassedRun(activity, now, heads, count, texts, peer, self, new_span()))

    def on_refused(self, activity: str, envelope: Envelope, error: BaseException) -> None:
        """Record an event that this client may not publish (`event.out`), or cannot decode (`event.in`)."""
        if meta := envelope.meta:
            origin = meta.get(_ORIGIN) if activity == "event.in" else None
            peer = origin[:_NAME_CHARACTERS_MAX] if type(origin) is str else ""
            self._all.spans.note(activity, envelope.to, meta, self._all.now(), self, "", peer, error)

    def lend_span(self, scope: Scope | None, meta: dict[int, Any]) -> dict[int, Any]:
        """Attribute a handler's span to this client, which runs it. Add the span to `meta`, and return that."""
        if scope is None or not (scope.trace_id or scope.headers):  # other scopes may be shared, and name no span
            return meta
        _force_setattr(scope, "client", self)
        if not scope.trace_id:
            return meta
        meta[_PARENT_SPAN] = scope.parent_id
        if scope.flags & 1 and self._all.exports_spans():  # bit 0 means sampled
            meta[_EXPORTED] = True
        elif scope.caller:
            meta[_CALLER] = scope.caller
        return meta

    def sign(self, meta: dict[int, Any]) -> None:
        """Add this client's name to a cast or event of a sampled trace, for the spans of its handlers."""
        if _TRACE in meta and unpack_trace(meta[_TRACE])[0] and meta[_TRACE][2] & 1:
            meta[_CALLER] = self.name
