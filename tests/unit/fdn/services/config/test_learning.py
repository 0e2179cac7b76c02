import pytest

from fdn.services.config.hill_climbing import next_value
from fdn.services.config.model import (
    Experiment,
)


@pytest.mark.parametrize(
    ("kind", "low", "high", "best"), [("int", 1, 1024, 64), ("float", 0, 1, 0.3), ("int", 0, 5, 5)]
)
def test_climbing_ends_at_the_best_value_and_remembers_it_by_load(kind, low, high, best):
    field, done = {"path": "s.a", "type": kind, "ge": low, "le": high, "value": 1}, []
    while (tried := next_value(field, 16, done)) is not None and len(done) < 20:
        done.append(Experiment("s.a", 16, field["value"], tried, abs(tried - best) < abs(field["value"] - best)))
        field["value"] = tried if done[-1].kept else field["value"]
    assert (field["value"], tried) == (best, None)
    assert next_value(field | {"value": 1}, 16, done) == best != next_value(field | {"value": 1}, 64, done)
