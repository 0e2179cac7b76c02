"""`Foundation.Telemetry` and `TelemetryService`. Each number is recorded in `node.metrics`.

The session also keeps the last entry of each event name, because `get_metrics` returns metadata and pairwise means.
"""

import contextlib
import copy
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeGuard, TypeVar

from fdn.errors import Error
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.session import FoundationSession, available, current, served, start
from fdn.foundation.values import monotonic_timestamp, put_nested

__all__ = (
    "attach",
    "attach_handlers",
    "available",
    "detach",
    "detach_handlers",
    "detect_performance_anomalies",
    "emit_counter",
    "emit_gauge",
    "emit_histogram",
    "emit_performance",
    "emit_system_event",
    "enable_cluster_aggregation",
    "enable_predictive_monitoring",
    "execute",
    "get_cluster_metrics",
    "get_metrics",
    "get_metrics_for",
    "initialize",
    "measure",
    "reset_state",
    "status",
    "time_function",
)

T = TypeVar("T")
_Map: TypeAlias = Mapping[str, Any]
_Handler: TypeAlias = Callable[[list[str], _Map, _Map], object]

_log = logging.getLogger(__name__)
_CONFIG: Final = {
    "enable_vm_metrics": True,
    "enable_process_metrics": True,
    "metric_retention_ms": 300_000,
    "cleanup_interval": 60_000,
}
_KINDS: Final = ("counter", "gauge", "histogram")
# `get_metrics` gives these names as the number of their emissions, directly below `foundation`.
_COUNTED: Final = {
    ("foundation", "event_store", "events_stored"),
    *(("foundation", name) for name in ("events_stored", "config_updates", "config_resets", "config_operations")),
}


class _Recorder:
    """One session's telemetry: the latest entry of each event name, and the attached handlers."""

    def __init__(self, session: FoundationSession) -> None:
        self.entries: dict[tuple[str, ...], dict[str, Any]] = {}  # the least recently emitted name comes first
        self.handlers: dict[object, tuple[tuple[str, ...], _Handler]] = {}
        self.is_aggregating = False
        self.lock = threading.Lock()
        self._metrics = session.node.metrics
        self._names_max = session.node.settings.section("metrics").names_max
        self._writers: dict[tuple[str, ...], Callable[[float], object]] = {}
        self._has_warned = False

    def record(self, name: tuple[str, ...], measurements: _Map, metadata: _Map) -> None:
        """Merge the measurements into the name's entry, and write the numeric ones to `node.metrics`.

        As in 1.x, counters add up, gauges are replaced, and any other number becomes the mean of its old and new value.
        """
        with self.lock:
            entry = self.entries.pop(name, None) or {"measurements": {}, "count": 0}
            merged = dict(entry["measurements"])
            for key, value in measurements.items():
                old = merged.get(key)
                if key != "gauge" and _is_number(value) and _is_number(old):
                    merged[key] = old + value if key == "counter" else (old + value) / 2
                else:
                    merged[key] = value
            fields = {"timestamp": time.monotonic_ns(), "metadata": dict(metadata), "count": entry["count"] + 1}
            self.entries[name] = {"measurements": merged, **fields}
            if len(self.entries) > self._names_max:
                del self.entries[next(iter(self.entries))]
        for key, value in measurements.items():
            if _is_number(value):
                self._write(name, key, value)

    def retained(self) -> dict[tuple[str, ...], dict[str, Any]]:
        """Drop the entries that are older than the retention period, and return copies of the rest."""
        oldest = time.monotonic_ns() - _CONFIG["metric_retention_ms"] * 1_000_000
        with self.lock:
            self.entries = {name: entry for name, entry in self.entries.items() if entry["timestamp"] >= oldest}
            return {name: {key: copy.copy(each) for key, each in it.items()} for name, it in self.entries.items()}

    def _write(self, name: tuple[str, ...], key: str, value: float) -> None:
        try:
            if (write := self._writers.get((*name, key))) is None:
                metric = re.sub(r"[^A-Za-z0-9_]", "_", "_".join(map(str, name if key in _KINDS else (*name, key))))
                if key == "counter":
                    write = self._metrics.counter(metric).inc
                else:
                    write = (
                        self._metrics.gauge(metric).set if key == "gauge" else self._metrics.histogram(metric).observe
                    )
                self._writers[*name, key] = write
            write(value)
        except (Error, OverflowError) as error:
            _log.log(logging.DEBUG if self._has_warned else logging.WARNING, "node.metrics lacks %s: %s", name, error)
            self._has_warned = True


