from fdn.bench import telemetry


def test_every_budget_is_measured(monkeypatch):
    monkeypatch.setattr(telemetry, "_TURNS", 2)
    assert {"counter_ns", "histogram_ns", "added_ns", "rss_mb"} <= telemetry.measure_telemetry(1).keys()
