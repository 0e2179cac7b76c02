"""The verdicts of `soak everything` can fail."""

from tools.soaks.everything import census
from tools.soaks.everything.slopes import slope_of


def test_only_a_steady_rise_has_an_interval_above_zero():
    hours = [1, 2, 3, 4, 5]
    assert slope_of(hours, [2, 4, 5, 4, 5]) == {"mean": 4, "per_hour": 0.6, "low": -0.299, "high": 1.499}
    assert slope_of(hours, [1, 2.1, 2.9, 4, 5])["low"] > 0
    assert slope_of(hours[:2], [1, 2]) is None


def test_the_census_names_the_container_that_keeps_untracked_objects():
    leaky = type("Leaky", (), {"__module__": "fdn.planted"})()
    leaky.kept = {}
    half = census.count_objects()
    leaky.kept |= {f"key {number}": None for number in range(50_000)}
    found = census.grown(half, census.count_objects())
    assert found["entries of fdn.planted.Leaky.kept"] == (0, 50_000)
    assert census.grown({"a": 100, "b": 100_000}, {"a": 1100, "b": 102_000, "c": 1001}) == {"c": (0, 1001)}
