"""Computation of forecasts and anomalies from the history of series. Pure.

A *signal* is a kind of quantity, such as load or memory, and a *series* is its history for one subject. A signal's
`floor` is the least width of its usual range, so that a tiny change is no anomaly.
"""

import collections
import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from fdn.metrics.forecast import DAY_S, forecast, history_needed_s, resample
from fdn.metrics.query import MetricPoint
from fdn.services.foresight.detectors import SeriesDetector, sibling_outliers
from fdn.services.foresight.requests import Anomaly, SeriesForecast
from fdn.services.foresight.signals import SignalSeries

__all__ = ("COARSE_STEP_S", "DETAIL_SPAN_S", "anomaly_of", "forecast_of", "period_for", "sibling_anomalies")

DETAIL_SPAN_S: Final = 3600.0  # the history keeps steps of 10 s for this long
COARSE_STEP_S: Final = 1800.0  # step of the older history
_RECENT_S: Final = 90.0  # the siblings' minute, widened to whole steps of the history

_FUTURE_POINTS: Final = 8
_PAST_POINTS: Final = 60
_PAST_HORIZONS: Final = 3
_LEVEL_STEPS_MIN: Final = 3  # steps needed after an outlier to call it a change of level
_EARLIER_DAYS: Final = 7  # days with which a value is compared at its time of day
_DEPARTURE_FACTOR: Final = 2  # a value has departed if it differs by this factor from all of those days
_OUTAGE_LENGTHS: Final = 4  # an outage is expected to be over after this many times its length so far
_EARLY_OUTAGE_S_MAX: Final = 7200.0  # in the first week of a history, a longer lull may be the first weekend


def period_for(ahead_s: float) -> tuple[float, float]:
    """Return the length and the step of the history that a forecast `ahead_s` into the future uses."""
    if ahead_s < COARSE_STEP_S:
        return DETAIL_SPAN_S, 10.0 if ahead_s < 600 else 30.0
    return (15 if ahead_s <= DAY_S else 30) * DAY_S, COARSE_STEP_S


