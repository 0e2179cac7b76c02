"""`node.metrics`: a program's own counters, gauges and histograms, and queries over the cluster."""

import logging
import math
import os
import re
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

import msgspec

from fdn.errors import BadRequest, ConfigError, Overloaded
from fdn.metrics.fork_warning import orphan_class
from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.query import MetricsQuery, MetricsResult
from fdn.metrics.readings import Labels, MetricKind, MetricValues, Readings, Value, fold_value
from fdn.metrics.settings import MetricsSettings
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration, refuse_months, to_seconds

if TYPE_CHECKING:
    from fdn.values.time_parsing import Moment

__all__ = ("CounterMetric", "GaugeMetric", "MetricFamily", "Metrics", "own_readings")

_NAME: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9_]{0,199}")
_RESERVED_LABELS: Final = ("node", "le", "quantile")
_VALUE_CHARACTERS_MAX: Final = 255
_CHECKED_MAX: Final = 1000


class CounterMetric:
    """A total that only grows. Safe to use from any thread."""

    __slots__ = ("_name", "_value")

    def __init__(self, name: str) -> None:
        self._name = name
        self._value = 0.0

    def __repr__(self) -> str:
        return f"<counter {self._name!r} {self.read()}>"

    def inc(self, amount: float | None = None) -> None:
        """Add `amount`, or 1.

        Raises:
            BadRequest: `amount` is negative, infinite or NaN.
        """
        if amount is None:
            self._value += 1.0
        elif 0 <= amount < math.inf:
            amount = float(amount)  # convert first: threads switch only at calls, so the addition is atomic
            self._value += amount
        else:
            raise BadRequest(
                f"counter {self._name} cannot grow by {amount!r}", hint="use a gauge if the value can fall"
            )

    def read(self) -> float:
        """Return this node's total."""
        return _plain(self._value)


class GaugeMetric:
    """A value that rises and falls. Safe to use from any thread."""

    __slots__ = ("_high", "_low", "_value")

    def __init__(self, name: str) -> None:
        self._value = 0.0
        self._low, self._high = math.inf, -math.inf  # since the history's last interval

    def __repr__(self) -> str:
        return f"<gauge {self.read()}>"

    def set(self, value: float) -> None:
        """Replace the value."""
        self._value = value = float(value)
        if value > self._high:
            self._high = value
        if value < self._low:
            self._low = value

    def inc(self, amount: float = 1.0) -> None:
        """Add `amount`."""
        amount = float(amount)
        self._value += amount
        if self._value > self._high:
            self._high = self._value
        if self._value < self._low:
            self._low = self._value

    def dec(self, amount: float = 1.0) -> None:
        """Subtract `amount`."""
        self.inc(-amount)

    def read(self) -> float:
        """Return this node's value."""
        return _plain(self._value)

    def _range(self, restart: bool) -> tuple[float, float]:
        """Return the lowest and highest value of the current interval. `restart` begins a new interval."""
        low, high = self._low, self._high
        if restart and not math.isnan(self._value):
            self._low = self._high = self._value
        return _plain(low), _plain(high)


M = TypeVar("M", CounterMetric, GaugeMetric, HistogramMetric)
_families: "weakref.WeakSet[MetricFamily[Any]]" = weakref.WeakSet()
_CLASSES: Final[Mapping[str, Any]] = {"counter": CounterMetric, "gauge": GaugeMetric, "histogram": HistogramMetric}


