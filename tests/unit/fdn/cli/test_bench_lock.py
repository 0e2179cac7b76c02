import json
from typing import Any

import pytest

from fdn.bench.lock import LockPlan
from fdn.cli.root import run

TAKEN = {"p50_ms": 1.0, "p99_ms": 2.0}
RESULT = {
    "locks_per_s": 1000.0,
    **TAKEN,
    "contended": {
        "contenders": 7,
        "locks_per_s": 900.0,
        "fairness": 1.0,
        "hand_over_p50_ms": 1.5,
        "hand_over_p99_ms": 2.5,
    },
    "etcd": None,
    "barriers": {"5": TAKEN},
    "ttl_s": 2.0,
    "after_death_s": 2.1,
}


@pytest.fixture
def plans(monkeypatch: pytest.MonkeyPatch) -> list[LockPlan]:
    made: list[LockPlan] = []

    def measure(plan: LockPlan) -> dict[str, Any]:
        made.append(plan)
        return RESULT

    monkeypatch.setattr("fdn.bench.lock.measure_lock", measure)
    return made


def test_a_table_and_json(plans: list[LockPlan], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["bench", "lock", "--contenders", "7", "--ttl", "500ms"]) == 0
    out = capsys.readouterr().out
    assert "handed on among 7" in out
    assert "a barrier of 5" in out
    assert (plans[0].contenders, plans[0].ttl_s) == (7, 0.5)
    assert run(["bench", "lock", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == RESULT


def test_invalid_options_are_usage_errors(plans: list[LockPlan]) -> None:
    assert run(["bench", "lock", "--duration", "0"]) == 2
    assert run(["bench", "lock", "--join", "127.0.0.1:7400"]) == 2
    assert not plans
