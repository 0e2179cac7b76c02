"""What the overlay promises is measured with every build, by the command that anybody can type."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_a_thousand_nodes_stay_connected_whichever_nodes_die() -> None:
    command = [sys.executable, "-m", "tools", "sim", "hyparview", "--nodes", "1000", "--seed", "7", "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=True)
    result = json.loads(done.stdout)
    assert (result["simulated"], result["nodes"], result["symmetric"]) == (True, 1000, True)
    assert result["components"] == [1000]
    control = result["control"]  # a random graph of as many links
    assert result["clustering"] <= control["clustering"] + 0.001
    assert abs(result["path_length"] - control["path_length"]) < 0.1
    assert result["max_hops"] <= 7.5
    shares = [str(percent) for percent in range(10, 90, 10)]
    reactive = result["reliability"]["reactive"]
    assert min(reactive[share] for share in shares) >= 0.999
    assert reactive["90"] >= 0.99
    assert max(result["healing_cycles"][share] for share in shares) <= 2
