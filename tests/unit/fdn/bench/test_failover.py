import json

import pytest

from fdn.bench.failover import FAULTS, FailoverPlan, measure_failover


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.long
def test_failover_is_measured_for_every_fault() -> None:
    result = measure_failover(FailoverPlan(trials=1, voters=(3,), load_s=0.1))["3_voters"]
    assert json.dumps(result)  # as the command prints it
    for fault in FAULTS:
        for figure in ("new_leader_ms", "first_commit_ms", "client_gap_ms"):
            assert 0 < result[fault][figure]["p50"] == result[fault][figure]["max"]
    assert result["spurious_elections_per_hour"] >= 0
