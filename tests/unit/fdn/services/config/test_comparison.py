import random

import pytest

from fdn.services.config.canary_analysis import CallSample, compare
from fdn.services.config.settings import ConfigSettings


def calls(rng, count, failing, factor):
    sample = CallSample(sum(rng.random() < failing for _ in range(count)))
    for _ in range(count):
        sample.seconds.add(factor * 0.01 * rng.lognormvariate(0, 0.2))
    return {"call.in work": sample}


@pytest.mark.parametrize(
    ("count", "failing", "factor", "outcome"),
    [
        (600, 0.06, 1, "worse"),
        (600, 0.01, 2, "worse"),
        (600, 0.01, 1, "same"),
        (600, 0.01, 1.3, "same"),
        (600, 0.01, 0.8, "better"),
        (5, 0, 1, "unknown"),
    ],
)
def test_twenty_of_twenty_beside_nodes_with_some_errors(count, failing, factor, outcome):
    rng = random.Random(1)
    others = calls(rng, 2400, 0.01, 1)
    for _ in range(20):
        assert compare(calls(rng, count, failing, factor), others, ConfigSettings(), is_late=True).outcome == outcome


@pytest.mark.parametrize(("factor", "outcome"), [(2, "worse"), (1, "same")])
def test_a_stall_of_all_nodes_hides_no_slowdown(factor, outcome):
    groups = calls(random.Random(1), 400, 0, factor), calls(random.Random(2), 400, 0, 1)
    for group in groups:
        group["call.in work"].seconds.add(1.0, 10)
    assert compare(*groups, ConfigSettings(), is_late=True).outcome == outcome
