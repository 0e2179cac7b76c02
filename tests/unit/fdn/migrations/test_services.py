"""The stored records of the healer and of `fdn upgrade run` open in every form that a release has written."""

import msgspec
import pytest

from fdn.migrations.healing import without_stable_rollback
from fdn.migrations.upgrade import with_problems
from fdn.services.healing.requests import HealingAction
from fdn.services.upgrade.commands.rolling.restart_record import RestartRecord


@pytest.mark.parametrize(
    ("remedy", "releases", "outcome"),
    [("rollback", (), "stopped"), ("rollback", (4,), "undoing"), ("drift", (), "undoing")],
)
def test_only_a_rollback_without_a_trial_stops_being_undone(remedy, releases, outcome):
    step = dict.fromkeys(("target", "action", "why", "expect", "by"), "")
    stored = HealingAction(remedy=remedy, releases=releases, within_s=1, number=1, at=5, outcome="undoing", **step)
    action = without_stable_rollback(stored)
    assert (action.outcome, bool(action.ended_at)) == (outcome, outcome == "stopped")


def test_a_baseline_without_a_list_of_problems_opens():
    reason = '"problems":null'
    stored = {"nodes": ["a"], "baseline": {"serving": ["a"], "services": {}, "problems": None}, "reason": reason}
    record = msgspec.json.decode(with_problems(msgspec.json.encode(stored)), type=RestartRecord)
    assert (record.baseline.problems, record.reason) == ([], reason)
