"""Where `python3 -m tools bench` puts its results."""

import json
from unittest.mock import Mock

import pytest

from tools.benches import bench
from tools.benches.peers import footprint

IMPORTS = {"asyncio_ms": 10.0, "node_ms": 20.0, "help_ms": 11.0}


@pytest.fixture(autouse=True)
def quick_parts(monkeypatch):
    monkeypatch.setattr(footprint, "imports", lambda rounds: IMPORTS)
    monkeypatch.setattr(footprint, "cluster", Mock(side_effect=KeyboardInterrupt))


def test_an_interrupted_run_keeps_its_finished_parts_and_the_former_result(tmp_path):
    (out := tmp_path / "results.json").write_text("former")
    with pytest.raises(KeyboardInterrupt):
        bench.bench(tmp_path, ["--peers", "pyzmq", "--parts", "cluster,imports", "--json", str(out)])
    assert out.read_text() == "former"
    assert json.loads((tmp_path / "results.json.partial").read_text())["imports"] == IMPORTS


def test_a_dash_sends_only_json_to_standard_output(tmp_path, capsys):
    assert bench.bench(tmp_path, ["--peers", "pyzmq", "--parts", "imports", "--json", "-"]) == 0
    assert json.loads(capsys.readouterr().out)["imports"] == IMPORTS