@served(None)
def initialize() -> Result[None]:
    """Start the services if they do not run."""
    start()
    return OK


@served(None)
def status() -> Result[dict[str, Any]]:
    """Return the numbers of metrics and handlers, and the service's configuration."""
    recorder = current().state(_Recorder)
    counts = {"metrics_count": len(recorder.retained()), "handlers_count": len(recorder.handlers)}
    return Ok({"status": "running", **counts, "config": dict(_CONFIG)})


def execute(name: Sequence[str], measurements: _Map, metadata: _Map | None = None) -> Ok[None]:
    """Record an event, and run its handlers. After a shutdown, the event is dropped."""
    key = _key(name)
    with contextlib.suppress(Error):
        recorder = current().state(_Recorder)
        recorder.record(key, measurements, metadata or {})
        for wanted, handler in list(recorder.handlers.values()):
            try:
                if wanted == key:
                    handler(list(key), measurements, metadata or {})
            except Exception as error:
                _log.warning("a telemetry handler of %s failed: %r", list(key), error)
    return OK


def measure(name: Sequence[str], metadata: _Map, function: Callable[[], T]) -> T:
    """Call `function`, and emit its `duration` in nanoseconds as `[*name, "stop"]` or `[*name, "exception"]`."""
    began = time.monotonic_ns()
    try:
        result = function()
    except Exception as error:
        execute([*_key(name), "exception"], {"duration": time.monotonic_ns() - began}, {**metadata, "error": error})
        raise
    execute([*_key(name), "stop"], {"duration": time.monotonic_ns() - began}, metadata)
    return result


def emit_counter(name: Sequence[str], value: float | _Map = 1, metadata: _Map | None = None) -> Ok[None]:
    """Add `value` to a counter. `emit_counter(name, metadata)` adds 1."""
    if isinstance(value, Mapping):
        return execute(name, {"counter": 1}, value)
    return execute(name, {"counter": value}, metadata)


def emit_gauge(name: Sequence[str], value: float, metadata: _Map | None = None) -> Ok[None]:
    """Set a gauge."""
    return execute(name, {"gauge": value}, metadata)


def emit_histogram(name: Sequence[str], value: float, metadata: _Map | None = None) -> Ok[None]:
    """Add a sample to a histogram. Raises `ValueError` for an argument of another type."""
    parts: object = name
    if not (isinstance(parts, list | tuple) and parts and all(isinstance(part, str) for part in parts)):
        raise ValueError(f"the event name is {name!r}; expected a list of at least one string")
    if not _is_number(value):
        raise ValueError(f"the value is {value!r}; expected a number")
    if not isinstance(metadata, Mapping | None):
        raise ValueError(f"the metadata is {metadata!r}; expected a dict")
    return execute(name, {"histogram": value}, metadata)


def time_function(module: Any, function_name: str, function: Callable[[], T]) -> T:
    """Measure a call as `foundation.function.execution`."""
    return measure(["foundation", "function", "execution"], {"module": module, "function": function_name}, function)


def emit_performance(name: str, value: float, metadata: _Map | None = None) -> Ok[None]:
    """Set the gauge `foundation.performance.NAME`."""
    return emit_gauge(["foundation", "performance", name], value, metadata)


def emit_system_event(event_type: str, metadata: _Map | None = None) -> Ok[None]:
    """Count `foundation.system.TYPE`."""
    return emit_counter(["foundation", "system", event_type], 1, metadata)


def get_metrics() -> Result[dict[str, Any]]:
    """Return this node's entries of the last 5 minutes, nested by name."""
    return get_metrics_for([])


@served(None)
def get_metrics_for(prefix: Sequence[str]) -> Result[dict[str, Any]]:
    """Return the entries whose names begin with `prefix`, in the shape of `get_metrics`."""
    recorder, wanted = current().state(_Recorder), _key(prefix)
    tree: dict[str, Any] = {}
    for name, entry in sorted(recorder.retained().items(), key=lambda item: len(item[0])):
        if name[: len(wanted)] == wanted:
            is_counted = name in _COUNTED
            tree = put_nested(
                tree, (name[0], name[-1]) if is_counted else name, entry["count"] if is_counted else entry
            )
    if recorder.is_aggregating and not wanted:
        if isinstance(cluster := get_cluster_metrics(), Err):
            return cluster
        tree["cluster"] = cluster.value
    return Ok({**tree, "retrieved_at": monotonic_timestamp()})


