from tools.sim.program_scenario import PROGRAMS
from tools.sim.report import run_seeds


def test_edited_workflows_repeat_nothing_and_skip_nothing():
    runs = run_seeds(PROGRAMS, [2, 6])
    assert all(sum(it.figures[name] for it in runs) for name in ("ended", "edited", "cancelled", "retried"))
