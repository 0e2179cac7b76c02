"""One node's sliding-window statistics: a service's errors, a method's latency, a resource's growth. Pure."""

import bisect
import collections
import math
from collections.abc import Sequence
from typing import Final

from fdn.runtime.parts.trends import Samples

__all__ = (
    "BURN_WINDOWS_S",
    "FULL",
    "GAP_MAX_S",
    "QUIET_SPANS_S",
    "ErrorWindows",
    "LatencyBaseline",
    "LatencySegments",
    "ResourceTrend",
)

BURN_WINDOWS_S: Final = (30, 300, 1800, 3600, 21_600)
# pairs of an error-free span and the window that gives its expected error rate
QUIET_SPANS_S: Final = ((5, 30), (30, 30), (30, 300), (300, 1800))
FULL: Final = 0.98  # share of a limit from which a resource counts as full, without a forecast
GAP_MAX_S: Final = 90  # longest gap between samples; the errors of a longer gap may be long past, and are left out

# Pairs of the span over which a trend is measured, and how far it is extrapolated.
_FORECASTS_S: Final = ((15, 30), (60, 120), (180, 240), (600, 540), (1800, 900), (5400, 2700), (86_400, 21_600))
_SPAN_STEPS_MIN: Final = 5  # a span must hold this many sampling intervals, so short spans need frequent samples
_SPIKES: Final = 20  # a noisy series is assumed to reach this many mean spike heights above its level
# weight of each sample in the moving average of spike heights
_NOISE_GAIN: Final = 1 / 20
_NOISE_HALVING: Final = 0.005  # the noise at which a sample moves the smoothed level halfway towards itself
_LEVEL_MIN: Final = 0.8
_FALL: Final = 0.03  # a level counts as a peak once usage has fallen from it by this share of the limit
_PEAK_MEMORY_S: Final = 8 * 86_400
# a forecast is withdrawn after this long without a new high, or after its span if that is shorter
_PLATEAU_S: Final = 3600
_PRESENT_S: Final = 5.0
_SEGMENT_MIN_S: Final = 0.9
_SEGMENT_FACTOR: Final = 2.0  # neighbouring segments are merged unless their medians differ by this factor
_SEGMENT_FLOOR_S: Final = 0.01  # lower medians count as equal
_SEGMENTS_MAX: Final = 8
# without a forecast: share of the limit that usage must gain in a third of the shortest span
_GROWTH_MIN: Final = 0.002
_STEADY_SLICE_S: Final = 15.0
_STEADY_SLICES: Final = 3
_STEADY_CALLS_MIN: Final = 10  # calls needed in each slice
_STEADY_SPREAD_MAX: Final = 3.0  # largest ratio between the busiest and the quietest slice
_SLOW_FACTOR: Final = 5.0
_SLOWER_MIN_S: Final = 0.05
_BASELINE_INTERVAL_S: Final = 9.0
_BASELINE_COUNT_MIN: Final = 3
_BASELINE_SPAN_S: Final = 1800.0
_BASELINE_KEPT_MIN: Final = 10  # medians that are kept however old they are, for a method with few calls
_BASELINE_RESET_S: Final = 6 * 3600


