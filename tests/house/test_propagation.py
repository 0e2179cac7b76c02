"""`python3 -m tools soak propagation`, small; the one for routing is tests/integration/node/test_mesh.py."""

import json

import pytest

from tools.soaks.propagation import run


def test_simulated_nodes_hear_of_a_service_after_one_message(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--virtual", "4", "--real", "0", "--rounds", "2", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["virtual"]
    assert found["simulated"] is True
    assert [found[step]["worst_ms"] for step in ("new", "health", "drain")] == [5.0] * 3


def test_the_table_marks_simulated_figures(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--virtual", "3", "--real", "0", "--rounds", "1"]) == 0
    assert ["virtual.simulated", "True"] in map(str.split, capsys.readouterr().out.splitlines())
