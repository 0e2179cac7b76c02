"""The signals that are forecast and searched for anomalies, and their extraction from metrics. Pure.

A *signal* is a named quantity, such as `load` or `memory`. It has one series for each service, node or queue.
"""

import collections
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.metrics.query import MetricPoint, MetricSeries, MetricsQuery

__all__ = (
    "CLUSTER_SIGNALS",
    "INSTANCE_SIGNALS",
    "NODE_SIGNALS",
    "SignalSeries",
    "SignalSource",
    "is_handled",
    "query_of",
    "signal_series",
)

_MIB: Final = 2**20


class SignalSource(NamedTuple):
    """The definition of one signal: the metric that it comes from, and how its series are named.

    Attributes:
        subject: The template of a series' name, with labels in braces.
        floor: A difference that is too small to matter.
        is_forecast: Whether `fdn forecast` shows the series.
        limit: The metric that holds the series' limit.
    """

    name: str
    metric: str
    subject: str
    unit: str
    floor: float
    is_forecast: bool = True
    limit: str = ""


NODE_SIGNALS: Final = (
    SignalSource("cpu", "fdn_process_cpu_seconds_total", "{node}", "cores", 0.2),
    SignalSource("memory", "fdn_process_rss_bytes", "{node}", "bytes", 32 * _MIB),
    SignalSource("disk", "fdn_disk_free_bytes", "{node}", "bytes", 256 * _MIB, limit="fdn_disk_size_bytes"),
    SignalSource("descriptors", "fdn_process_open_fds", "{node}", "count", 50, limit="fdn_process_max_fds"),
    SignalSource("backlog", "fdn_mailbox_messages", "mailboxes@{node}", "count", 20),
    SignalSource("backlog", "fdn_events_pending", "events@{node}", "count", 20),
    SignalSource("loop_lag", "fdn_loop_lag_seconds", "{node}", "seconds", 0.05, is_forecast=False),
)
_SERVICE_SIGNALS: Final = (
    SignalSource("load", "fdn_messages_total", "{service}", "per_s", 2),
    SignalSource("errors", "fdn_message_errors_total", "{service}", "per_s", 0.2, is_forecast=False),
    SignalSource("latency", "fdn_message_duration_seconds", "{service}", "seconds", 0.005, is_forecast=False),
)
CLUSTER_SIGNALS: Final = (
    *_SERVICE_SIGNALS,
    SignalSource("backlog", "fdn_queue_items", "queue:{queue}", "count", 20),
    SignalSource("backlog", "fdn_consumer_lag_events", "group:{stream}/{group}", "count", 20),
    SignalSource("backlog", "fdn_task_stored", "task:{task}", "count", 20),
)
INSTANCE_SIGNALS: Final = (*_SERVICE_SIGNALS, *(it for it in NODE_SIGNALS if it.name != "disk"))
_LABELS: Final = ("direction", "service", "queue", "stream", "group", "task", "state")


class SignalSeries(NamedTuple):
    """The history of one series of a signal: the end time and the value of each step, oldest first.

    The values of a gauge are readings, and all others are means over their step.
    """

    signal: SignalSource
    subject: str
    labels: Mapping[str, str]
    times: list[float]
    values: list[float]
    history_s: float
    limit: float | None
    is_gauge: bool = False


def query_of(signals: Iterable[SignalSource], last_s: float, step_s: float | None, *, by_node: bool) -> MetricsQuery:
    """Return the query that `signal_series` needs."""
    names = [name for it in signals for name in (it.metric, it.limit) if name]
    # The label "node" is included only if `by_node` is true.
    return MetricsQuery(names, by=[*_LABELS, *["node"] * by_node], last_s=last_s, step_s=step_s)


def is_handled(series: MetricSeries) -> bool:
    """Return whether a message series was measured at the handlers of one of the user's services."""
    # A missing service label defaults to "(", so it is excluded like the names in parentheses.
    return series.labels.get("direction") == "in" and not series.labels.get("service", "(").startswith(("fdn.", "("))


def signal_series(
    signals: Sequence[SignalSource], found: Iterable[MetricSeries], step_s: float, now: float
) -> Iterator[list[SignalSeries]]:
    """Yield the series of each signal, the largest first. A series without steps gives one value for its period."""
    by_name = collections.defaultdict(list)
    for series in found:
        if (
            is_handled(series)
            if series.name.startswith("fdn_message")
            else series.labels.get("state") in {None, "waiting"}
        ):
            by_name[series.name].append(series)
    for signal in signals:
        limit = next((it.value for it in by_name[signal.limit]), None)
        made = (_to_signal_series(signal, series, limit, step_s, now) for series in by_name[signal.metric])
        yield sorted((it for it in made if it.values), key=lambda it: -max(it.values))


def _to_signal_series(
    signal: SignalSource, series: MetricSeries, limit: float | None, step_s: float, now: float
) -> SignalSeries:
    points: list[MetricPoint] = series.points or [series]
    if series.kind != "gauge" and len(points) > 1 and now - points[-1].at < step_s / 3:
        points = points[:-1]  # the rate of a step that has just begun is mostly noise
    times, values = [], []
    for point in points:
        if point.distribution is not None:
            value = point.distribution.mean
        else:
            value = point.value if point.rate is None else point.rate
        if value is not None:
            times.append(min(now, point.at + step_s))
            # The disk metric counts free bytes, but the signal is the used bytes.
            values.append((limit or 0) - value if signal.name == "disk" else value)
    history_s = now - max(series.at, points[0].at)  # a gauge may be younger than the history
    return SignalSeries(
        signal=signal,
        subject=signal.subject.format_map(series.labels),
        labels=series.labels,
        times=times,
        values=values,
        history_s=history_s,
        limit=limit,
        is_gauge=series.kind == "gauge",
    )
