from fdn.bench.dashboard import measure_dashboard


def test_the_figures_include_the_first_update():
    found = measure_dashboard(3, 0.01, print, paint=False)
    assert found["bytes_per_s"] * (found["seconds"] + 0.1) > found["first_update_bytes"] > 1000
    assert found["server_cpu"] > 0
