import pytest

from tools.benches import growth


def test_a_cost_that_grows_at_any_step_fails():
    result = growth.summarise((10, 100, 1000), {"flat": (9, 10, 10), "late": (100, 10, 20)})
    assert (result["passed"], [*growth.verdict(result)]) == (False, ["operations.late.ratio"])
    assert [each["ratio"] for each in result["operations"].values()] == [1.11, 2]


@pytest.mark.long
def test_every_operation_is_measured_at_every_size():
    operations = growth.measure(1, (2, 20))["operations"]
    assert operations.keys() >= {"serve", "register", "subscribe", "call_unknown"}
    assert all([*each["us_per_unit"]] == ["1x", "10x"] for each in operations.values())
