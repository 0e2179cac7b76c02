import json
from typing import Any

import pytest

from fdn.cli.bench_services import COMMANDS
from fdn.cli.root import run

TAIL = {"count": 500, "mean_us": 95.0, "p50_us": 90.5, "p90_us": 100.0, "p99_us": 150.0, "max_us": 1000.0}


def test_balance(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    plans: list[Any] = []

    def measure(plan: Any) -> dict[str, Any]:
        plans.append(plan)
        row = {"balance": "p2c", **TAIL, "slow_share": 0.05, "failed": 0}
        return {"rows": [row], "picks": [{"balance": "p2c", "max_to_mean": 1.02, "us": 0.5}]}

    monkeypatch.setattr("fdn.bench.balance.measure_balance", measure)
    assert run(["bench", "balance", "--slow", "20", "--instances", "3"]) == 0
    assert (plans[0].slow, plans[0].instances, plans[0].duration_s) == (20.0, 3, 6.0)
    head, line = capsys.readouterr().out.splitlines()
    assert head.split()[-4:] == ["MAX", "TO", "MEAN", "US"]
    assert line.split()[-2:] == ["1.02", "0.50"]
    assert run(["bench", "balance", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rows"][0]["slow_share"] == 0.05


def test_storm(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    row = {"calm_per_s": 140.0, "storm_per_s": 9.0, "could_do_per_s": 40.0, "begun_per_s": 190.0, "recovery_s": 3.0}
    monkeypatch.setattr("fdn.bench.retry_storm.measure_storm", lambda plan: {"rows": [{"policy": "no budget", **row}]})
    assert run(["bench", "storm"]) == 0
    out, err = capsys.readouterr()
    assert "no budget" in out
    assert "140 calls a second" in err


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: str(command.name))
def test_a_running_cluster_is_left_alone(command: Any) -> None:
    assert run(["bench", command.name, "--join", "127.0.0.1:7400"]) == 2
