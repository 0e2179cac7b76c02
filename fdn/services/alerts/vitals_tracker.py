"""Turns a member's cumulative counters into its `Vitals`: error windows, batches of calls, and resource forecasts.

Each member keeps its own windows and trends, so every requester gets the same evidence. A member samples only on
request, and fills a gap in its samples from its metrics history.
"""

import collections
import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from fdn.messages.message_metrics import OTHER, Meter
from fdn.metrics.distribution import Distribution
from fdn.metrics.error_share import HANDLER_FAULTS, is_in_share
from fdn.metrics.query import MetricSeries
from fdn.runtime.parts.trends import Samples
from fdn.services.alerts.trends import (
    GAP_MAX_S,
    ErrorWindows,
    LatencyBaseline,
    LatencySegments,
    ResourceTrend,
)
from fdn.services.alerts.vitals import CallBatch, ResourceExhaustion, ServiceErrors, Vitals

__all__ = ("HISTORY_METRICS", "VitalsTracker")

# The metrics from which a member restores its windows.
HISTORY_METRICS: Final = (
    "fdn_messages_total",
    "fdn_message_errors_total",
    HANDLER_FAULTS,
    "fdn_message_duration_seconds",
    "fdn_disk_free_bytes",
    "fdn_process_open_fds",
    "fdn_process_rss_bytes",
)

# the usage, the limit and the device of each resource, by name
_Resources = Mapping[str, tuple[float, float, str]]
_BATCH_CALLS: Final = 20
_ONSET_SLOW_CALLS: Final = 4  # consecutive slow calls that make an onset
_ONSET_ERRORS: Final = 4
_ONSET_FACTOR: Final = 5.0  # a call is slow at this multiple of the p90 before the onset
_ONSET_SLOWER_MIN_S: Final = 0.05
_ONSET_S: Final = 60.0
_BATCH_STALE_S: Final = 600.0
_RECENT_S: Final = 60.0
_SHORT_S: Final = 10.0
_UNSERVED: Final = ("NotFound", "Unreachable", "DeadlineExceeded")  # the errors of a call that finds no instance
_UNKNOWN_MAX: Final = 20


class _Onset:
    """Tracks a method's calls since it suddenly began to fail or to be slow.

    With few calls, a regular batch takes long to fill, and would show the fault late. `_calls` holds the calls since
    the onset. They are *slow* if every one took longer than `_slow_s`, and *failing* if at least a quarter have failed.
    Each sample has one of these outcomes:

    - Start over, with a new `_slow_s` from the healthy calls. That happens if the calls are neither slow nor failing,
      or have just stopped being slow. It also happens after `_ONSET_S` without a bad call.
    - Report a batch: there are `_ONSET_SLOW_CALLS` slow calls or `_ONSET_ERRORS` errors, and the onset is at most
      `_ONSET_S` old.
    - Keep collecting, and report nothing: the evidence is too thin, or the onset is older.
    """

    def __init__(self, began: float) -> None:
        # the start of the onset, and the last sample with a slow or failed call
        self._began = self._bad_at = began
        self._calls = Distribution()  # latencies since the onset
        self._errors = self._seen_errors = 0  # cumulative errors before the onset, and at the last sample
        # the median latency before the onset, and the latency above which a call counts as slow
        self._usual_s = self._slow_s = math.inf

    def add(self, now: float, service: str, new: Distribution, errors: int, usual: Distribution) -> CallBatch | None:
        """Record a sample, and return the calls since the onset as a batch if enough of them are slow or failed.

        Args:
            new: The latencies since the last sample.
            errors: The cumulative count of errors.
            usual: The latencies of recent healthy calls, which define what is slow.
        """
        calls, failed = self._calls, errors - self._errors
        was_slow = (calls.quantile(0.0) or 0.0) > self._slow_s
        # Quantiles 0 and 1 are the minimum and maximum: even the slowest new call took under half the onset's median.
        has_eased = calls.count >= _BATCH_CALLS and 2 * (new.quantile(1.0) or math.inf) < (calls.quantile(0.5) or 0.0)
        if was_slow and has_eased and not failed:  # one of two overlapping faults has ended
            self._began, calls = self._bad_at, Distribution()
            self._calls = calls
        calls.merge(new)
        # true only if every call since the onset was slow
        is_slow = (calls.quantile(0.0) or 0.0) > self._slow_s
        if new.count > 0 and (is_slow or errors > self._seen_errors):
            self._bad_at = now
        self._seen_errors = errors
        is_failing = failed > 0 and 4 * failed >= calls.count
        if not (is_slow or is_failing) or (was_slow and not is_slow) or now - self._bad_at > _ONSET_S:
            self._began, self._calls, self._errors = now, Distribution(), errors
            if usual.count >= _BATCH_CALLS // 2:
                self._usual_s, high_s = max(1e-6, usual.quantile(0.5) or 0.0), usual.quantile(0.9) or 0.0
                self._slow_s = max(_ONSET_FACTOR * high_s, high_s + _ONSET_SLOWER_MIN_S)
            return None
        is_slow = is_slow and calls.count >= _ONSET_SLOW_CALLS
        if not (is_slow or failed >= _ONSET_ERRORS) or now - self._began > _ONSET_S:
            return None
        # The last two arguments of the batch are `age_s` and `span_s`.
        median_s, usual_s = calls.quantile(0.5) or 0.0, self._usual_s if is_slow else 0.0
        return CallBatch(
            service, calls.count, failed, median_s, usual_s, now - self._bad_at, self._bad_at - self._began
        )


