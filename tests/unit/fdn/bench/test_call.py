import json

import pytest

from fdn.bench.call import measure_call
from fdn.bench.plan import ROUNDS, Plan


@pytest.mark.long
def test_every_figure_is_there() -> None:
    result = measure_call(
        Plan(size=10, count=200, duration_s=0.05, handlers=("async",), in_flight=8, transport="ipc", keys=True)
    )
    assert json.dumps(result)  # as the command prints it
    for part in (result, result["keys"], result["raw"]):
        assert part["calls"] == 400
        assert part["calls_per_s"] > 0
        assert 0 < part["p50_us"] <= part["p99_us"]
    assert (result["transport"], result["handler"], result["in_flight"]) == ("ipc", "async", 8)
    assert "async" not in result
    assert set(result["keys"]["of_without"]) == {"calls_per_s", "p50_us", "cpu_us"}
    assert min(result["keys"]["of_without"].values()) > 0
    assert [set(item) for item in result["rounds"]] == [{"async", "keys", "raw"}] * ROUNDS
