import types

from fdn.metrics.distribution import Distribution
from fdn.services.alerts.vitals import VitalsTracker, read_resources


def test_faults_of_callers_spend_no_budget_and_an_old_batch_expires():
    durations, tracker = Distribution(), VitalsTracker(0)
    durations.add(0.1, 50)
    errors = {"BadRequest": 30, "KeyError": 2}
    meter = types.SimpleNamespace(
        activity="call.in", target="eu.shop.buy", errors=errors, retries=0, read=durations.copy
    )
    vitals = tracker.sample(10, [meter], {"disk": (99, 100, "")}, ["eu.shop", "db"], {"eu.shop": ["db.get@n1", "x"]})
    assert (vitals.errors[0].windows[0], vitals.callees) == ((50, 2), {"eu.shop": ["db"]})
    assert vitals.batches["eu.shop.buy"].calls == 50
    later = tracker.sample(700, [meter], {}, [], {})
    assert (later.batches, later.errors, list(later.resources)) == ({}, [], ["disk"])


def test_resources_of_this_process(tmp_path):
    assert read_resources(str(tmp_path), 0).keys() == {"memory", "descriptors", "disk"}
    found = read_resources("", 1000)
    assert ("disk" in found, found["memory"][1]) == (False, 1000)
