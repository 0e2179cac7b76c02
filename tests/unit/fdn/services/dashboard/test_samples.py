import pytest

from fdn.services.dashboard.samples import ServiceTraffic


@pytest.mark.parametrize(
    ("rates", "errors"), [((0, 0, 0, 0), 0), ((10, 1, 10, 1), 0.1), ((5, 0, 10, 5), 0.5), ((0, 0, 4, 4), 1)]
)
def test_a_failure_counts_once_whichever_side_sees_it(rates, errors):
    assert ServiceTraffic(*rates).figures()["errors"] == errors


def test_quantiles_come_from_the_merged_buckets():
    total = ServiceTraffic.total([ServiceTraffic(durations={-64: 98}), ServiceTraffic(durations={64: 2})]).figures()
    assert (total["p50_ms"], total["p99_ms"]) == (500, 2000)
