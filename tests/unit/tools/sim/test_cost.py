"""A small `sim cost`: idle things cost nothing, and a planted scan shows."""

import pytest

from fdn.services.streams.consumers import tail
from tools.sim.cost.command import compare


@pytest.mark.parametrize(("dimension", "phase", "size"), [("task-names", "idle", 10), ("groups", "operation", 8)])
def test_ten_times_the_idle_things_cost_no_more(dimension, phase, size):
    [row] = compare(dimension, [phase], size)
    assert (row["verdict"], row["grown"]) == ("", {})
    assert row["at_n"] > 1000


def test_an_event_that_wakes_every_group_is_found(monkeypatch):
    monkeypatch.setattr(tail, "_FEW", 1000)
    [row] = compare("groups", ["operation"], 8)
    assert row["verdict"] == "superlinear"
    assert any("consumers" in function for function in row["grown"])