class _MethodStats:
    """The latency and error statistics of one method on this member."""

    def __init__(self, began: float) -> None:
        self.durations = Distribution()  # cumulative, as of the last sample
        # latencies since the last batch ended, at `batch_at`
        self.since_batch = Distribution()
        self.errors = 0  # cumulative, as of the end of the last batch
        self.batch: CallBatch | None = None
        self.batch_at = began
        self.healthy_calls: Distribution | None = None  # latencies of the last batch in which most calls succeeded
        self.onset = _Onset(began)
        self.baseline = LatencyBaseline()
        self.segments = LatencySegments(began)
        self.since_segment = Distribution()


class _Totals(msgspec.Struct):
    """The cumulative counts of one service and direction, or of one subject. `errors` counts by error name."""

    calls: int = 0
    retries: int = 0
    errors: collections.Counter[str] = msgspec.field(default_factory=collections.Counter)


class _TrafficStats:
    """The call, error and retry windows of one service and direction, or of one subject."""

    def __init__(self, began: float) -> None:
        self.windows = ErrorWindows(began)
        self.errors: collections.Counter[str] = collections.Counter()
        self.error = ""
        self.tries, self.retries = Samples(_RECENT_S), Samples(_RECENT_S)
        self.tries.add(began, 0)
        self.retries.add(began, 0)
        self._failed_at = self._retried_at = began

    def report(self, name: str, direction: str, totals: _Totals, now: float) -> ServiceErrors:
        """Record the cumulative totals as a sample, and return the report for the service or subject `name`."""
        # runs at most once, for the most frequent of the new errors
        for kind, _ in (totals.errors - self.errors).most_common(1):
            self.error = kind
            self._failed_at = now
        self.errors, windows = totals.errors, self.windows
        counts = windows.add(now, totals.calls, totals.errors.total())
        self.tries.add(now, totals.calls)
        if totals.retries > self.retries.values[-1]:
            self._retried_at = now
        self.retries.add(now, totals.retries)
        (tries, span_s), (retries, _) = self.tries.rise(_SHORT_S), self.retries.rise(_SHORT_S)
        has_retried = retries > 0 and span_s <= GAP_MAX_S
        return ServiceErrors(
            service=name,
            direction=direction,
            windows=counts,
            present=windows.present(),
            covered_s=windows.covered_s,
            failing_s=windows.failing_s(),
            retries=(span_s, tries, retries) if has_retried else (0.0, 0.0, 0.0),
            stopped=windows.stopped(),
            error=self.error,
            quiet=windows.quiet(),
            failed_s=now - self._failed_at if self.error else 0.0,
            retried_s=now - self._retried_at if has_retried else 0.0,
        )


