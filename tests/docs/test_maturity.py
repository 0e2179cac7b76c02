"""Each feature's level follows from the evidence beside it, and that evidence exists."""

import re

from tests.docs.snippets import ROOT
from tools.sim.scenarios import SCENARIOS
from tools.soaks import SOAKS

PAGE = (ROOT / "docs/explanation/maturity.md").read_text(encoding="utf-8")
ROWS = [line.strip("| ").split(" | ") for line in PAGE.partition("## Features")[2].splitlines() if line[:3] == "| ["]


def test_each_level_follows_from_its_evidence():
    assert len(ROWS) > 20
    for feature, level, *evidence in ROWS:
        kinds = len(evidence) - evidence.count("none")
        is_stable = kinds == 3 and evidence[-1] == "no serious fault"
        assert level == ("stable" if is_stable else "beta" if kinds >= 2 else "experimental"), feature


def test_each_named_command_exists():
    simulations = {*SCENARIOS, "cluster", "healing", "lines-real", "options", "readers", "values"}
    assert {*re.findall(r"`sim ([\w-]+)", PAGE)} <= simulations
    assert {*re.findall(r"`soak ([\w-]+)", PAGE)} <= {*SOAKS}
