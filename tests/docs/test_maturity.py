"""Each beta feature has evidence, and that evidence exists."""

import re

from tests.docs.snippets import ROOT
from tools.sim.scenarios import SCENARIOS
from tools.soaks import SOAKS

PAGE = (ROOT / "docs/explanation/maturity.md").read_text(encoding="utf-8")
ROWS = [line.strip("| ").split(" | ") for line in PAGE.partition("## Beta")[2].splitlines() if line[:2] == "| "][1:]
METHODS = (ROOT / "tests/README.md").read_text(encoding="utf-8")


def test_each_beta_feature_has_a_checker_or_a_soak():
    assert len(ROWS) > 20
    assert [feature for feature, *evidence in ROWS if evidence == ["none", "none"]] == []


def test_the_test_methods_name_exactly_the_soaks():
    rows = re.findall(r"^\| `soak (.+?)` \|", METHODS.partition("## Soaks")[2], re.MULTILINE)
    assert {name for row in rows for name in row.split("`, `")} == {*SOAKS}


def test_each_named_command_exists():
    simulations = {*SCENARIOS, "cluster", "healing", "lines-real", "options", "readers", "values"}
    assert {*re.findall(r"`sim ([\w-]+)", PAGE)} <= simulations
    assert {*re.findall(r"`soak ([\w-]+)", PAGE)} <= {*SOAKS}