@served(None)
def attach(handler_id: object, name: Sequence[str], handler: _Handler) -> Result[None]:
    """`:telemetry.attach`: call `handler(name, measurements, metadata)` for each event of this name."""
    entry = (_key(name), handler)
    return OK if current().state(_Recorder).handlers.setdefault(handler_id, entry) is entry else Err("already_exists")


@served(None)
def detach(handler_id: object) -> Result[None]:
    """`:telemetry.detach`: remove a handler."""
    return OK if current().state(_Recorder).handlers.pop(handler_id, None) else Err("not_found")


@served(None)
def attach_handlers(names: Sequence[Sequence[str]]) -> Result[None]:
    """Log each event of these names at the level DEBUG."""
    for name in map(_key, names):
        current().state(_Recorder).handlers[_log, name] = (name, lambda *event: _log.debug("%s %s %s", *event))
    return OK


def detach_handlers(names: Sequence[Sequence[str]]) -> Ok[None]:
    """Undo `attach_handlers`."""
    for name in names:
        detach((_log, _key(name)))
    return OK


@served(None)
def reset_state() -> Result[None]:
    """Forget all entries and handlers. This needs `initialize(test_mode=True)`."""
    if not current().test_mode:
        return failure("operation_forbidden", 7002, "reset_state needs test_mode", "high", "security.authorization")
    recorder = current().state(_Recorder)
    recorder.entries, recorder.handlers = {}, {}
    return OK


@served()
def get_cluster_metrics(aggregation: str = "sum", *names: str, timeout: float = 5000) -> Result[dict[str, Any]]:
    """Return `metrics` by name, merged over the nodes by `sum`, `avg`, `min` or `max`, and the `missing` members.

    A histogram counts as its number of samples. Without `names`, fdn's built-in metrics are left out.
    """
    merges: dict[str, Callable[[list[float]], float]] = {"sum": sum, "min": min, "max": max}
    merges["avg"] = lambda values: sum(values) / len(values)
    if aggregation not in merges:
        return failure(
            "invalid_input", 3204, f"aggregation={aggregation!r}; expected one of {', '.join(merges)}", "low"
        )
    result = current().node.metrics.query(*names, by=["node"], timeout=timeout / 1000)
    by_name: dict[str, list[float]] = {}
    for series in result.series:
        if names or not series.name.startswith("fdn_"):
            by_name.setdefault(series.name, []).append(series.value)
    merged = {name: merges[aggregation](values) for name, values in by_name.items()}
    return Ok({"metrics": merged, "nodes": list(result.answered), "missing": result.missing})


@served()
def enable_cluster_aggregation() -> Result[None]:
    """Make `get_metrics` include the result of `get_cluster_metrics`, under `cluster`."""
    current().state(_Recorder).is_aggregating = True
    return OK


@served()
def detect_performance_anomalies() -> Result[list[Any]]:
    """Return the cluster's problems as `fdn.Problem`s, the worst first."""
    return Ok(list(current().node.problems.ls().problems))


@served()
def enable_predictive_monitoring(interval: float = 10_000) -> Result[None]:
    """Read the cluster's problems every `interval` ms, and emit each new one as `foundation.monitoring.problem`."""
    session = current()

    def watch() -> None:
        known: set[str] = set()
        while not session.ended.wait(interval / 1000):
            try:
                problems = {each.id: each for each in session.node.problems.ls().problems}
            except Error as error:
                _log.warning("the list of problems cannot be read: %s", error)
                continue
            for name in problems.keys() - known:
                emit_counter(["foundation", "monitoring", "problem"], {"problem": problems[name]})
            known = set(problems)

    thread = threading.Thread(target=watch, name="fdn-foundation-monitor", daemon=True)
    if session.state(_monitors).setdefault("problems", thread) is thread:
        thread.start()
    return OK


def _monitors(session: FoundationSession) -> dict[str, threading.Thread]:
    return {}


def _key(name: Sequence[str]) -> tuple[str, ...]:
    return tuple(name.split(".") if isinstance(name, str) else name)


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool)
