import collections

from fdn.services.dashboard.verdicts import needs_of, status_of

NODES = {"n2": {"level": "bad", "status": "dead", "reason": "connection refused"}}


def alert(text, **fields):
    return collections.defaultdict(str, id=text, text=text, severity="critical", **fields)


def test_an_alert_replaces_the_fault_that_it_covers_and_has_its_dependants_below():
    alerts = [alert("gone", node="n2"), alert("fails", under="gone"), alert("soon", state="pending")]
    (need,) = needs_of("n1", NODES, {}, alerts).values()
    assert (need["title"], need["below"]) == ("gone", ["fails"])


def test_a_silenced_fault_needs_no_person_and_is_not_called_well():
    needs = needs_of("n1", NODES, {}, [alert("gone", node="n2", silenced=True)])
    assert status_of(needs, NODES, {}, [], 0) == {"level": "warn", "sentence": "Silenced alerts cover 1 fault."}
