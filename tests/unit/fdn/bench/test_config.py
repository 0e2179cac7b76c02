import pytest

from fdn.bench.config import measure_config


@pytest.mark.long
def test_real_nodes_get_each_change():
    result = measure_config(2, 3, 0, 1.0, print)
    assert 0 < result["spread_p50_ms"] <= result["spread_p99_ms"]
    assert result["read_ns"] > 0
