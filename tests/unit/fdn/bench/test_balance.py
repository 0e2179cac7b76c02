import json

import pytest

from fdn.bench.balance import BalancePlan, measure_balance, measure_picks
from fdn.settings.policy import BALANCES


@pytest.mark.long
def test_each_balance_is_measured_beside_a_slow_instance() -> None:
    said: list[str] = []
    result = measure_balance(BalancePlan(instances=2, rate=100.0, duration_s=0.6, say=said.append))
    assert json.dumps(result)  # as the command prints it
    by_name = {row["balance"]: row for row in result["rows"]}
    assert set(by_name) == {*BALANCES, "round-robin, hedged"} - {"hash"}
    assert all(row["count"] > 0 for row in by_name.values())
    assert by_name["round-robin"]["slow_share"] > 0.3
    assert [row["balance"] for row in result["picks"]] == list(BALANCES)
    assert len(said) == 3 * len(by_name)


def test_picks_are_even() -> None:
    assert measure_picks("p2c", 50_000, 10)["max_to_mean"] <= 1.1
