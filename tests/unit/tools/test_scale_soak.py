import pytest

from fdn.errors import ConfigError
from tools.soaks.scale import SoakPlan, processes_needed, soak


def test_a_small_cluster_is_measured_paused_and_killed_in_part():
    said: list[str] = []
    plan = SoakPlan(nodes=4, processes=2, idle_s=0.2, news=1, pause_s=0.1, timeout_s=60.0, say=said.append)
    result = soak(plan)
    assert result["formation_s"] >= result["started_s"] > 0.0
    assert result["connections_a_node"] == pytest.approx(6.0, abs=2.0)  # 3 peers, 2 channels
    assert result["files_a_node"] > 6
    assert result["memory_mib_a_node"] > 1.0
    assert result["news"]["coverage"] == 1.0
    assert result["pause"]["recovery_s"] is not None
    assert (result["kill"]["nodes"], result["kill"]["nodes_without_full_view"]) == (2, 0)
    assert any("killed" in text for text in said)


def test_a_full_mesh_of_many_needs_more_processes():
    assert processes_needed(SoakPlan(nodes=100), 20_000) > processes_needed(SoakPlan(nodes=50), 20_000) >= 1
    few = SoakPlan(nodes=1000, topology="hyparview")
    assert processes_needed(few, 20_000) < 50


def test_a_limit_that_is_too_low_is_reported_with_a_remedy():
    with pytest.raises(ConfigError, match="may open 1,024") as told:
        processes_needed(SoakPlan(nodes=1000), 1024)
    assert "ulimit -n" in told.value.hint
    with pytest.raises(ConfigError, match="1 processes"):
        soak(SoakPlan(nodes=5000, topology="hyparview", processes=1))
