import math
import random

import pytest

from fdn.metrics.forecast import DAY_S, Forecaster, forecast, resample
from fdn.metrics.query import MetricPoint

STEP_S = 1800


def daily(days, growth=0.0):
    rng = random.Random(1)
    return [
        (100 + 60 * math.sin(step / 48 * math.tau)) * (1 + growth * step / 48) + rng.gauss(0, 2)
        for step in range(int(48 * days))
    ]


@pytest.mark.parametrize(
    ("values", "ahead_s", "peak", "expected"),
    [
        (daily(5), 6 * 3600, False, 160),
        (daily(5.5), DAY_S, True, 162),
        (daily(2), 7 * DAY_S, True, 162),
        (daily(28, growth=0.02), 7 * DAY_S, True, 160 * 1.69),
        ([10.0 * step for step in range(200)], DAY_S, False, 2470),
        ([10.0 * step for step in range(480)], 7 * DAY_S, False, 8150),
        ([5.0, math.nan, 5.0, math.inf] * 10, 3600, False, 5),
        ([0.0] * 100, DAY_S, True, 0),
    ],
    ids=["time of day", "daily peak", "week from two days", "growing week", "leak", "leak for a week", "gaps", "idle"],
)
def test_a_forecast_follows_season_and_growth(values, ahead_s, peak, expected):
    found = forecast(values, STEP_S, ahead_s, peak=peak)
    assert found.median == pytest.approx(expected, rel=0.05)
    assert found.median <= found.high


def test_too_little_history_gives_no_forecast():
    assert forecast(daily(1.9), STEP_S, DAY_S) is None
    assert forecast([], STEP_S, 0) is None


def test_the_bound_holds_nine_times_in_ten_and_memory_stays_bounded():
    forecaster, covered, high = Forecaster(1, 48), [], math.inf
    for value in daily(40):
        covered.append(value <= high)
        forecaster.add(value)
        high = forecaster.predict().high
    assert sum(covered) / len(covered) == pytest.approx(0.9, abs=0.02)
    assert forecaster.predict().covered == pytest.approx(sum(covered[1:]) / len(covered[1:]))
    assert len(forecaster._levels) < 15 * 48


def test_a_gap_repeats_the_value_before_it():
    points = [MetricPoint(at=10, value=3), MetricPoint(at=40, value=50, rate=5.0)]
    assert resample(points, 10) == [3, 3, 3, 5]
