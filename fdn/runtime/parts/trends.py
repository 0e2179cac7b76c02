"""Trend detection for a part's problems: time series, growing backlogs, recurring events, and wording. Pure."""

import bisect
import itertools
import math
import operator
from array import array
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.values.units import format_duration

__all__ = ("Backlog", "Growth", "Samples", "counted", "is_recurring", "rough_duration")

_RESOLUTION: Final = 16  # samples of age `a` are kept about `a / 16` apart
_THIN_EVERY: Final = 64
_GROWTH_SPANS_S: Final = (1800, 300, 30)
_GROWTH_MIN: Final = 10  # the least rise, in items per span, that counts as growth
_STEADY: Final = 0.25  # steady growth reaches this share of the mean rate even in the slowest third of a span
_NEAR_PEAK: Final = 0.9  # a backlog below this share of its peak is shrinking
_GAPS_OF_QUIET: Final = 3


class Samples:
    """A time series. Older samples are thinned out, so that a day takes about 200 of them."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._added = 0
        self.times, self.values = array("d"), array("d")

    def add(self, now: float, value: float) -> None:
        """Append the newest sample."""
        self.times.append(now)
        self.values.append(value)
        self._added += 1
        if self._added % _THIN_EVERY == 0:
            # `kept` lists the indexes that survive. It starts with the newest sample that is at least `_span_s` old, or
            # else with the oldest, so that the whole span stays covered.
            times, kept = self.times, [max(0, bisect.bisect_right(self.times, now - self._span_s) - 1)]
            for index in range(kept[0] + 1, len(times) - 1):
                # Keep a sample only if dropping it would leave too wide a gap for its age, after the last kept sample.
                if times[index + 1] - times[kept[-1]] > (now - times[index]) / _RESOLUTION:
                    kept.append(index)
            pick = operator.itemgetter(*kept, -1)
            self.times, self.values = array("d", pick(times)), array("d", pick(self.values))

    def at(self, time: float) -> float:
        """Return the value at a time, interpolated between its neighbours."""
        times, values = self.times, self.values
        after = bisect.bisect_right(times, time)
        if after in (0, len(times)):
            return values[-1 if after else 0]
        share = (time - times[after - 1]) / (times[after] - times[after - 1])
        return values[after - 1] + share * (values[after] - values[after - 1])

    def rise(self, span_s: float) -> tuple[float, float]:
        """Return the rise since the newest sample that is at least `span_s` old, and that sample's exact age.

        Without such a sample, the oldest one counts.
        """
        index = max(0, bisect.bisect_right(self.times, self.times[-1] - span_s + 0.1) - 1)
        return self.values[-1] - self.values[index], self.times[-1] - self.times[index]

    def slowest_rise(self, span_s: float) -> float:
        """Return the rise per second in the slowest third of a span. One jump is no trend, and gives minus infinity."""
        edges = [self.times[-1] - thirds * span_s / 3 for thirds in (3, 2, 1, 0)]
        if len({bisect.bisect_right(self.times, edge) for edge in edges}) < len(edges):
            return -math.inf
        return min(after - before for before, after in itertools.pairwise(map(self.at, edges))) / (span_s / 3)


class Growth(NamedTuple):
    """A backlog has grown by `items` in the last `span_s` seconds."""

    items: int
    span_s: float


class Backlog(Samples):
    """The size of a queue over time.

    Attributes:
        is_unrelieved: Whether the backlog has grown steadily, and has not shrunk by a tenth since then.
    """

    def __init__(self) -> None:
        super().__init__(_GROWTH_SPANS_S[0])
        self._peak = 0.0
        self.is_unrelieved = False

    def growth(self) -> Growth | None:
        """Return the steady growth that lasts until the newest sample, or None. A single burst is not growth.

        The longest span that meets all these conditions wins:

        - The samples cover the span, and the backlog has risen by at least `_GROWTH_MIN` in it.
        - Each third of the span has risen at `_STEADY` times the mean rate or more, which rules out a burst.
        - The backlog is still near its peak in the span, so it is not already shrinking.

        The call also updates `is_unrelieved`.
        """
        size = self.values[-1]
        self._peak = max(self._peak, size)
        self.is_unrelieved &= size >= _NEAR_PEAK * self._peak
        for span_s in _GROWTH_SPANS_S:
            items, exact_s = self.rise(span_s)
            if items < _GROWTH_MIN or exact_s < span_s - 1 or self.slowest_rise(exact_s) * exact_s < _STEADY * items:
                continue
            peak = max(self.values[bisect.bisect_left(self.times, self.times[-1] - span_s) :])
            if size >= _NEAR_PEAK * peak:
                self._peak, self.is_unrelieved = peak, True
                return Growth(int(items), exact_s)
        return None


def is_recurring(times: Sequence[float], now: float, count_min: int, quiet_min_s: float) -> bool:
    """Whether a series of at least `count_min` events, given oldest first, is still going on.

    The series ends after three median gaps without an event, but not before `quiet_min_s`.
    """
    if len(times) < count_min:
        return False
    gaps = sorted(after - before for before, after in itertools.pairwise(times))
    return now - times[-1] < max(quiet_min_s, _GAPS_OF_QUIET * gaps[len(gaps) // 2] if gaps else 0.0)


def counted(count: float, noun: str) -> str:
    """Return a number with its noun, such as "1 event" or "1,300 events"."""
    return f"{round(count):,} {noun}{'s' * (round(count) != 1)}"


def rough_duration(seconds: float) -> str:
    """Return a window or an age in whole seconds, and from ten minutes on in whole minutes."""
    return format_duration(max(1, round(seconds)) if seconds < 600 else round(seconds / 60) * 60)
