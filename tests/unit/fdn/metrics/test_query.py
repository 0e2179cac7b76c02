import pytest

from fdn.metrics.query import MetricsQuery


@pytest.mark.parametrize(("names", "wanted"), [([], True), (["hits"], True), (["a", "h*"], True), (["hit"], False)])
def test_names_select_metrics(names, wanted):
    assert MetricsQuery(names).wants("hits_total") is wanted
