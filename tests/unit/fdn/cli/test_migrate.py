import json
from pathlib import Path

import pytest

from fdn.cli.root import run


def test_migrate_prints_settings_that_a_node_accepts(capsys: pytest.CaptureFixture[str]) -> None:
    Path("a.exs").write_text('topologies: [a: [strategy: Cluster.Strategy.Epmd, config: [hosts: [:"a@h", :"b@i"]]]]')
    assert run(["migrate", "libcluster", "a.exs"]) == 0
    Path("fdn.toml").write_text(capsys.readouterr().out)
    assert run(["config", "show", "--changed", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)[0]["value"] == ["h:7400", "i:7400"]


def test_programs_get_every_option(capsys: pytest.CaptureFixture[str]) -> None:
    Path("a.exs").write_text("topologies: [a: [strategy: Cluster.Strategy.Rancher]]")
    assert run(["migrate", "libcluster", "a.exs", "--json"]) == 9
    out, err = capsys.readouterr()
    said = json.loads(out)
    assert said["sources"] == []
    assert [(step["option"], step["verdict"]) for step in said["options"]] == [("strategy", "refused")]
    assert "a: strategy is refused: " in err
