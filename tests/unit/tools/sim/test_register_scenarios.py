"""What the simulator proves of registers; that it would notice is shown by the planted bugs in tests/mutants."""

import pytest

from tools.sim import register_scenarios
from tools.sim.report import run_seeds

SCENARIOS = {scenario.name: scenario for scenario in register_scenarios.SCENARIOS}


@pytest.mark.parametrize("name", SCENARIOS)
def test_holds_over_seeds(name):
    runs = run_seeds(SCENARIOS[name], range(8))
    assert all(done.figures["ok"] > 50 for done in runs)
    assert all(done.figures["linearizable"] for done in runs) == (name == "registers"), "it can tell the difference"
