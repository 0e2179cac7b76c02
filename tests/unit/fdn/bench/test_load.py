import collections
import json
from typing import Any

import pytest

from fdn.bench import load
from fdn.bench.load import LoadPlan, measure_load

pytestmark = pytest.mark.timeout(240)  # a busy machine starts processes slowly


@pytest.mark.long
def test_everything_is_measured() -> None:
    said: list[str] = []
    plan = LoadPlan(nodes=2, duration_s=0.2, rounds=1, bulk_size=100_000, bulk_mb_s=10.0, say=said.append)
    result = measure_load(plan)
    assert json.dumps(result)  # as the command prints it
    assert 0 < result["capacity_per_s"] <= result["closed_loop_per_s"]
    for state in ("quiet", "bulk", "by_rate"):
        part = result[state]
        assert sum(part["outcomes"].values()) > 0
        assert set(part["outcomes"]) == {"answered"}
        assert 0 < part["p50_us"] <= part["p99_us"] <= part["max_us"]
        assert 0 < part["offered_per_s"] < result["closed_loop_per_s"]
        assert part["busy"] > 0
    assert result["quiet"]["bulk_mb_s"] == 0
    assert result["bulk"]["bulk_mb_s"] > 0
    assert len(result["rounds"]) == 1
    assert said == ["capacity", "searching for the rate of the planned load", "round 1 of 1"]


def test_capacity_is_the_highest_rate_that_is_kept_up_with() -> None:
    class Run(load.LoadRun):
        def calls(self, state: str, rate: float, seconds: float, meanwhile: object = None) -> dict[str, Any]:
            return {"in_time": 100 if rate < 650 else 90, "outcomes": collections.Counter(answered=100)}

    run = Run(LoadPlan(), [])
    assert run.capacity(1000.0, 1.0) == 600
    assert run.capacity(400.0, 1.0) == 400
    assert run.capacity(9000.0, 1.0) == 3600


def test_the_load_is_the_part_of_the_processor_time() -> None:
    class Run(load.LoadRun):
        def calls(self, state: str, rate: float, seconds: float, meanwhile: object = None) -> dict[str, Any]:
            return {"busy": min(1.0, rate / 2000)}  # busy long before the highest rate

    assert 850 < Run(LoadPlan(load=0.5), []).rate(10_000.0, 1.0) <= 1000
    assert 340 < Run(LoadPlan(load=0.2), []).rate(10_000.0, 1.0) <= 400
