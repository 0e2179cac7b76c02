import json
from pathlib import Path

import pytest

from fdn.cli.root import run


def test_discovered_nodes_are_listed_with_their_source(capsys: pytest.CaptureFixture[str]) -> None:
    Path("nodes").write_text("n1:7400\n")
    assert run(["discover", "file://nodes", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == [
        {"node": "tcp://n1:7400", "source": "file://nodes", "how": "nodes:1"}
    ]
    assert run(["discover", "file://nodes"]) == 0
    assert "nodes:1" not in capsys.readouterr().out
    assert run(["discover", "file://nodes", "--explain"]) == 0
    assert "nodes:1" in capsys.readouterr().out


def test_a_source_that_fails_is_named_and_the_others_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["discover", "file://nodes", "n1:7400"]) == 9
    out, err = capsys.readouterr()
    assert "tcp://n1:7400" in out
    assert err == "file://nodes failed: nodes cannot be read: No such file or directory\n"


def test_configured_sources_can_be_selected_by_kind(capsys: pytest.CaptureFixture[str]) -> None:
    Path("nodes").write_text("n1:7400\n")
    Path("fdn.toml").write_text('[discovery]\nsources = ["file://nodes", "n2:7400"]\n')
    for arguments, nodes in (([], ["n1", "n2"]), (["file"], ["n1"]), (["static"], ["n2"])):
        assert run(["discover", *arguments, "--json"]) == 0
        assert [row["node"] for row in json.loads(capsys.readouterr().out)] == [f"tcp://{node}:7400" for node in nodes]
    assert run(["discover", "dns"]) == 4
    assert "the settings have no dns:// source" in capsys.readouterr().err


def test_a_source_that_cannot_be(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["discover", "dns://"]) == 2
    assert 'error: "dns://": expected dns://NAME:PORT' in capsys.readouterr().err
