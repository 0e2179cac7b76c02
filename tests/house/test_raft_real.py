"""`python3 -m tools sim raft-real`: a short run, and that a bad history would be seen."""

import json
from pathlib import Path

import pytest

from tools.sim import Operation, Outcome, from_json_lines, raft_real
from tools.sim.command import play


@pytest.mark.long
@pytest.mark.timeout(240)  # a busy machine starts processes slowly
def test_real_nodes_are_killed_and_the_history_is_linearizable(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    file = tmp_path / "history.jsonl"
    assert (
        play(["raft-real", "--minutes", "0.03", "--nodes", "3", "--nemesis", "kill", "--history", str(file), "--json"])
        == 0
    )
    result = json.loads(capsys.readouterr().out)
    assert result["linearizable"] is True
    assert result["faults"]["kill"] >= 1
    operations = from_json_lines(file.read_text(encoding="utf-8").splitlines())
    assert len(operations) == result["operations"]
    assert {"get", "put", "cas", "txn"} == {it.op for it in operations}


def test_a_stale_read_is_seen_among_keys_and_among_pairs():
    put = Operation(0, "put", "x", "1", 1, None, 2, Outcome.OK)
    txn = Operation(0, "txn", "p", [{}, {"a": "1"}], 1, [True, {"a": "1", "b": None}], 2, Outcome.OK)
    assert raft_real._check([put, txn]).linearizable
    assert not raft_real._check([put, Operation(1, "get", "x", None, 3, None, 4, Outcome.OK), txn]).linearizable
    stale = Operation(1, "txn", "p", [{}, {}], 3, [True, {"a": None, "b": None}], 4, Outcome.OK)
    assert not raft_real._check([put, txn, stale]).linearizable


def test_a_fault_that_there_is_not(capsys: pytest.CaptureFixture[str]):
    with pytest.raises(SystemExit):
        play(["raft-real", "--nemesis", "flood"])
    assert "'flood' is none of kill, pause, cut" in capsys.readouterr().err
