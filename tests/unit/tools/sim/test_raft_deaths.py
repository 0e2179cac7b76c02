from fdn.consensus.autopilot import AutopilotSettings
from tools.sim.raft_deaths import RAFT_DEATHS, _gap_s

EAGER = AutopilotSettings(dead_after_s=1.0)


def test_three_of_five_may_die_one_after_the_other_and_not_at_once():
    assert _gap_s(0, 5, EAGER, 3.0) < 1.0
    assert _gap_s(0, 5, EAGER, 0.1) > 1.0


def test_the_table_shows_the_failover_times():
    row = {"autopilot": "eager", "dead_after_s": 1.0, "interval_s": 1.5, "write_gap_max_s": 0.25}
    assert RAFT_DEATHS.table({"rows": [row]}) == [
        "  eager        holds the dead for dead after 1 s: one may die every 1.5 s (no write for 0.25 s at most)"
    ]
