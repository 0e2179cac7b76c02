import pytest

from tools.soaks.incidents import FAULTS, lanes_of, summary
from tools.soaks.quiet_days import quiet_days

GOOD = {"headline_s": 2, "notification_s": 11, "headline_cleared_s": 3, "wrong": [], "figure_error": None}


@pytest.mark.parametrize(
    ("found", "is_ok"),
    [
        ({"kill": GOOD, "idle": {"looks": 9, "false": []}, "quiet_days": {"false_per_week": 1}}, True),
        ({"traffic_stops": GOOD | {"notification_s": None}}, True),
        ({"kill": GOOD | {"notification_s": None}}, False),
        ({"kill": GOOD | {"headline_s": None}}, False),
        ({"kill": GOOD | {"headline_cleared_s": None}}, False),
        ({"kill": GOOD | {"never_resolved": "node_gone:n3"}}, False),
        ({"kill": GOOD | {"wrong": ["stock fails"]}}, False),
        ({"bad_release": GOOD | {"figure_error": 0.11}}, False),
        ({"rolling_restart": {"looks": 9, "false": ["n1 is dead"]}}, False),
        ({"idle": {"looks": 0, "false": []}}, False),
        ({"queue_grows": GOOD}, False),
        ({}, False),
        ({"quiet_days": {"false_per_week": 1.1}}, False),
    ],
)
def test_the_soak_fails_on_each_kind_of_mistake(found, is_ok):
    assert summary(found)["ok"] == is_ok


def test_the_quiet_days_count_an_outage_that_is_put_into_them():
    assert quiet_days(0.05)["false_by_alert"] == {}
    assert quiet_days(0.05, disturb=lambda now: 0.5 * (2000 < now < 2200))["false_by_alert"] == {"error_budget:shop": 1}


def test_the_process_of_a_lane_starts_one_cluster_and_no_further_lane():
    names = [*FAULTS, "idle", "signal_never_comes"]
    for lane in lanes_of(names, 3):
        assert len(lanes_of([name for name in names if name in (*lane, "idle")], 1)) == 1
