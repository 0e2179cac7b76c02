"""The scores of `python3 -m tools eval`: alerts against labelled windows, and warnings against known failures. Pure."""

import bisect
import itertools
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

__all__ = ("AlertTally", "LabelledSeries", "alert_tallies", "seconds_of", "warning_scores")

_LEARNING_SHARE: Final = 0.15  # of a series, which is not scored
_LEARNING_MAX: Final = 750  # observations
_BLOCK_MIN: Final = 5  # observations
_EPISODE_GAP_MAX: Final = 10  # observations
_NAB_FALSE_COST: Final = 0.11
_LEAD_MIN_S: Final = 300.0
_SAME_WARNING_S: Final = 1800.0


def seconds_of(text: str) -> float:
    """Return a timestamp in seconds since 1970. One without a zone is in UTC."""
    moment = datetime.fromisoformat(text)
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


class AlertTally(NamedTuple):
    """The counts behind the scores of one or more series."""

    alerts: int = 0  # right or false, and also during the time for learning
    windows: int = 0
    found: int = 0
    blocks: int = 0  # of normal time, each about as long as a window
    alarmed: int = 0
    false_alarms: int = 0
    normal_days: float = 0.0
    nab_points: float = 0.0

    @classmethod
    def total(cls, tallies: Iterable["AlertTally"]) -> "AlertTally":
        """Return the sum of the tallies."""
        return cls(*map(sum, zip(*tallies, strict=True)))

    def figures(self) -> dict[str, float]:
        """Return the scores."""
        recall = self.found / max(1, self.windows)
        return {
            "balanced_accuracy": round((recall + 1 - self.alarmed / max(1, self.blocks)) / 2, 3),
            "recall": round(recall, 3),
            "false_alarms_a_day": round(self.false_alarms / (self.normal_days or 1), 3),
            "alerts": self.alerts,
            "nab_score": round(50 * self.nab_points / max(1, self.windows), 1),
        }


class LabelledSeries:
    """The times of a series, and its windows of anomalies as the first and the last timestamp of each.

    Attributes:
        windows: The indexes in each window that ends after the time for learning.
    """

    def __init__(self, times: Sequence[float], windows: Iterable[Sequence[str]]) -> None:
        self.size = len(times)
        self._first = min(_LEARNING_MAX, int(_LEARNING_SHARE * len(times)))
        self._step_s = statistics.median(after - before for before, after in itertools.pairwise(times))
        bounds = sorted((seconds_of(first), seconds_of(last)) for first, last in windows)
        spans = (range(bisect.bisect_left(times, first), bisect.bisect_right(times, last)) for first, last in bounds)
        self.windows = [it for it in spans if it.stop > self._first]

    def tally(self, alerts: Sequence[bool], usual_share: float) -> AlertTally:
        """Count the hits and the false alarms. Without a window, a block is `usual_share` of the series."""
        raised = [index for index in range(self._first, self.size) if alerts[index]]
        gap = max(1, min(_EPISODE_GAP_MAX, self.size // 100))
        starts = {after for before, after in itertools.pairwise([-self.size, *raised]) if after - before > gap}

        def within(span: range) -> list[int]:
            return raised[bisect.bisect_left(raised, span.start) : bisect.bisect_left(raised, span.stop)]

        edges = [self._first, *(edge for it in self.windows for edge in (it.start, it.stop)), self.size]
        normal = list(map(range, edges[::2], edges[1::2]))
        blocks = [block for span in normal for block in self._blocks(span, usual_share)]
        alarmed = list(filter(None, map(within, blocks)))
        # NAB's standard profile: an early hit gains 2 points against a miss, and each false alert costs up to 0.11.
        hits = [(it, found[0]) for it in self.windows if (found := within(it))]
        points = sum(1 + _nab_worth((index - it.stop) / len(it)) / _nab_worth(-1) for it, index in hits)
        for before, span in zip([None, *self.windows], normal, strict=True):
            places = ((it - before[-1]) / max(1, len(before) - 1) if before else math.inf for it in within(span))
            points += _NAB_FALSE_COST * sum(map(_nab_worth, places))
        return AlertTally(
            alerts=sum(alerts),
            windows=len(self.windows),
            found=len(hits),
            blocks=len(blocks),
            alarmed=len(alarmed),
            false_alarms=sum(max(1, len(starts.intersection(it))) for it in alarmed),
            normal_days=sum(map(len, normal)) * self._step_s / 86_400,
            nab_points=points,
        )

    def _blocks(self, span: range, usual_share: float) -> list[range]:
        lengths = [max(_BLOCK_MIN, len(it)) for it in self.windows] or [int(usual_share * self.size)]
        length = max(_BLOCK_MIN, int(statistics.median(lengths)))
        if len(span) < length // 2:
            return []
        count = max(1, round(len(span) / length))
        cuts = [span.start + len(span) * number // count for number in range(count + 1)]
        return list(itertools.starmap(range, itertools.pairwise(cuts)))


def _nab_worth(place: float) -> float:
    """`place` is -1 at the start of a window, 0 at its end, and 1 a window later."""
    return -1.0 if place > 3 else -math.tanh(2.5 * place)


def alert_tallies(series: Mapping[str, LabelledSeries], alerts: Mapping[str, Sequence[bool]]) -> dict[str, AlertTally]:
    """Return the tally of each series of one data set."""
    share = statistics.median([len(window) / it.size for it in series.values() for window in it.windows] or [0.02])
    return {name: it.tally(alerts[name], share) for name, it in series.items()}


def warning_scores(
    truth: Mapping[str, Mapping[str, Any]], warnings: Iterable[tuple[str, str, str]]
) -> dict[str, float]:
    """Score warnings, each as its record, timestamp and metric.

    A warning is right if it names the failing metric between the onset and five minutes before the impact. Repeats
    within half an hour count once, and a warning that comes too late does not count.
    """
    announced, false, last_at = set(), 0, dict[tuple[str, str], float]()
    for name, timestamp, metric in sorted(warnings):
        record, at = truth[name], seconds_of(timestamp)
        is_repeat = at - last_at.get((name, metric), -math.inf) <= _SAME_WARNING_S
        last_at[name, metric] = at
        if record["impact"] and seconds_of(record["impact"]) - at < _LEAD_MIN_S:
            continue
        if metric != record["fault_metric"] or not record["onset"] or at < seconds_of(record["onset"]):
            false += not is_repeat
        elif record["impact"]:
            announced.add(name)
    predictable = {name for name, it in truth.items() if it["predictable"]}
    return {
        "recall": round(len(announced & predictable) / max(1, len(predictable)), 3),
        "precision": round(len(announced) / max(1, len(announced) + false), 3),
        "false_warnings_a_day": round(1440 * false / sum(it["points"] for it in truth.values()), 3),
    }