class MetricFamily(Generic[M]):
    """A metric with labels. `labels` returns the handle of one combination."""

    _removing = threading.RLock()  # one for all families, because a lock in an instance forbids its pickling

    def __init__(self, name: str, kind: MetricKind, help: str, labels: tuple[str, ...], series_max: int) -> None:
        self._name = name
        self._kind = kind
        self._help = help
        self._labels = labels
        self._series_max = series_max
        self._series: dict[tuple[str, ...], M] = {}
        # the last values of the counters and histograms that were removed since the history's last interval
        self._removed: dict[Labels, Value] = {}
        self._class = _CLASSES[kind]
        _families.add(self)

    def __repr__(self) -> str:
        return f"<{self._kind} family {self._name!r} labels={self._labels}>"

    def labels(self, /, *values: object, **named: object) -> M:
        """Return the handle for these label values, given in order or by name. Keep it to save the look-up.

        Raises:
            BadRequest: The labels are not the declared ones, or a value is longer than 255 characters.
            Overloaded: The metric already has `metrics.series_max` combinations.
        """
        ordered = (*values, *(named[label] for label in self._labels[len(values) :] if label in named))
        if not len(ordered) == len(self._labels) == len(values) + len(named):
            raise BadRequest(
                f"metric {self._name} got {len(values)} label value(s) in order, and {sorted(named)} by name",
                hint=f"pass one value for each of {', '.join(self._labels)}",
            )
        # The round trip replaces lone surrogates, which UTF-8 cannot encode.
        key = tuple(str(value).encode(errors="replace").decode() for value in ordered)
        return self._series.get(key) or self._add(key)

    def remove(self, /, *values: object) -> None:
        """Forget the series with these label values, in order, and free its place. An unknown series is ignored."""
        key = tuple(str(value).encode(errors="replace").decode() for value in values)
        with MetricFamily._removing:
            metric = self._series.pop(key, None)
            if metric is not None and self._kind != "gauge" and len(self._removed) < self._series_max:
                labels = tuple(zip(self._labels, key, strict=True))
                self._removed[labels] = fold_value(self._removed.get(labels), metric.read())

    def _add(self, key: tuple[str, ...]) -> M:
        if any(len(value) > _VALUE_CHARACTERS_MAX for value in key):
            raise BadRequest(
                f"a label value of {self._name} has more than {_VALUE_CHARACTERS_MAX} characters", hint="shorten it"
            )
        if len(self._series) >= self._series_max:
            raise Overloaded(
                f"metric {self._name} has {self._series_max} label combinations (metrics.series_max), "
                f"and refuses {dict(zip(self._labels, key, strict=True))}",
                hint="keep ids and other unbounded values out of labels, or raise metrics.series_max",
            )
        return self._series.setdefault(key, self._class(self._name))

    def _read(self, restart: bool, removed: Readings | None) -> MetricValues:
        values = MetricValues(self._kind, {}, self._help)
        with MetricFamily._removing:
            series = self._series.copy()
            if removed is not None and self._removed:
                copies = {labels: fold_value(None, it) for labels, it in self._removed.items()}
                removed[self._name] = MetricValues(self._kind, copies, self._help)
            if restart:
                self._removed = {}
        for key, each in series.items():
            labels = tuple(zip(self._labels, key, strict=True))
            values.series[labels] = value = each.read()
            if isinstance(each, GaugeMetric):
                low, high = each._range(restart)
                # `low` is above `high` if the gauge has never been set. A range that is just the value is left out.
                if low <= high and not low == high == value:
                    values.ranges[labels] = low, high
        return values


def _after_fork() -> None:
    """In a forked child, make every inherited metric warn at its first change: see `fdn.metrics.fork_warning`."""
    MetricFamily._removing = threading.RLock()  # a thread of the parent may have held it
    for family in list(_families):
        family._class = orphan_class(_CLASSES[family._kind])
        for metric in family._series.values():
            metric.__class__ = family._class


os.register_at_fork(after_in_child=_after_fork)


