"""A long run sends its scenario to other processes."""

import pickle

from tools.sim.scenarios import SCENARIOS


def test_each_scenario_can_be_sent_to_another_process():
    assert all(pickle.dumps(it) for it in SCENARIOS.values())
