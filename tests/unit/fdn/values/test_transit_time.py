"""The age of a message between a client and its node errs towards 0."""

import time

import pytest

from fdn.values.transit_time import CLOCK, TransitTime, clock_ms

DAY_S = 86_400


@pytest.mark.parametrize(
    ("messages", "ages"),
    [
        pytest.param([(10, 40), (20, 41), (30, 44), (45, 45)], [30, 21, 14, 0], id="a pause"),
        pytest.param([(DAY_S, DAY_S + 8)], [0], id="a day of drift"),
        pytest.param([(1, 11), (2, 12), (4, 14), (5, 15)], [10, 10, 0, 0], id="a clock that has stood still"),
        pytest.param([(10, 14), (60, 67)], [4, 7], id="two cuts"),
        pytest.param([(297, 300), (594, 600), (891, 900), (1188, 1200)], [2.85, 0, 0, 0], id="a slow clock"),
    ],
)
def test_ages(messages, ages):
    transit = TransitTime()
    found = [transit.age_s({CLOCK: clock_ms(sent + 500)}, arrived) for sent, arrived in [(0, 0), *messages]]
    assert found == pytest.approx([0, *ages], abs=0.1)


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="needs CLOCK_BOOTTIME")
def test_a_thread_that_is_preempted_between_two_clock_readings_does_not_shift_the_clock(monkeypatch):
    before, read = clock_ms(0), time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + (clock == time.CLOCK_MONOTONIC))
    assert clock_ms(0) == before
