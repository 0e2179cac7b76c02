from fdn.bench.lookup import LookupPlan, measure_lookups


def test_lookups_are_measured_while_instances_change():
    found = measure_lookups(LookupPlan(services=5, instances=50, changes_per_s=200, duration_s=0.3))
    assert found["changed"] > 0
    for kind in ("name", "capability", "route", "fresh_name", "fresh_capability", "change"):
        assert 0 <= found[kind]["p50_us"] <= found[kind]["p99_us"] <= found[kind]["max_us"]
    assert found["name"]["count"] == found["capability"]["count"] > 0