class Metrics(Handle):
    """A node's metrics. Declaring a name again returns the same metric. Declarations are safe from any thread."""

    # The blocking wrapper of `fdn.sync` calls these methods directly, on the caller's thread.
    _THREAD_SAFE = ("counter", "gauge", "histogram")

    def __init__(self, settings: MetricsSettings, run: Callable[[MetricsQuery], Awaitable[MetricsResult]]) -> None:
        self._settings = settings
        self._run = run
        self._families: dict[str, MetricFamily[Any]] = {}
        # The names that the metrics take when exported, with each histogram's suffixes.
        self._exported: set[str] = set()
        self._checked: set[tuple[str, ...]] = set()  # the checked labels, each followed by its query's metric names
        self._lock = threading.RLock()

    def __repr__(self) -> str:
        return f"<metrics {sorted(self._families)}>"

    @overload
    def counter(self, name: str, help: str = "") -> CounterMetric: ...
    @overload
    def counter(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[CounterMetric]: ...
    @overload
    def counter(self, name: str, *, labels: Sequence[str]) -> MetricFamily[CounterMetric]: ...
    def counter(self, name: str, help: str = "", labels: Sequence[str] | None = None) -> Any:
        """Declare a counter, or with `labels` a family of counters. `_total` is appended to a name that lacks it.

        Raises:
            ConfigError: The name or a label is invalid, or the name was declared with another kind or other labels.
            Overloaded: The node already has `metrics.names_max` metrics.
        """
        return self._declare("counter", name, help, labels)

    @overload
    def gauge(self, name: str, help: str = "") -> GaugeMetric: ...
    @overload
    def gauge(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[GaugeMetric]: ...
    @overload
    def gauge(self, name: str, *, labels: Sequence[str]) -> MetricFamily[GaugeMetric]: ...
    def gauge(self, name: str, help: str = "", labels: Sequence[str] | None = None) -> Any:
        """Declare a gauge, or with `labels` a family of gauges. Raises the errors of `counter`."""
        return self._declare("gauge", name, help, labels)

    @overload
    def histogram(self, name: str, help: str = "") -> HistogramMetric: ...
    @overload
    def histogram(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[HistogramMetric]: ...
    @overload
    def histogram(self, name: str, *, labels: Sequence[str]) -> MetricFamily[HistogramMetric]: ...
    def histogram(self, name: str, help: str = "", labels: Sequence[str] | None = None) -> Any:
        """Declare a histogram, or with `labels` a family of histograms. Raises the errors of `counter`."""
        return self._declare("histogram", name, help, labels)

    async def query(
        self,
        *names: str,
        where: Mapping[str, str] | None = None,
        by: Sequence[str] | None = None,
        last: Duration | None = None,
        until: "Moment | None" = None,
        step: Duration | None = None,
        members: Collection[str] | None = None,
        timeout: Duration = 2.0,
    ) -> MetricsResult:
        """Read metrics from every member, and merge them exactly. The result names the members that are missing.

        Args:
            *names: Metric names, with `*` as a wildcard. Without names, every metric is read.
            where: Label values that a series must have, with `*` as a wildcard.
            by: Labels to keep, which may include `node`. None keeps all but `node`; `*` stands for those.
            last: Length of the period, widened to whole intervals of the history. None means since each node's start.
            until: End of the period: a time ago, a date, or seconds since 1970. None means now. Needs `last`.
            step: Length of each of the series' `points`. Needs `last`.
            members: Names or ids of the members to ask. None asks every member.
            timeout: Time for all answers together.

        Raises:
            BadRequest: An argument is invalid.
        """
        if not isinstance(until, int | float | None):
            from fdn.values.time_parsing import read_moment

            until = read_moment("until", until, time.time())
        refuse_months("last", last)
        fields = {
            "names": names,
            "where": where or {},
            "by": [by] if isinstance(by, str) else by,
            "last_s": to_seconds("last", last),
            "until": until,
            "step_s": to_seconds("step", step),
            "members": [members] if isinstance(members, str) else None if members is None else list(members),
            "timeout_s": to_seconds("timeout", timeout, required=True),
        }
        try:
            query = msgspec.convert(fields, MetricsQuery)
        except msgspec.ValidationError as error:
            raise BadRequest(f"invalid query: {error}", hint="pass names as strings, and durations above 0") from None
        result = await self._run(query)
        await self._check_labels(query, result)
        return result

    async def _check_labels(self, query: MetricsQuery, result: MetricsResult) -> None:
        """Warn once of each label in `by` or `where` that none of the metrics' series has."""
        # An empty result suggests a wrong label in `where`; otherwise only `by` can have one.
        given = (query.by or ()) if result.series else query.where
        labels = [it for it in given if it != "*" and (it, *query.names) not in self._checked]
        # A member that is missing for another reason than having left may have the label, so no warning is given then.
        if not labels or set(result.missing.values()) - {"left"} or len(self._checked) >= _CHECKED_MAX:
            return
        if not result.series:
            result = await self._run(msgspec.structs.replace(query, where={}, by=labels, step_s=None))
        for label in labels if result.series else ():
            self._checked.add((label, *query.names))
            if not any(label in it.labels for it in result.series):
                logging.getLogger(__name__).warning(
                    "no series of %s has the label %s; `fdn metrics ls` lists the labels",
                    ", ".join(query.names) or "any metric",
                    label,
                )

    def _declare(self, kind: MetricKind, name: str, help: str, labels: Sequence[str] | None) -> Any:
        wanted = (labels,) if isinstance(labels, str) else tuple(labels or ())
        given: tuple[object, ...] = (name, *wanted)
        for each in given:
            if not isinstance(each, str) or not _NAME.fullmatch(each):
                raise ConfigError(
                    f"{each!r} is not a name for a metric or label",
                    hint="use up to 200 letters, digits and underscores, and begin with a letter: orders_placed",
                )
        if kind == "counter" and not name.endswith("_total"):
            name += "_total"
        with self._lock:
            family = self._families.get(name) or self._add(kind, name, help, wanted)
        if (family._kind, family._labels) != (kind, wanted):
            raise ConfigError(
                f"metric {name} is already a {family._kind} with the labels {list(family._labels)}",
                hint="declare it in the same way, or choose another name",
            )
        return family.labels() if labels is None else family

    def _add(self, kind: MetricKind, name: str, help: str, labels: tuple[str, ...]) -> MetricFamily[Any]:
        exported = {name + suffix for suffix in (("", "_bucket", "_sum", "_count") if kind == "histogram" else ("",))}
        if name.startswith("fdn_") or exported & self._exported:
            raise ConfigError(
                f"the metric name {name} is taken",
                hint="fdn_* is built in, and a histogram also takes NAME_bucket, NAME_sum and NAME_count",
            )
        if not isinstance(help, str):
            raise ConfigError(f"help={help!r}", hint="pass a description, and the label names as labels=[...]")
        if len({*labels, *_RESERVED_LABELS}) < len(labels) + len(_RESERVED_LABELS):
            raise ConfigError(f"labels={list(labels)}", hint=f"use distinct names, and none of {_RESERVED_LABELS}")
        if len(self._families) >= self._settings.names_max:
            raise Overloaded(
                f"this node has {len(self._families)} metrics (metrics.names_max), and refuses {name}",
                hint="move the varying part of the name into a label, or raise metrics.names_max",
            )
        self._exported |= exported
        help = help.encode(errors="replace").decode()
        return self._families.setdefault(name, MetricFamily(name, kind, help, labels, self._settings.series_max))


def own_readings(metrics: Metrics, *, restart: bool = False, removed: Readings | None = None) -> Readings:
    """Read the metrics that the program has declared.

    Args:
        restart: Begins a new interval, for the peaks of gauges and for the removed series.
        removed: Receives the last values of the counters and histograms that were removed in this interval.
    """
    return {name: family._read(restart, removed) for name, family in metrics._families.copy().items()}


def _plain(value: float) -> float:
    """Return a whole number as an int, if a float represents it exactly."""
    return int(value) if value.is_integer() and abs(value) <= 2**53 else value
