import json

import pytest

from fdn.bench.kv import KvPlan, measure_kv


@pytest.mark.long
def test_writes_are_counted_beside_etcd_where_it_is() -> None:
    result = measure_kv(KvPlan(voters=1, duration_s=0.25, in_flight=8))
    assert json.dumps(result)  # as the command prints it
    assert (result["voters"], result["fsync"]) == (1, True)
    measured = [result] if result["etcd"] is None else [result, result["etcd"]]
    assert (result["etcd"] is None) == ("etcd" in result["skipped"]) == (result["p50_to_etcd"] is None)
    for each in measured:
        assert len(each["rounds"]) == 5
        assert 0 < each["p50_ms"] <= each["p99_ms"]
        assert each["writes_per_s"] > 0


@pytest.mark.long
def test_single_writes_are_measured_beside_calls_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fdn.bench.etcd.skip_reason", lambda: "not now")
    monkeypatch.setattr("fdn.bench.kv._STEP_S", 0.1)
    result = measure_kv(KvPlan(voters=2, duration_s=0.25, in_flight=8))["at_half_load"]
    assert 0 < result["p50_ms"] <= result["p99_ms"]
    assert result["calls_per_s"] > 0
