import random

import pytest

from fdn.registry.resilience.latencies import LatencyHistogram


def test_percentiles_are_right_to_a_tenth() -> None:
    latencies, rng = LatencyHistogram(), random.Random(1)
    samples = [rng.expovariate(100.0) for _ in range(5000)]
    for number, seconds in enumerate(samples):
        latencies.observe(seconds, number * 0.001)
    for percent in (50.0, 95.0, 99.0):
        exact = sorted(samples)[int(len(samples) * percent / 100)]
        assert latencies.percentile(percent) == pytest.approx(exact, rel=0.1)


def test_too_few_samples_give_no_estimate() -> None:
    latencies = LatencyHistogram()
    for _ in range(49):
        latencies.observe(0.01, 1.0)
    assert latencies.percentile(95.0) is None
    for _ in range(32):
        latencies.observe(0.01, 1.0)
    assert latencies.percentile(95.0) == pytest.approx(0.01, rel=0.1)


def test_old_samples_are_forgotten() -> None:
    latencies = LatencyHistogram()
    for second in range(120):
        for _ in range(10):
            latencies.observe(1.0 if second < 60 else 0.001, float(second))
    assert latencies.percentile(99.0) == pytest.approx(0.001, rel=0.1)


def test_extremes_have_a_place() -> None:
    latencies = LatencyHistogram()
    for seconds in [0.0, 1e9] * 50:
        latencies.observe(seconds, 1.0)
    assert latencies.percentile(1.0) == pytest.approx(1e-5, rel=0.1)
    assert latencies.percentile(99.0) is not None


@pytest.mark.parametrize("calls_at", [[3600.0], [16.0, 32.0, 48.0]], ids=["idle", "trickle"])
def test_samples_expire_without_steady_traffic(calls_at: list[float]) -> None:
    latencies = LatencyHistogram()
    for _ in range(100):
        latencies.observe(1.0, 0.0)
    assert latencies.percentile(95.0) == pytest.approx(1.0, rel=0.1)
    for now in calls_at:
        latencies.observe(0.001, now)
    assert latencies.percentile(95.0) is None
