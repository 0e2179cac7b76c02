import math
import random

import pytest

from fdn.services.foresight.analysis import anomaly_of, forecast_of
from fdn.services.foresight.detectors import SeriesDetector, sibling_outliers
from fdn.services.foresight.signals import CLUSTER_SIGNALS, SignalSeries

STEP_S = 1800


def noisy(levels):
    rng = random.Random(1)
    return [level + rng.uniform(-2, 2) for level in levels]


def office(days):
    return [100 if 16 <= step % 48 < 36 else 20 for step in range(48 * days)]


@pytest.mark.parametrize(
    ("levels", "detector"),
    [
        ([50] * 100 + [90] + [50] * 9, "outlier"),
        ([50] * 100 + [90] * 10, "level"),
        ([50] * 100 + [10] * 10, "level"),
        (office(5) + [20] * 4 + [100] * 3, "time_of_day"),
        (office(5) + [20] * 22, "time_of_day"),
        (office(5) + office(1)[:22], None),
        ([50] * 110, None),
        ([1000] * 100 + [1020] * 10, None),
        ([50, 50, 500], None),
    ],
    ids=["spike", "rise", "fall", "busy night", "idle morning", "usual morning", "noise", "trifle", "warm-up"],
)
def test_the_largest_departure_names_its_detector(levels, detector):
    times = [STEP_S * (step + 1.0) for step in range(len(levels))]
    track = SignalSeries(CLUSTER_SIGNALS[0], "orders", {}, times, noisy(levels), times[-1], None)
    found = anomaly_of(track, STEP_S, times[-1] - 12 * STEP_S)
    assert (found and found.detector) == detector


@pytest.mark.parametrize(("every", "peak", "is_found"), [(23, 90, False), (23, 200, True), (500, 90, True)])
def test_a_spike_is_no_outlier_in_a_series_with_a_habit_of_such_spikes(every, peak, is_found):
    detector = SeriesDetector(300)
    for step, value in enumerate(noisy([50 if step % every else 95 for step in range(1500)])):
        detector.add(300 * step, value)
    assert bool(detector.add(300 * 1500, peak)) == is_found


def test_a_mild_outlier_is_none_and_a_spike_has_no_echo():
    detector, peaks = SeriesDetector(300), {1500: 56, 1700: 90}
    values = [peaks.get(step, it) for step, it in enumerate(noisy([50] * 2200))]
    assert [step for step, it in enumerate(values) if detector.add(300 * step, it)] == [1700]


@pytest.mark.parametrize(("levels", "found_by"), [([50] * 19 + [95], "outlier"), ([95, 50] * 10, None)])
def test_the_median_rule_decides_on_a_value_just_outside_the_usual_range(levels, found_by):
    detector = SeriesDetector(300)
    for step, value in enumerate(noisy(levels * 75)):
        detector.add(300 * step, value)
    found = detector.add(300 * 1500, 100)
    assert (found and found.detector) == found_by


def test_a_missing_value_is_no_departure_and_memory_stays_bounded():
    detector = SeriesDetector(10)
    values = [*noisy([50] * 10_000), math.nan, *[90.0] * 50]
    found = [detector.add(10 * step, value) for step, value in enumerate(values)]
    assert next(step for step, it in enumerate(found) if it) == 10_001
    assert len(detector._values.ordered) <= 2000
    assert len(detector._profile) <= 1440


@pytest.mark.parametrize(
    ("values", "odd"),
    [([10, 11, 9, 40], [3]), ([10, 30], [1]), ([10, 11, 15], []), ([10], []), ([0, 0, 1], []), ([1, 20, 40, 60], [])],
)
def test_a_sibling_is_odd_beyond_the_others_spread(values, odd):
    assert [name for name, _ in sibling_outliers(dict(enumerate(values)), floor=2)] == odd


def load_of(levels):
    times = [STEP_S * (step + 1.0) for step in range(len(levels))]
    return SignalSeries(CLUSTER_SIGNALS[0], "orders", {}, times, levels, times[-1], None)


@pytest.mark.parametrize(("today", "is_listed"), [([0] * 3, True), ([0] * 12, True), ([0] * 3 + [100] * 6, False)])
def test_an_outage_is_listed_while_it_lasts(today, is_listed):
    track = load_of(office(5)[: 4 * 48 + 20] + today)
    assert bool(anomaly_of(track, STEP_S, track.times[-1] - 900)) == is_listed


@pytest.mark.parametrize(("idle_steps", "expected"), [(1, 100), (4, 100), (48, 0)])
def test_only_a_long_outage_lowers_the_forecast_for_tomorrow(idle_steps, expected):
    track = load_of(noisy(office(5)[: 4 * 48 + 20]) + [0] * idle_steps)
    assert forecast_of(track, STEP_S, 48 * STEP_S, peak=False).median == pytest.approx(expected, abs=5)


def test_the_first_quiet_saturday_is_no_outage():
    track = load_of(noisy(office(5)) + [20] * 26)
    assert forecast_of(track, STEP_S, 48 * STEP_S, peak=False).median == pytest.approx(20, abs=5)