class VitalsTracker:
    """Turns the cumulative counters of a node that started at `began` into `Vitals`.

    The setting `metrics.targets_max` bounds its size.

    Args:
        batch_min_s: The least duration of a batch, because the median of a moment says little about an instance.

    Attributes:
        sampled_at: The time of the last sample.
    """

    def __init__(self, began: float, batch_min_s: float = 0.0) -> None:
        self.sampled_at = self._began = began
        self._batch_min_s = batch_min_s
        # by the result of `_key_of`: (service, "in" or "out"), or (subject, "event")
        self._traffic: dict[tuple[str, str], _TrafficStats] = {}
        self._methods: dict[str, _MethodStats] = {}
        # by target: the total of failed calls, and the time at which it last rose
        self._failures: dict[str, tuple[int, float]] = {}
        # service by target; an entry never changes, so that a service's totals only grow
        self._services: dict[str, str] = {}
        self._unassigned: set[str] = set()  # targets that have had calls, but have no known service
        self._trends: dict[str, ResourceTrend] = {}
        self._resources: dict[str, ResourceExhaustion] = {}

    def sample(
        self,
        now: float,
        meters: Iterable[Meter],
        resources: _Resources,
        services: Collection[str],
        callees: Mapping[str, Iterable[str]],
        history: Collection[MetricSeries] = (),
    ) -> Vitals:
        """Take a sample, and return the vitals.

        Args:
            resources: The result of `read_resources`. A resource that is left out keeps its last forecast.
            services: The names of the cluster's services.
            callees: For each local service, the targets that it has called.
            history: The series of `HISTORY_METRICS` in steps, with times on the clock of `now`. They replace the
                samples.
        """
        vitals, is_cold = Vitals(), not history and now - self.sampled_at > GAP_MAX_S
        self._restore_methods(history, services)
        totals = self._read_meters(now, meters, services, vitals)
        self._reset_merged_windows(totals, now)
        self._restore_windows(history, services, totals, now)
        self._restore_trends(history, resources)
        for key in sorted({*totals, *self._traffic}):
            if key not in self._traffic:
                self._traffic[key] = _TrafficStats(self.sampled_at)
            report = self._traffic[key].report(*key, totals.get(key, _Totals()), now)
            vitals.is_cold |= is_cold and bool(report.error)
            # A service is reported if it had calls in the longest window, a subject if it had events in the last 5 min.
            if key[1] != "event" and report.windows[-1][0]:
                vitals.errors.append(report)
            elif report.windows[1][0]:  # also without errors: these events count in the cluster's error share
                vitals.subjects.append(report)
        for name, (used, limit, device) in resources.items():
            if name not in self._trends:
                self._trends[name] = ResourceTrend()
            self._resources.pop(name, None)
            if (left_s := self._trends[name].add(now, used / limit)) is not None:
                self._resources[name] = ResourceExhaustion(used, limit, left_s, device, self._trends[name].is_growing)
        vitals.resources = dict(self._resources)
        for name, targets in callees.items():
            if called := {_service_of(target, services) for target in targets} - {"", name}:
                vitals.callees[name] = sorted(called)
        self.sampled_at = now
        return vitals

    def _read_meters(
        self, now: float, meters: Iterable[Meter], services: Collection[str], vitals: Vitals
    ) -> dict[tuple[str, str], _Totals]:
        """Return the totals by service and direction, and add the batches and failed targets to `vitals`."""
        found: dict[tuple[str, str], _Totals] = collections.defaultdict(_Totals)
        for meter in meters:
            target, by_kind = meter.target, meter.errors.copy()
            key = self._key_of(meter.activity, target, services)
            if key is None:
                continue
            # `key[0]` is the service; it is empty if no known service has the target
            unserved = sum(by_kind.get(kind, 0) for kind in _UNSERVED)
            if meter.activity == "call.out" and self._failed_recently(target, unserved, now):
                if key[0]:
                    vitals.wanted.append(key[0])
                elif "NotFound" in by_kind and len(vitals.unknown) < _UNKNOWN_MAX:
                    vitals.unknown.append(target)
            if not key[0]:
                self._unassigned.add(target)
                continue
            durations, totals = meter.read(), found[key]
            errors = by_kind if key[1] == "event" else meter.errors_in_share()
            totals.calls += durations.count
            totals.retries += meter.retries
            totals.errors.update(errors)
            if meter.activity == "call.in" and (batch := self._batch(target, durations, sum(errors.values()), now)):
                vitals.batches[target] = batch
        return dict(found)

    def _reset_merged_windows(self, totals: Mapping[tuple[str, str], _Totals], now: float) -> None:
        """Reset each window whose totals have absorbed the older counts of another target, which would seem new."""
        assigned = self._unassigned & self._services.keys()
        self._unassigned -= assigned
        keys = {(self._services[target], "out") for target in assigned}
        for key in [key for key in self._traffic if key[1] == "event" and key not in totals]:
            del self._traffic[key]  # the subject is now counted under a wildcard pattern
            keys.update(it for it in totals if it[1] == "event" and "*" in it[0])
        for key in keys & totals.keys():
            # backdated so that the next sample follows a gap, and the windows restart at the merged totals
            self._traffic[key] = _TrafficStats(now - 2 * GAP_MAX_S)

    def _key_of(self, activity: str, target: str, services: Collection[str]) -> tuple[str, str] | None:
        """Return the service and direction of a meter, or its subject and `event`. An unknown service is empty."""
        kind, _, direction = activity.partition(".")
        if target == OTHER or target.startswith("fdn."):
            return None
        if kind not in ("call", "cast"):
            return (target, "event") if activity == "event.in" else None
        if service := self._services.get(target) or _service_of(target, services):
            self._services[target] = service
        return service, direction

    def _failed_recently(self, target: str, failures: int, now: float) -> bool:
        """Record a target's cumulative failures, and return whether they rose within the last `_RECENT_S`."""
        if failures > self._failures.get(target, (0, 0.0))[0]:
            # after a gap in sampling, date the failures at the gap's start
            self._failures[target] = failures, now if now - self.sampled_at <= GAP_MAX_S else self.sampled_at
        return target in self._failures and now - self._failures[target][1] < _RECENT_S

    def _batch(self, target: str, durations: Distribution, errors: int, now: float) -> CallBatch | None:
        """Update a method's statistics, and return its latest batch or the calls since a fault's onset, if any.

        A batch ends by count, not by time, because load balancing sends few calls to exactly the instance that is bad.
        """
        method = self._methods.get(target) or self._methods.setdefault(target, _MethodStats(self.sampled_at))
        new, method.durations = durations.since(method.durations), durations
        method.since_batch.merge(new)
        method.since_segment.merge(new)
        calls, span_s = method.since_batch.count, now - method.batch_at
        if method.since_segment.count > 0 and method.segments.is_due(now):
            method.segments.add(now, method.since_segment.quantile(0.5) or 0.0)
            method.since_segment = Distribution()
        if calls >= _BATCH_CALLS and span_s >= self._batch_min_s:
            median_s, failed = method.since_batch.quantile(0.5) or 0.0, errors - method.errors
            if is_healthy := 2 * failed < calls:
                method.healthy_calls = method.since_batch
            usual_s = method.baseline.add(now, median_s, is_healthy)
            earlier_s = method.batch.median_s if method.batch else 0.0
            # 0.0 is `age_s`, which is filled in each time the batch is returned
            method.batch = CallBatch(self._services[target], calls, failed, median_s, usual_s, 0.0, span_s, earlier_s)
            if now - self.sampled_at > GAP_MAX_S:  # after a gap in sampling, the batch's calls may be long past
                method.batch = None
            method.since_batch, method.errors, method.batch_at = Distribution(), errors, now
        usual = method.healthy_calls or (durations if 2 * errors < durations.count else Distribution())
        onset = method.onset.add(now, self._services[target], new, errors, usual)
        age_s = now - method.batch_at
        if (
            onset
            and self._batch_min_s <= onset.span_s
            and now - self.sampled_at <= GAP_MAX_S
            and not _is_superseded(onset, method.batch, age_s)
        ):
            return msgspec.structs.replace(onset, spells=method.segments.ages(now))
        if method.batch is None or age_s >= _BATCH_STALE_S:
            return None
        return msgspec.structs.replace(method.batch, age_s=age_s, spells=method.segments.ages(now))

    # -- restoring from the metrics history

    def _key_of_series(self, series: MetricSeries, services: Collection[str]) -> tuple[str, str] | None:
        labels = series.labels
        if "target" not in labels:
            return None
        key = self._key_of(f"{labels['kind']}.{labels['direction']}", labels["target"], services)
        return key if key and key[0] else None

    def _restore_methods(self, history: Iterable[MetricSeries], services: Collection[str]) -> None:
        errors: dict[tuple[str, float], float] = collections.defaultdict(float)  # by target and step
        # histograms last, because they need the complete error counts
        for series in sorted(history, key=lambda it: it.kind == "histogram"):
            key = self._key_of_series(series, services)
            if not key or (series.labels["kind"], key[1]) != ("call", "in"):
                continue
            target = series.labels["target"]
            if "error" in series.labels and _counts_as_error(series, key):
                for point in series.points:
                    errors[target, point.at] += point.value
            elif series.kind == "histogram":
                method = self._methods.setdefault(target, _MethodStats(self.sampled_at))
                method.baseline, batch, failed = LatencyBaseline(), Distribution(), 0.0
                for point in series.points:
                    batch.merge(point.distribution or Distribution())
                    failed += errors[target, point.at]
                    if batch.count >= _BATCH_CALLS:
                        method.baseline.add(point.at, batch.quantile(0.5) or 0.0, 2 * failed < batch.count)
                        batch, failed = Distribution(), 0.0

    def _restore_windows(
        self,
        history: Iterable[MetricSeries],
        services: Collection[str],
        totals: Mapping[tuple[str, str], _Totals],
        now: float,
    ) -> None:
        steps: dict[tuple[str, str], dict[float, list[float]]] = collections.defaultdict(dict)
        for series in history:
            key, error = self._key_of_series(series, services), series.labels.get("error")
            if key is None or series.kind != "counter" or (key[1] == "event" and key not in totals):
                continue
            for point in series.points if error is None or _counts_as_error(series, key) else ():
                # each step is [calls, errors]; a series with the label `error` adds to the second
                steps[key].setdefault(min(now, point.at), [0.0, 0.0])[error is not None] += point.value
        for key, past in steps.items():
            traffic, present = self._traffic.setdefault(key, _TrafficStats(self.sampled_at)), totals.get(key, _Totals())
            rows = [(at, calls, errors) for at, (calls, errors) in sorted(past.items())]
            traffic.windows.restore(rows, now, present.calls, present.errors.total())

    def _restore_trends(self, history: Iterable[MetricSeries], resources: _Resources) -> None:
        names = {
            "fdn_disk_free_bytes": "disk",
            "fdn_process_open_fds": "descriptors",
            "fdn_process_rss_bytes": "memory",
        }
        for series in history:
            name = names.get(series.name, "")
            # Memory with a device is the container's, which the history of this process's memory does not describe.
            if name not in resources or name in self._trends or (name == "memory" and resources[name][2]):
                continue
            trend, limit = self._trends.setdefault(name, ResourceTrend()), resources[name][1]
            # a step holds the last value of its interval
            for point, following in zip(series.points, series.points[1:], strict=False):
                if name == "disk":
                    trend.add(following.at, 1 - point.value / limit)
                elif point.at >= self._began:  # a restart frees memory and descriptors
                    trend.add(following.at, point.value / limit)


def _is_superseded(onset: CallBatch, batch: CallBatch | None, age_s: float) -> bool:
    """Return whether a full batch that ended `age_s` ago supersedes an onset: it shows the same fault, or its end."""
    if batch is None:
        return False
    # the onset's last bad call came before the middle of the batch, so the batch shows the fault's end
    if onset.age_s > age_s + batch.span_s / 2:
        return True
    # `usual_s` is nonzero if slow. A failing onset is superseded by a batch with at least half of its error share.
    return bool(batch.usual_s) if onset.usual_s else 2 * batch.errors / batch.calls >= onset.errors / onset.calls


def _counts_as_error(errors: MetricSeries, key: tuple[str, str]) -> bool:
    """Return whether a series of errors counts towards the error share of `key`."""
    # Every error of an event counts, because no caller could learn of it.
    return key[1] == "event" or is_in_share(errors.name, errors.labels["error"])


def _service_of(target: str, services: Collection[str]) -> str:
    name = target.partition("@")[0]
    return next((each for each in (name, name.rpartition(".")[0]) if each in services), "")