def forecast_of(series: SignalSeries, step_s: float, ahead_s: float, *, peak: bool) -> SeriesForecast:
    """Forecast a series at several steps up to the horizon."""
    # the index of the first value that is not zero
    first_active = next((at for at, it in enumerate(series.values) if it), len(series.values) - 1)
    if first_active and series.signal.unit == "per_s":
        history_s = series.times[-1] - series.times[first_active - 1]  # a counter reads 0 before its service exists
        series = series._replace(
            times=series.times[first_active:], values=series.values[first_active:], history_s=history_s
        )
    steps = max(1, round(ahead_s / step_s))
    # the past to display: `_PAST_HORIZONS` times the horizon, and at least 12 points
    past = list(zip(series.times, series.values, strict=True))[-max(_PAST_HORIZONS * steps, 12) :]
    result = SeriesForecast(
        signal=series.signal.name,
        subject=series.subject,
        unit=series.signal.unit,
        now=series.values[-1],
        limit=series.limit,
        ahead_s=ahead_s,
        history_s=round(series.history_s),
        needed_s=history_needed_s(ahead_s),
        # thin out to at most `_PAST_POINTS`, counting from the newest point so that it stays
        past=past[:: -(1 + (len(past) - 1) // _PAST_POINTS)][::-1],
    )
    values = _evenly_spaced(series, step_s)
    usual = [] if series.is_gauge else _usual_during_departure(values, step_s, is_fall=True)
    if series.history_s < _EARLIER_DAYS * DAY_S and len(usual) * step_s > _EARLY_OUTAGE_S_MAX:
        usual = []

    def history_for(horizon_steps: int) -> list[float]:
        # Most rules start from the latest values, and would carry a short outage into the next day.
        is_over = horizon_steps >= _OUTAGE_LENGTHS * len(usual)
        return values[: len(values) - len(usual)] + usual if is_over else values

    found = forecast(history_for(steps), step_s, ahead_s, peak=peak) if series.history_s >= result.needed_s else None
    if found is None:
        return result
    future = []
    count = max(_FUTURE_POINTS, round(2 * ahead_s / DAY_S))  # at least two points a day, to show day and night
    for step in sorted({max(1, round(steps * (it + 1) / count)) for it in range(count)}):
        nearer = found if step == steps else forecast(history_for(step), step_s, step * step_s, peak=peak) or found
        # each point is (time, median, high)
        future.append((series.times[-1] + step * step_s, max(0.0, nearer.median), max(0.0, nearer.high)))
    figures = msgspec.structs.asdict(found) | {"median": future[-1][1], "high": future[-1][2]}
    return msgspec.structs.replace(result, future=future, **figures)


def anomaly_of(series: SignalSeries, step_s: float, since: float) -> Anomaly | None:
    """Replay a series through a detector, and return its largest anomaly after the time `since`, if any.

    An earlier anomaly counts too while the series has not returned, because a detector reports only its beginning.
    """
    times, values = series.times, series.values
    if times[-1] > since - step_s:
        spaced = _evenly_spaced(series, step_s)
        if lasted := max(len(_usual_during_departure(spaced, step_s, is_fall=it)) for it in (True, False)):
            # one more step, in whose course the departure may have begun
            since = min(since, times[-1] - (lasted + 1) * step_s)
    detector = SeriesDetector(step_s, series.signal.floor)
    # Date each step by its middle, so that an unfinished step gets the same time of day as a finished one.
    deviations = (
        detector.add((at - 0.001) // step_s * step_s + step_s / 2, it) for at, it in zip(times, values, strict=True)
    )
    found = [(index, it) for index, it in enumerate(deviations) if it and times[index] > since]
    if not found:
        return None
    score = max(it.score for _, it in found)
    # report the first step with at least half of the highest score
    index, first = next(it for it in found if it[1].score >= score / 2)
    later, name = values[index + 1 :], first.detector
    if name != "time_of_day" and len(later) >= _LEVEL_STEPS_MIN:
        # an outlier counts as a change of level if the later values keep more than half of its deviation
        share = (statistics.median(later) - first.usual) / (values[index] - first.usual or 1)
        name = "level" if share > 1 / 2 else name
    return Anomaly(
        score=round(score, 1),
        signal=series.signal.name,
        subject=series.subject,
        unit=series.signal.unit,
        detector=name,
        at=times[index],
        value=statistics.median(later) if name == "level" and len(later) >= _LEVEL_STEPS_MIN else values[index],
        usual=first.usual,
        past=values[-_PAST_POINTS:],
    )


def sibling_anomalies(by_signal: Iterable[Sequence[SignalSeries]], now: float) -> Iterator[Anomaly]:
    """Yield the outliers among each service's instances, and among the nodes that run the same services.

    Each series has exactly one value. A node without a data directory begins its history at the first query, so its
    value can be a mean over its whole run. Such means are compared only with each other, and not with recent ones.
    """
    found = [series for tracks in by_signal for series in tracks]
    services = collections.defaultdict(set)
    for series in found:
        if "service" in series.labels:
            services[series.labels["node"]].add(series.labels["service"])
    without_history = {it.labels["node"] for it in found if it.history_s > _RECENT_S}
    groups: dict[tuple[object, object, bool], dict[str, SignalSeries]] = collections.defaultdict(dict)
    for series in found:
        node = series.labels["node"]
        # an instance's siblings have the same service, and a node's siblings the same set of services
        if family := series.labels.get("service") or frozenset(services[node]):
            groups[series.signal, family, node in without_history and not series.is_gauge][node] = series
    for (_, _, is_whole_run), members in groups.items():
        first = next(iter(members.values()))
        # for `errors`, an instance without a series counts as 0
        values = {
            node: 0.0
            for node, handled in services.items()
            if first.labels.get("service") in handled and (node in without_history) == is_whole_run
        }
        values = (values if first.signal.name == "errors" else {}) | {
            node: it.values[0] for node, it in members.items()
        }
        for node, deviation in sibling_outliers(values, first.signal.floor):
            yield Anomaly(
                score=round(deviation.score, 1),
                signal=first.signal.name,
                subject=f"{first.subject}@{node}" if "service" in first.labels else members[node].subject,
                unit=first.signal.unit,
                detector=deviation.detector,
                at=now,
                value=values[node],
                usual=deviation.usual,
            )


def _evenly_spaced(series: SignalSeries, step_s: float) -> list[float]:
    return resample((MetricPoint(at=at, value=it) for at, it in zip(series.times, series.values, strict=True)), step_s)


def _usual_during_departure(values: Sequence[float], step_s: float, *, is_fall: bool) -> list[float]:
    """Return the usual value for each of the last steps that lie far below, or far above, all earlier days."""
    day = round(DAY_S / step_s)
    usual: list[float] = []
    for index in reversed(range(day, len(values))):
        earlier = values[index - day :: -day][:_EARLIER_DAYS]
        lower, higher = (values[index], min(earlier)) if is_fall else (max(earlier), values[index])
        if _DEPARTURE_FACTOR * lower >= higher:
            break
        usual.append(statistics.median(earlier))
    return usual[::-1]
