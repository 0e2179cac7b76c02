"""`python3 -m tools sim lines-real`: a short run, and that a bad history would be seen."""

import json
from pathlib import Path

import pytest

from tools.sim import from_json_lines
from tools.sim.command import play
from tools.sim.lines_real import LineClients


@pytest.mark.long
@pytest.mark.timeout(240)  # a busy machine starts processes slowly
def test_real_nodes_are_killed_and_everything_keeps_its_promise(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "history.jsonl"
    options = ["--minutes", "0.03", "--nodes", "3", "--nemesis", "kill", "--history", str(file), "--json"]
    assert play(["lines-real", *options]) == 0
    assert json.loads(capsys.readouterr().out)["linearizable"] is True
    operations = from_json_lines(file.read_text(encoding="utf-8").splitlines())
    assert {"acquire", "release", "push", "take", "meet", "get", "put"} <= {it.op for it in operations}


def test_two_holders_at_a_time_are_seen() -> None:
    clients = LineClients(list, 0, 0)
    clients.stop()
    for number in (1, 2):
        taken = clients.history.invoke(number, "acquire", "lock/x", [f"{number}", 1])
        clients.history.ok(taken, number)
    verdict = clients.judge()
    assert not verdict.linearizable
    assert verdict.key == "lock/x"
