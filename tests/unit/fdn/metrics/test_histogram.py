import decimal
import math
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from fdn.metrics import histogram
from fdn.metrics.distribution import Distribution
from fdn.metrics.histogram import HistogramMetric


@pytest.mark.parametrize("numpy", [None, np])
@pytest.mark.parametrize("odd", [0, 4, -3.5, np.float32(2), 5e-324, math.nan, math.inf, -math.inf, 1j, np.ones(2)])
def test_a_batch_folds_like_single_samples(numpy, odd, monkeypatch, caplog):
    monkeypatch.setattr(histogram._FOLDER, "_numpy", numpy)
    rng, metric, expected = random.Random(1), HistogramMetric("size"), Distribution()
    is_valid = bool(np.isscalar(odd) and np.isreal(odd) and np.isfinite(odd))
    for sample in (1, odd, *(rng.expovariate(1) for _ in range(500))):
        metric.observe(sample)
        if is_valid or sample is not odd:
            expected.add(float(sample))
    expected.sum = pytest.approx(expected.sum)
    assert metric.read() == expected
    assert ("size dropped 1" in caplog.text) is not is_valid


def test_threads_lose_no_sample():
    def write(_):
        for number in range(30_000):
            metric.observe(2)
            if number % 7000 == 0:
                metric.read()

    metric = HistogramMetric("size")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(4)))
    assert metric.read().positive == {64: 120_000}


def test_a_block_that_raises_is_timed():
    metric = HistogramMetric("took")
    with pytest.raises(TypeError), metric.time():
        metric.observe("1")
    assert metric.read().count == 1


@pytest.mark.parametrize("numpy", [None, np])
@pytest.mark.parametrize("samples", [1, 500])
def test_histograms_share_their_indexes(numpy, samples, monkeypatch):
    monkeypatch.setattr(histogram._FOLDER, "_numpy", numpy)
    metrics = HistogramMetric("one"), HistogramMetric("other")
    for metric in metrics * samples:
        metric.observe(0.001)
    (one,), (other,) = (it.read().positive for it in metrics)
    assert one is other


def test_a_decimal_is_a_sample():
    histogram = HistogramMetric("euros")
    histogram.observe(decimal.Decimal("1.5"))
    assert histogram.read().sum == 1.5
