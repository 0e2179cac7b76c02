import json
from typing import Any

import pytest

from fdn.bench import switching
from fdn.cli.root import run


@pytest.mark.parametrize(("received", "lost", "status"), [(9, 0, 0), (9, 3, 10), (0, 0, 10)])
def test_a_loss_or_a_run_without_messages_fails(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, received: int, lost: int, status: int
):
    def measured(plan: switching.SwitchPlan) -> dict[str, Any]:
        assert (plan.nodes, plan.rounds, plan.rate) == (4, 2, 200)
        counts = dict.fromkeys(("duplicated", "reordered", "errors", "given_up"), 0)
        return {"received": received, "lost": lost, **counts, "slowest_s": 0.5, "switches": [{}] * 6}

    monkeypatch.setattr(switching, "measure_switches", measured)
    assert run(["bench", "switch", "--nodes", "4", "--rounds", "2"]) == status
    assert "6 changes, the slowest in 0.50 s" in capsys.readouterr().err
    assert run(["bench", "switch", "--nodes", "4", "--rounds", "2", "--json"]) == status
    assert json.loads(capsys.readouterr().out)["lost"] == lost
