import inspect
from typing import Any

import pytest

from fdn.consensus.raft.settings import RaftSettings


@pytest.mark.parametrize("field", RaftSettings.__struct_fields__)
def test_each_setting_is_explained(field: str):
    assert f"\n    {field}: " in inspect.getdoc(RaftSettings)


@pytest.mark.parametrize(
    "wrong",
    [
        {"heartbeat_interval_s": 0},
        {"append_bytes_max": -1},
        {"election_timeout_s": float("inf")},
        {"election_timeout_s": 0.08, "heartbeat_interval_s": 0.05},
        {"lease_s": 0.3, "election_timeout_s": 0.25},
        {"clock_drift_max": 1.0},
    ],
)
def test_nonsense_is_refused(wrong: dict[str, Any]):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        RaftSettings(**wrong)


def test_any_priority_will_do():
    assert RaftSettings(priority=-3).priority == -3
