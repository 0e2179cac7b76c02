import pytest

from fdn.cli.root import run

SPREAD = {"p50": 10.0, "p99": 20.0, "max": 30.0}


def test_both_are_shown_side_by_side(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    figures = {"p50_ms": 1.25, "p99_ms": 3.5, "writes_per_s": 9000}
    half = {"p50_ms": 2.5, "p99_ms": 7.75, "calls_per_s": 900, "busy": 0.5}
    result = {
        **figures,
        "at_half_load": half,
        "etcd": figures | {"writes_per_s": 8000},
        "skipped": {"other": "not here"},
    }
    monkeypatch.setattr("fdn.bench.kv.measure_kv", lambda plan: result)
    assert run(["bench", "kv"]) == 0
    said = capsys.readouterr()
    assert "9,000" in said.out
    assert "8,000" in said.out
    assert "7.75" in said.out
    assert "other was not measured: not here" in said.err


def test_a_line_for_each_fault(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    figures = dict.fromkeys(("new_leader_ms", "first_commit_ms", "client_gap_ms"), SPREAD)
    result = {"trials": 1, "3_voters": {"sigkill": figures, "drop": figures, "spurious_elections_per_hour": 0.5}}
    monkeypatch.setattr("fdn.bench.failover.measure_failover", lambda plan: result)
    assert run(["bench", "failover", "--voters", "3"]) == 0
    said = capsys.readouterr()
    assert [line.split()[:2] for line in said.out.splitlines()[1:]] == [["3", "sigkill"], ["3", "drop"]]
    assert "0.5 spurious elections per hour" in said.err


def test_a_running_cluster_is_not_disturbed() -> None:
    assert run(["bench", "failover", "--join", "127.0.0.1:7400"]) == 2
