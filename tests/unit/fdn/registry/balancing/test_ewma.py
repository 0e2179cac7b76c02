import pytest

from fdn.registry.balancing.backend import PeakEwma


def test_a_worse_sample_counts_at_once_and_a_better_one_by_elapsed_time() -> None:
    latency = PeakEwma()
    latency.observe(0.010, now=0.0)
    latency.observe(0.500, now=0.1)
    assert latency.at(0.1) == 0.5
    for _ in range(100):
        latency.observe(0.010, now=0.1)  # a hundred answers in no time are no longer experience than one
    assert latency.at(0.1) == pytest.approx(0.5)
    latency.observe(0.010, now=10.1)
    assert latency.at(10.1) == pytest.approx(0.5 * 0.368 + 0.010 * 0.632, rel=0.01)


def test_the_average_decays_without_samples() -> None:
    latency = PeakEwma()
    assert latency.at(5.0) == 0.0
    latency.observe(1.0, now=5.0)
    assert latency.at(15.0) == pytest.approx(0.368, rel=0.01)
    assert latency.at(105.0) < 1e-4
