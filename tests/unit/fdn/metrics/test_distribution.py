import math
import random

import pytest

import fdn
from fdn.metrics.distribution import Distribution, index_of


def test_merged_quantiles_are_within_half_a_bucket():
    rng = random.Random(1)
    samples = [rng.choice((-1, 0, 1, 1)) * rng.lognormvariate(0, 5) for _ in range(1000)]
    first, second = Distribution(), Distribution()
    for number, sample in enumerate(samples):
        (first if number % 3 else second).add(sample)
    merged = first.copy()
    merged.merge(second)
    for q in (0, 0.1, 0.4, 0.75, 0.99, 1):
        assert merged.quantile(q) == pytest.approx(sorted(samples)[max(0, math.ceil(q * 1000) - 1)], rel=0.0055)
    added = merged.since(first)
    assert (added.zeros, added.positive, added.negative) == (second.zeros, second.positive, second.negative)


def test_edges():
    assert [index_of(each) for each in (0.5, 1, 1.001, 2)] == [-64, 0, 1, 64]
    assert Distribution().quantile(0.5) is Distribution().mean is None
    with pytest.raises(fdn.BadRequest):
        Distribution().quantile(99)
