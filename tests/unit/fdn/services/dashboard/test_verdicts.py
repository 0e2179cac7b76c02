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


def test_a_failing_rollout_comes_before_a_dead_node():
    services = {"pay": {"level": "bad", "reason": "fails", "errors": 0.12, "up": 2, "instances": 2}}
    texts = "pay 2 is up on n1", "pay 1 is gone from n2"
    changes = [{"at": 0, "kind": "service", "subject": "pay", "text": text} for text in texts]
    status = status_of(needs_of("n1", NODES, services, []), NODES, services, changes, 9)
    assert status["sentence"] == "pay fails; last change: pay 2 is up on n1; 1 more problem."