class ErrorWindows:
    """Turns cumulative counters of calls and errors, which were 0 at `began`, into counts over `BURN_WINDOWS_S`."""

    def __init__(self, began: float) -> None:
        self._sampled_at = -math.inf
        # the first `add` sees a gap, so `_restart` creates the other attributes
        self.add(began, 0, 0)

    def add(self, now: float, calls: float, errors: float) -> list[tuple[float, float]]:
        """Record the cumulative counters, and return the calls and errors in each window."""
        if now - self._sampled_at > GAP_MAX_S:
            self._restart(now)
        elif calls > self._calls.values[-1]:
            self._called_at = now
        self._sampled_at = now
        self._calls.add(now, calls)
        self._errors.add(now, errors)
        return [(calls - self._calls.at(now - span), errors - self._errors.at(now - span)) for span in BURN_WINDOWS_S]

    def restore(self, past: Sequence[tuple[float, float, float]], now: float, calls: float, errors: float) -> None:
        """Rebuild the samples from the metrics history, so that they end at the current totals `calls` and `errors`.

        Args:
            past: The start, the calls and the errors of each step of the history, oldest first.
        """
        # the totals before the first step
        calls, errors = calls - sum(step[1] for step in past), errors - sum(step[2] for step in past)
        self._restart(past[0][0])
        for index, (start, more_calls, more_errors) in enumerate(past):
            self._calls.add(start, calls)
            self._errors.add(start, errors)
            calls, errors = calls + more_calls, errors + more_errors
            if more_calls:
                self._called_at = past[index + 1][0] if index + 1 < len(past) else now
        self._sampled_at = now

    @property
    def covered_s(self) -> float:
        """The age of the oldest sample."""
        return self._sampled_at - self._calls.times[0]

    def present(self) -> tuple[float, float, float]:
        """Return the length, calls and errors of the last few seconds, measured without interpolation."""
        calls, span_s = self._calls.rise(_PRESENT_S)
        return span_s, calls, self._errors.rise(_PRESENT_S)[0]

    def failing_s(self) -> float:
        """Return for how many seconds the error ratio has been at least a third of its current value."""
        (_, calls, errors), times = self.present(), self._calls.times
        began = self._sampled_at
        while errors and began > times[0]:
            earlier = times[max(0, bisect.bisect_right(times, began - _PRESENT_S) - 1)]
            called, failed = (each.at(began) - each.at(earlier) for each in (self._calls, self._errors))
            # cross-multiplied: this slice's error ratio is at most a third of the current one
            if 3 * failed * calls <= called * errors:
                break
            total, totals = self._errors.at(earlier), self._errors.values
            # the first and last sample with this total of errors: an error-free stretch
            first, last = (times[it] for it in (bisect.bisect_left(totals, total), bisect.bisect(totals, total) - 1))
            # cross-multiplied: at the current ratio, the stretch would have had three errors or more
            if last - first >= _PRESENT_S and (self._calls.at(last) - self._calls.at(first)) * errors >= 3 * calls:
                began = last  # the earlier errors had ended, so they belong to another fault
                break
            began = earlier
        return self._sampled_at - began

    def quiet(self) -> tuple[float, float, list[float]] | None:
        """Describe the time since the last error. Return None if there has been no error.

        Returns:
            A lower and an upper bound of the seconds since the last error, and a list. For each span of
            `QUIET_SPANS_S`, the list has the errors to expect at the rate that led up to the last error. Only a new
            error changes that rate.
        """
        errors = self._errors
        # the totals only grow, so the first sample with the final total has the last error
        if not (index := bisect.bisect_left(errors.values, errors.values[-1])):
            return None
        last_at, covered_s = errors.times[index], errors.times[index] - errors.times[0]
        expected = [
            round((errors.values[-1] - errors.at(last_at - long_s)) * span_s / max(span_s, min(long_s, covered_s)), 2)
            for span_s, long_s in QUIET_SPANS_S
        ]
        return self._sampled_at - last_at, self._sampled_at - errors.times[index - 1], expected

    def stopped(self) -> tuple[float, float]:
        """Return the seconds since steady traffic stopped, and its calls per second. Return zeros if none stopped."""
        # skip the last samples, which contain the stop itself
        times, end = self._calls.times, self._called_at - _STEADY_SLICE_S / 2
        edges = [end - index * _STEADY_SLICE_S for index in range(_STEADY_SLICES + 1)]
        # Calls still arrive, or a slice has no sample of its own and would be pure interpolation.
        if self._called_at == self._sampled_at or len({bisect.bisect_right(times, it) for it in edges}) < len(edges):
            return 0.0, 0.0
        slices = [self._calls.at(edge) - self._calls.at(edge - _STEADY_SLICE_S) for edge in edges[:-1]]
        if min(slices) < max(_STEADY_CALLS_MIN, max(slices) / _STEADY_SPREAD_MAX):
            return 0.0, 0.0
        return self._sampled_at - self._called_at, sorted(slices)[_STEADY_SLICES // 2] / _STEADY_SLICE_S

    def _restart(self, now: float) -> None:
        self._calls, self._errors = Samples(BURN_WINDOWS_S[-1]), Samples(BURN_WINDOWS_S[-1])
        self._called_at = now


class LatencySegments:
    """One method's latency since `began`, as a few time segments that each have a roughly constant median.

    A method with steady latency has one segment. `CallBatch.spells` carries the segments to other nodes.
    """

    def __init__(self, began: float) -> None:
        # the start, the end and the median latency of each segment
        self._segments: list[tuple[float, float, float]] = []
        self._ended_at = began

    def is_due(self, now: float) -> bool:
        """Return whether enough time has passed since the last `add`."""
        return now - self._ended_at >= _SEGMENT_MIN_S

    def add(self, now: float, median_s: float) -> None:
        """Record the median latency of the calls since the last `add`."""
        segments, start, self._ended_at = self._segments, self._ended_at, now
        # infinity keeps the first segment from being merged
        low, high = sorted(max(_SEGMENT_FLOOR_S, it) for it in (median_s, segments[-1][2] if segments else math.inf))
        segments.append((start, now, median_s))
        if high < _SEGMENT_FACTOR * low:
            self._merge(len(segments) - 2)
        elif len(segments) > _SEGMENTS_MAX:  # merge the shortest pair, but never the newest segment
            self._merge(min(range(len(segments) - 2), key=lambda it: segments[it + 1][1] - segments[it][0]))

    def ages(self, now: float) -> list[tuple[float, float, float]]:
        """Return the age of each segment's start and end, and its median latency. The oldest comes first."""
        return [(round(now - start, 2), round(now - end, 2), median_s) for start, end, median_s in self._segments]

    def _merge(self, index: int) -> None:
        """Merge the segment at `index` with the next one, weighting their medians by duration."""
        (start, middle, first_s), (_, end, second_s) = self._segments[index : index + 2]
        # the total duration is capped, so that a very long segment still follows new medians
        weight = (end - middle) / min(end - start, max(end - middle, _BASELINE_SPAN_S))
        self._segments[index : index + 2] = [(start, end, first_s + weight * (second_s - first_s))]


class LatencyBaseline:
    """One method's baseline latency, from its medians of about the last half hour.

    Medians far above the baseline are not added to it. If they last for hours, the baseline is learned anew.
    """

    def __init__(self) -> None:
        self._medians: collections.deque[tuple[float, float]] = collections.deque()  # pairs of time and median
        self._added_at = -math.inf

    def add(self, now: float, median_s: float, is_healthy: bool = True) -> float:
        """Record the latest median. Return the baseline if the median is far above it, and otherwise 0.

        Args:
            is_healthy: Whether most of the calls succeeded. The latency of failures never enters the baseline.
        """
        if now - self._added_at > _BASELINE_RESET_S:
            self._medians.clear()
        if len(ordered := sorted(it for _, it in self._medians)) >= _BASELINE_COUNT_MIN:
            # the upper quartile
            high_s = ordered[(len(ordered) - 1) * 3 // 4]
            if median_s > max(_SLOW_FACTOR * high_s, high_s + _SLOWER_MIN_S):
                # never 0, which would mean "not slow"
                return max(1e-6, ordered[len(ordered) // 2])
        if is_healthy and now - self._added_at >= _BASELINE_INTERVAL_S:
            self._medians.append((now, median_s))
            while len(self._medians) > _BASELINE_KEPT_MIN and now - self._medians[0][0] > _BASELINE_SPAN_S:
                self._medians.popleft()
            self._added_at = now
        return 0.0


class ResourceTrend:
    """Forecasts when a quantity will reach its limit. Every early warning comes from this class.

    A forecast needs two signs to agree. The first is the trend: usage rose in each third of a span, and even the
    slowest third's rate reaches the limit soon. The second is the level: usage is high, and above every earlier peak
    from which it came down by itself.

    A noisy series is smoothed, and counts as being as high as its spikes reach. A single spike is ignored.

    Args:
        level_min: The share of the limit from which usage counts as high.

    Attributes:
        slope: The rise behind the current forecast, in shares of the limit per second; 0 without a forecast.
        span_s: The span over which that rise was measured.
    """

    def __init__(self, level_min: float = _LEVEL_MIN) -> None:
        self._level_min = level_min
        self._levels = Samples(_FORECASTS_S[-1][0])
        self._before: tuple[float, float] | None = None  # the last two samples
        # All levels are shares of the limit. `_high` is the highest level since usage last fell. `_peak` is the highest
        # earlier level from which usage fell without having been full.
        self._at = self._level = self._noise = self._high = self._high_at = self._peak = self._peak_at = 0.0
        self._is_full = self._was_full = False  # full now; full at any time since usage last fell
        self.slope = self.span_s = 0.0
        self._pace = 0.0  # the rise per second in the span's latest third, which gives the time left

    @property
    def is_growing(self) -> bool:
        """Whether usage rose in the latest third of the span, at half of the forecast's rate or more."""
        third_s = (self.span_s if self.slope else _FORECASTS_S[0][0]) / 3
        return self._level - self._levels.at(self._at - third_s) >= (self.slope * third_s / 2 or _GROWTH_MIN)

    def add(self, now: float, share: float) -> float | None:
        """Record the used share of the limit.

        Return the seconds until it is full, 0 if it is, or None without a forecast.

        A forecast exists while `slope` is not 0. Only a new high can start or update it, and the shortest span that
        qualifies wins. Between two highs it stays. It is withdrawn when usage falls, or stays on a plateau; see
        `_PLATEAU_S`.

        Suppose that a disk climbs to 90 % each night, and is then cleaned. The first fall makes 0.9 the `_peak`. Later
        climbs give no forecast until they pass 93 %. A level from which usage fell after having been full is no such
        peak.
        """
        step_s, self._at = now - self._at, now
        level, noise = self._smooth(share), self._noise
        self._levels.add(now, level)
        if now - self._peak_at > _PEAK_MEMORY_S:
            self._peak = 0.0
        # usage has fallen by more than noise explains, so the last high was a peak
        if level < self._high - _FALL - _SPIKES / 2 * noise:
            if self._peak < self._high < FULL and not self._was_full:
                self._peak, self._peak_at = self._high, now
            self._high, self.slope, self._was_full = level, 0.0, False
        elif level > self._high:
            self._high, self._high_at = level, now
        # hysteresis: a full resource stays full until it has fallen by `_FALL`
        self._is_full = share >= FULL - _FALL * self._is_full
        if self._is_full:
            self._was_full = True
            return 0.0
        # the share that spikes are expected to reach
        reach = max(share, level + _SPIKES * noise)
        if now - self._high_at > min(_PLATEAU_S, self.span_s):
            self.slope = 0.0
        # Forecast only at a new high that clears the earlier peak, by a margin that shrinks near the limit.
        if now == self._high_at and reach > self._level_min and level > self._peak + min(_FALL, (1 - self._peak) / 3):
            for span_s, ahead_s in _FORECASTS_S:
                slope = self._levels.slowest_rise(span_s) if span_s >= _SPAN_STEPS_MIN * step_s else 0.0
                if slope * span_s > 3 * noise and reach + slope * ahead_s >= 1:
                    self.slope, self.span_s = slope, span_s
                    self._pace = (level - self._levels.at(now - span_s / 3)) / (span_s / 3)
                    break
        return (1 - min(FULL, max(share, level))) / self._pace if self.slope else None

    def _smooth(self, share: float) -> float:
        """Update the noise estimate, and return the level: a median of three samples, smoothed more as noise grows."""
        if self._before is None:
            self._before, self._level = (share, share), share
        older, last = self._before
        self._before = last, share
        middle = sorted((older, last, share))[1]
        # how far the previous sample stood above both of its neighbours, capped at twice the median
        spike = min(last - middle, 2 * middle) if last > middle else 0.0
        self._noise += _NOISE_GAIN * (spike - self._noise)
        self._level += (middle - self._level) / (1 + self._noise / _NOISE_HALVING)
        return self._level
