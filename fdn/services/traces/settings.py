"""The `traces` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within
from fdn.settings.section import Section

__all__ = ("TraceSettings",)


@dataclass(frozen=True, eq=False, repr=False)
class TraceSettings(Section):
    """`traces`: the ring of recent spans, and the traces that are kept after a symptom."""

    KEY = "traces"

    # Number of recent spans in the node's ring.
    spans_max: int = within(16_384, 0, 1_000_000)
    # A call is slow if it takes longer than both this duration and its method's p99.
    slow_min_s: Seconds = duration(0.01, 0.0, 86_400.0)
    # Traces kept for each method and cause, and fetched in one minute. 0 keeps no traces.
    kept_per_method: int = within(16, 0, 10_000)
    # Memory for all traces that the node keeps.
    kept_bytes_max: int = within(4 * 2**20, 2**16, 2**30)
    # Spans that one trace may have. A longer trace is marked as truncated.
    trace_spans_max: int = within(1000, 10, 100_000)
    # Number of error groups. The group that was seen longest ago is dropped first.
    error_groups_max: int = within(256, 1, 10_000)
    # Number of further members that a symptom in a large cluster asks for the spans of casts and events.
    receivers_max: int = within(32, 0, 10_000)
    # Join the traces of the OpenTelemetry SDK, if the program has imported it.
    opentelemetry: bool = True
