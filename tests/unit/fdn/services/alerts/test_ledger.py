import msgspec
import pytest

from fdn.errors import Overloaded
from fdn.services.alerts.alert_ledger import AlertLedger, AlertSilence, finding_of
from fdn.warnings.problems import Problem
from tests.unit.fdn.services.alerts.watching import firing, found, update


def due(ledger):
    return [f"{each.event} {each.alert.subject}" for each in ledger.history.values() if each.due]


@pytest.mark.parametrize(
    ("steps", "told"),  # every 30 s: x holds, . does not, ? is unknown
    [
        ("xx.xx.", ""),
        ("x?x", "firing"),
        ("xxx..x..x", "firing"),
        ("xxx...xxx", "firing resolved firing"),
        ("xxx????x", "firing"),
        ("xxx????..", "firing"),
        ("xxx????...", "firing resolved"),
        ("xxx??????", "firing expired"),
    ],
)
def test_the_lifecycle_of_an_alert(steps, told):
    ledger = AlertLedger()
    for number, step in enumerate(steps, 1):
        update(ledger, 30 * number, *[found("a", hold_s=60)] * (step == "x"), unknown=step == "?", unknown_s=150)
    assert due(ledger) == [f"{event} a" for event in told.split()]


def test_an_alert_that_outlasts_its_silence_or_its_cause_is_reported_then():
    ledger, below = AlertLedger(), found("b", causes=["node_gone:a"])
    ledger.silence(AlertSilence("*:a", 200), 90, 1)
    with pytest.raises(Overloaded):
        ledger.silence(AlertSilence("other", 200), 90, 1)
    assert due(update(ledger, 100, found("a"))) == []
    assert due(update(ledger, 200, below, found("a"))) == ["firing a"]
    assert [each.subject for each in ledger.open_alerts()] == ["a", "b"]
    assert due(update(ledger, 210, below)) == ["firing a"]  # a dependant recovers a moment after its cause
    assert due(update(ledger, 270, below)) == ["firing a", "resolved a", "firing b"]


def test_an_alert_that_stops_naming_its_recovered_cause_gets_time_to_recover_too():
    ledger = firing(found("a"), found("b", causes=["node_gone:a"]))
    for now in (110, 120):
        assert due(update(ledger, now, found("b"))) == ["firing a"]
    assert due(update(ledger, 135, found("b"))) == ["firing a", "firing b"]


@pytest.mark.parametrize("state", ["silenced", "acknowledged", "over", "far from firing"])
def test_a_cause_that_reaches_nobody_hides_no_new_outage(state):
    cause = found("a", hold_s=1800 * (state == "far from firing"))
    ledger = firing(cause)
    if state == "silenced":
        ledger.silence(AlertSilence("a", 900), 101, 1)
    elif state == "acknowledged":
        ledger.acknowledge("a", "ann", "", 101, close=False)
    update(ledger, 110, *[cause] * (state != "over"), found("b", causes=["node_gone:a"]))
    assert "firing b" in due(ledger)


def test_a_resolved_alert_shows_as_resolved_at_once_and_ranks_last():
    ledger = update(firing(found("a"), found("b")), 110, found("b"))
    assert [each.text for each in ledger.open_alerts()] == ["b is broken", "node a is no longer gone"]


def test_a_cycle_of_causes_is_reported_once():
    assert due(firing(found("a", causes=["node_gone:b"]), found("b", causes=["node_gone:a"]))) == ["firing a"]


def test_a_notification_that_another_run_began_is_perhaps_twice():
    ledger = firing(found("a"))
    for run, twice in (("one", False), ("one", False), ("two", True)):
        ledger.claim("n1", run, is_alone=False)
        assert [each.perhaps_twice for each in ledger.history.values()] == [twice]


def test_a_flood_of_rule_alerts_leaves_capacity_for_built_in_ones():
    ledger = firing(*(found(str(number), "rule") for number in range(300)), found("a"))
    assert len(ledger.alerts) == 102
    assert ledger.alerts["overflow"].text == "200 more alerts are not listed: rule"


def test_the_ledger_fits_its_row_and_names_what_it_drops():
    ledger = update(AlertLedger(), 1, *(found(f"{number}\n" + "\xe4" * 999) for number in range(400)), alerts_max=400)
    lost = ledger.trim(1)
    assert 0 < len(lost) == 400 - len(due(ledger)) < 400
    assert len(msgspec.json.encode(ledger)) < 2**20


def test_a_gap_in_the_evidence_does_not_restart_the_wait_of_an_alert_that_is_over():
    ledger = update(firing(found("n3")), 110)
    update(update(ledger, 130, unknown=True), 140)
    assert not update(ledger, 170).alerts
    assert [each.event for each in ledger.history.values()] == ["firing", "resolved"]


def test_an_untold_alert_that_returns_waits_for_its_new_cause():
    ledger = firing(found("a"), found("b", causes=["node_gone:a"]))
    update(ledger, 110)
    assert due(update(ledger, 140, found("b", hold_s=5))) == ["firing a"]
    assert due(update(ledger, 150, found("c"), found("b", hold_s=5, causes=["node_gone:c"]))) == [
        "firing a",
        "firing c",
    ]


@pytest.mark.parametrize(
    ("kind", "silenced", "is_told"),
    [("stream_copies", "a b", False), ("stream_copies", "a", True), ("stream_majority", "a b", True)],
)
def test_silences_of_nodes_cover_only_the_redundancy_that_those_nodes_take_away(kind, silenced, is_told):
    ledger = AlertLedger()
    for name in silenced.split():
        ledger.silence(AlertSilence(name, 900), 90, 2)
    problem = Problem(kind=kind, subject="orders", sentence="", causes=("node_gone:a", "node_gone:b"))
    assert bool(due(update(ledger, 100, finding_of(problem, 0)))) == is_told
