"""The traces that one node keeps, bounded in number for each kind of symptom, and in total bytes. Pure.

A symptom's *kind* is the method or error group whose quota the trace uses.
"""

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from fdn.services.traces.tree import SpanRecord

__all__ = ("KeptTrace", "TraceStore", "TraceSummary")

_OVERHEAD_BYTES: Final = 600  # the estimated size of the Python objects around one trace


class TraceSummary(msgspec.Struct):
    """One row of a list of traces. It has the root's target, the longest duration and the first error."""

    trace_id: str
    causes: list[str]
    at: float
    duration_ms: float
    target: str
    targets: list[str]
    nodes: list[str]
    error: str
    clients: list[str] = []


class KeptTrace(msgspec.Struct):
    """A trace's summary, and its records in encoded form."""

    summary: TraceSummary
    encoded: bytes

    @property
    def records(self) -> list[SpanRecord]:
        """The decoded records."""
        return msgspec.msgpack.decode(self.encoded, type=list[SpanRecord])


class TraceStore:
    """Keeps the newest traces and the slowest one of each kind.

    Above the byte limit, it evicts from the kind that has the most traces.
    """

    def __init__(self, per_kind: int, bytes_max: int) -> None:
        self._per_kind = per_kind
        self._bytes_max = bytes_max
        self._kinds: dict[str, dict[str, KeptTrace]] = {}
        self.bytes = 0

    def __iter__(self) -> Iterator[KeptTrace]:
        return (kept for traces in self._kinds.values() for kept in traces.values())

    def of_kind(self, kind: str) -> dict[str, KeptTrace]:
        """Return the traces of one kind by id, the newest last."""
        return self._kinds.get(kind, {})

    def put(self, kind: str, cause: str, trace_id: str, records: Collection[SpanRecord]) -> None:
        """Add or replace a trace. A trace kept by `keep_trace` has the empty kind, which only the byte limit bounds."""
        traces = self._kinds.setdefault(kind, {})
        self.bytes -= _size(traces[trace_id]) if trace_id in traces else 0
        traces[trace_id] = KeptTrace(_summary(trace_id, cause, records), msgspec.msgpack.encode(list(records)))
        self.bytes += _size(traces[trace_id])
        if kind and len(traces) > self._per_kind:
            self._evict(kind)
        while self.bytes > self._bytes_max:
            self._evict(max(self._kinds, key=lambda each: len(self._kinds[each])))

    def _evict(self, kind: str) -> None:
        """Evict the oldest trace of a kind, or the second oldest if the oldest is the slowest of three or more."""
        traces = self._kinds[kind]
        oldest, *others = traces
        is_spared = len(others) > 1 and oldest == max(reversed(traces), key=lambda it: traces[it].summary.duration_ms)
        self.bytes -= _size(traces.pop(others[0] if is_spared else oldest))
        if not traces:
            del self._kinds[kind]


def _size(kept: KeptTrace) -> int:
    return len(kept.encoded) + _OVERHEAD_BYTES


def _summary(trace_id: str, cause: str, records: Collection[SpanRecord]) -> TraceSummary:
    handlers = {each.span_id for each in records if each.is_handler}
    # The root is the longest record that no recorded handler has caused.
    root = max(
        records,
        key=lambda it: (
            not it.is_send_note,
            (it.parent_id if it.is_handler else it.span_id) not in handlers,
            it.seconds,
        ),
    )
    by_end = sorted(records, key=lambda each: each.at + each.seconds)
    failure = next((each.failure for each in by_end if each.failure and each.failure.type != "CancelledError"), None)
    return TraceSummary(
        trace_id,
        [cause],
        root.at,
        round(max(each.seconds for each in records) * 1000, 3),
        root.target,
        sorted({each.target for each in records}),
        sorted({each.node for each in records}),
        f"{failure.type}: {failure.message}" if failure else "",
        sorted({each.client for each in records} - {""}),
    )
