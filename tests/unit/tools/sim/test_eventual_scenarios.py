from tools.sim.eventual_scenarios import SCENARIOS
from tools.sim.report import run_seeds


def test_converges_over_seeds():
    for done in run_seeds(SCENARIOS[0], range(4)):
        assert done.figures["elements"] > 50
        assert done.figures["faults"] > 5
