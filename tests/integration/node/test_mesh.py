"""Real processes that join, leave, are killed and hang, while calls are made: `python3 -m tools soak mesh`, small."""

import pytest

from tools.soaks.mesh import MeshPlan, measure_mesh


@pytest.mark.long
def test_calls_reach_who_lives_and_can_do_it() -> None:
    found = measure_mesh(MeshPlan(calls=400, rate=80.0, nodes=6, every_s=0.5, hang_s=1.0, patience_s=60.0))
    assert found["by_unable"] == 0
    assert found["idempotent_failed"] == 0, found["failures"]["again"]
    # Each fault may cost the calls that were under way there.
    assert found["routed_well"] >= 0.95, found["failures"]["once"]
    assert found["faults"].keys() >= {"kill", "hang", "join"}
