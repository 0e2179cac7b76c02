import pytest

from fdn.errors import ConfigError
from fdn.runtime.clocks.schedule import Interval


def test_an_interval_keeps_its_grid():
    every = Interval(10.0)
    assert every.first(100.0) == 110.0
    assert every.after(110.0, 110.0) == (120.0, 0)
    assert every.after(110.0, 119.9) == (120.0, 0)


@pytest.mark.parametrize(("now", "then"), [(120.0, (130.0, 1)), (125.0, (130.0, 1)), (145.5, (150.0, 3))])
def test_missed_occurrences_are_counted(now: float, then: tuple[float, int]):
    assert Interval(10.0).after(110.0, now) == then


def test_a_clock_that_goes_back_misses_nothing():
    assert Interval(10.0).after(110.0, 90.0) == (120.0, 0)


@pytest.mark.parametrize("period", [0.0, -1.0, 1e9, float("nan")])
def test_periods_that_cannot_be(period: float):
    with pytest.raises(ConfigError, match="a period of"):
        Interval(period)
