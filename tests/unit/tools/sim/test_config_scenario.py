"""The live configuration under faults. The planted bugs in tests/mutants/config show that the checks can fail."""

from tools.sim.config_scenario import CONFIG
from tools.sim.report import run_seeds


def test_holds_over_seeds_that_have_conflicts():
    runs = run_seeds(CONFIG, range(6))
    for figure in ("releases", "cut_off_edits", "conflicts", "refused_edits"):
        assert sum(it.figures[figure] for it in runs) > 0
