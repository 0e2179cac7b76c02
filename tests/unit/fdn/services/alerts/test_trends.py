import pytest

from fdn.services.alerts.trends import BURN_WINDOWS_S, ErrorWindows, LatencyBaseline, ResourceTrend


def ramp(start, end, minutes):
    return [start + (end - start) * step / minutes for step in range(minutes)]


@pytest.mark.parametrize(
    ("levels", "left_s"),
    [
        (ramp(0.4, 0.9, 150), pytest.approx(1860, rel=0.01)),
        (ramp(0.4, 0.9, 150) * 2, None),
        (ramp(0.4, 0.9, 150) + [0.9] * 70, None),
        (ramp(0.4, 1.0, 150) + ramp(0.4, 0.9, 150), pytest.approx(1860, rel=0.01)),
        ([0.5] * 100 + [0.95], None),
        (ramp(0.1, 0.7, 10), None),
        ([0.99, 0.97], 0),
        ([0.99, 0.5], None),
    ],
    ids=["leak", "sawtooth", "plateau", "second leak", "jump", "warm-up", "full", "freed"],
)
def test_forecast(levels, left_s):
    trend = ResourceTrend()
    assert [trend.add(60 * minute, level) for minute, level in enumerate(levels)][-1] == left_s


def test_windows_stay_exact_and_small_for_a_steady_rate():
    windows = ErrorWindows(0)
    counts = [windows.add(now, 10 * now, now) for now in range(10, 40_000, 10)][-1]
    assert counts == [pytest.approx((10 * span, span)) for span in BURN_WINDOWS_S]
    assert len(windows._calls.times) < 300
    assert set(windows.add(90_000, 10**7, 10**6)) == {(0, 0)}


@pytest.mark.parametrize("step_s", [10, 30, 60])
def test_the_usual_speed_is_that_of_the_last_half_hour_at_any_pace_of_sampling(step_s):
    speed = LatencyBaseline()
    for now in range(0, 4 * 3600, step_s):  # three calm hours, and a swell to 10 times in the fourth
        assert speed.add(now, 0.05 * max(1, 1 + (now - 3 * 3600) / 400)) == 0
    assert speed.add(4 * 3600, 10.0) == pytest.approx(0.3875, abs=0.01)  # the speed of 15 minutes ago
