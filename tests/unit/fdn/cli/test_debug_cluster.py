import json
import time
import types
from pathlib import Path
from unittest import mock

import pytest

from fdn.cli import debug_cluster
from fdn.cli.root import run
from tests.unit.fdn.cli.failing_shop import failing_shop


def test_stacks_profile_and_live_calls(capsys, monkeypatch):
    with failing_shop(capsys) as (typed, _, node):
        assert "1 thread on n1 (1)" in typed("debug stacks --all")
        typed("debug profile --all --for 30ms --file out.svg")
        assert "test_stacks_profile_and_live_calls" in Path("out.svg").read_text()
        typed("debug profile --file absent/out.svg", 2)
        typed("debug profile --for 0", 2)
        clock = types.SimpleNamespace(sleep=lambda _: node.call("order", 0, timeout=60), monotonic=time.monotonic)
        monkeypatch.setattr("fdn.cli.debug_cluster.time", clock)
        shown = typed("debug trace pay --max 2 --for 1m amount<1 --values")
        assert shown.count('{"amount": 0.0, "password": "[redacted]"} -> 0.0') == 2
        assert "amount" not in typed("debug trace pay --max 1 --for 1m amount<1")


CALL = {"at": 9.0, "node": "n1", "duration_ms": 2.0, "error": "", "trace_id": "ab", "arguments": [1], "result": 2}


@pytest.fixture
def answered(monkeypatch, capsys):
    """Run a debug command against a fixed answer. Return the exit code and both outputs."""
    for name in ("connected", "members_of", "note_missing"):
        monkeypatch.setattr(debug_cluster, name, mock.MagicMock())
    monkeypatch.setattr(debug_cluster, "_POLL_S", 0)

    def command(*words, **answer):
        monkeypatch.setattr(debug_cluster, "request_cluster", mock.Mock(return_value=answer))
        return run(["debug", *words]), *capsys.readouterr()

    return command


@pytest.mark.parametrize(
    ("field", "line"),
    [
        ({}, "stacks: all threads and tasks were idle"),
        ({"memory": [(4, 2**20), (8, 2**22)]}, "over the last 5 s: 1 4"),
        ({"stacks": [{"count": 2, "kind": "task", "frames": []}]}, "2 tasks"),
        ({"spans": [CALL | {"activity": "call.in", "target": "a.b"}]}, "ok  trace=ab"),
    ],
)
def test_black_box_sections(field, line, capsys):
    empty = {"name": "n1", "at": 9.0, "held_by": ["n2"], "memory": [], "stacks": [], "spans": []}
    debug_cluster.print_black_box(empty | field)
    assert line in capsys.readouterr().out


@pytest.mark.parametrize(("reason", "said"), [("denied", "n1: why"), ("failed", "n1: why"), ("left", "no node serves")])
def test_trace_explains_why_nothing_is_tapped(answered, reason, said):
    code, _, err = answered("trace", "a.b", tapped=[], missing={"n1": {"reason": reason, "detail": "why"}})
    assert code
    assert said in err


def test_trace_as_json_counts_incomparable_calls(answered):
    _, out, err = answered("trace", "a.b", "--max=1", "-o", "json", tapped=["n1"], calls=[CALL], seen=4, incomparable=3)
    assert json.loads(out) == CALL
    assert "1 of 4 calls" in err
    assert "in 3 calls" in err


def test_all_stacks_as_json(answered):
    assert json.loads(answered("stacks", "--all", "-o", "json", stacks=[{"count": 2}])[1]) == [{"count": 2}]


def test_profile_without_samples(answered, tmp_path):
    words = "profile", "--all", "--file", str(tmp_path / "p.folded")
    assert "either NODE or --all" in answered(*words, "n1")[2]
    assert "no node has sent" in answered(*words, answered=[])[2]
    idle = {"answered": ["n1"], "stacks": {}, "samples": {"n1": 0}}
    assert "all threads were idle" in answered(*words, **idle)[2]
    assert json.loads(answered(*words, "-o", "json", **idle)[1])["top"] == []
