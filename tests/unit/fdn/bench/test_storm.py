import json

import pytest

from fdn.bench.retry_storm import POLICIES, StormPlan, measure_storm, recovery_s


@pytest.mark.long
def test_each_policy_meets_the_same_storm() -> None:
    plan = StormPlan(work_s=0.02, storm_s=0.5, rounds=1, deadline_s=0.4, try_timeout_s=0.1)
    result = measure_storm(plan)
    assert json.dumps(result)  # as the command prints it
    assert {row["policy"] for row in result["rows"]} == set(POLICIES)
    for row in result["rows"]:
        assert row["calm_per_s"] > 0
        assert row["begun_per_s"] > 0
        assert 0 <= row["recovery_s"] <= 3


@pytest.mark.parametrize(
    ("slices", "expected"),
    [([25] * 20, 0.0), ([25] * 8 + [0] * 4 + [25] * 8, 1.0), ([25] * 8 + [0] * 12, 3.0)],
    ids=["none", "a second", "never"],
)
def test_when_it_is_over(slices: list[int], expected: float) -> None:
    assert recovery_s(slices, 100.0, 2.0) == expected
