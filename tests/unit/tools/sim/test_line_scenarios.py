"""What the simulator proves of locks; that it would notice is shown by the planted bugs in tests/mutants/lines."""

import pytest

from tools.sim import line_scenarios
from tools.sim.report import run_seeds

SCENARIOS = {scenario.name: scenario for scenario in line_scenarios.SCENARIOS}


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("name", "seeds"), [("locks", range(2, 4)), ("locks-clocks", range(2))])
def test_holds_over_seeds(name, seeds):
    runs = run_seeds(SCENARIOS[name], seeds)
    assert sum(done.figures["fenced"] for done in runs) > 0, "somebody was stopped for too long, and tried to write"
    for done in runs:
        assert done.figures["ok"] > 400


def test_without_tokens_writes_are_lost():
    runs = run_seeds(SCENARIOS["locks-unguarded"], range(2))
    assert sum(done.figures["lost"] for done in runs) > 0
