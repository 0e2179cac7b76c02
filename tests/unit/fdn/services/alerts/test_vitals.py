import re
import types

import pytest

from fdn.messages.message_metrics import Meter
from fdn.messages.spans import SpanRing
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricPoint, MetricSeries
from fdn.services.alerts.alert_ledger import AlertLedger, finding_of
from fdn.services.alerts.resource_usage import read_resources
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.vitals_tracker import VitalsTracker
from fdn.services.metrics import process


def test_faults_of_callers_spend_no_budget_and_an_old_batch_expires():
    meter, tracker = Meter("call.in", "eu.shop.buy", lambda: 0.0, SpanRing()), VitalsTracker(0)
    meter.ran(5.0, 50)
    meter.errors = {"BadRequest": 30, "KeyError": 2}
    vitals = tracker.sample(10, [meter], {"disk": (99, 100, "")}, ["eu.shop", "db"], {"eu.shop": ["db.get@n1", "x"]})
    assert (vitals.errors[0].windows[0], vitals.callees) == ((50, 2), {"eu.shop": ["db"]})
    assert vitals.batches["eu.shop.buy"].calls == 50
    later = tracker.sample(700, [meter], {}, [], {})
    assert (later.batches, later.errors, list(later.resources)) == ({}, [], ["disk"])


def meter_of(activity, target, calls, errors=0, median_s=0.001, retries=0):
    durations = Distribution()
    durations.add(median_s, calls)
    failed = {"KeyError": errors} if errors else {}
    return types.SimpleNamespace(
        activity=activity,
        target=target,
        errors=failed,
        errors_in_share=failed.copy,
        retries=retries,
        read=durations.copy,
    )


@pytest.mark.parametrize(
    ("activity", "before", "after"), [("event.in", "order.7", "order.*"), ("call.out", "pay.charge", "pay.charge")]
)
def test_old_errors_are_not_new_when_their_subject_is_folded_or_their_service_appears(activity, before, after):
    tracker = VitalsTracker(0)
    for now in range(10, 400, 10):
        tracker.sample(now, [meter_of(activity, before, 50, 50)], {}, [], {})
    for now, calls in ((400, 50), (405, 55)):
        vitals = tracker.sample(now, [meter_of(activity, after, calls, 50)], {}, ["pay"], {})
    assert [it.windows[0] for it in (*vitals.errors, *vitals.subjects)] == [(5, 0)]


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("rate", [0.5, 20])
@pytest.mark.parametrize("lasts_s", [15, 45, 200])
@pytest.mark.parametrize("fault", ["one slow", "all slow", "one fails", "events fail", "retries"])
def test_an_alert_begins_only_while_its_cause_lasts(fault, lasts_s, rate):
    begins, settings, ledger = 150, AlertSettings(), AlertLedger()
    trackers = {name: VitalsTracker(0, 5) for name in ("n1", "n2")}
    activity = {"events fail": "event.in", "retries": "call.out"}.get(fault, "call.in")
    meters = {name: meter_of(activity, "pay", 0) for name in trackers}
    for now in range(2, begins + lasts_s + 70, 2):
        for name, meter in meters.items():
            is_ill = begins < now <= begins + lasts_s and (name == "n2" or not fault.startswith("one"))
            calls = int(2 * rate) if now <= begins + lasts_s else int(now % 10 == 0)  # few calls end a batch late
            if calls:
                meter.read.__self__.add(0.5 if is_ill and "slow" in fault else 0.001, calls)
            meter.retries += calls // 2 * (is_ill and fault == "retries")
            if is_ill and "fail" in fault:
                meter.errors["KeyError"] = meter.errors.get("KeyError", 0) + calls
        vitals = {name: it.sample(now, [meters[name]], {}, ["pay"], {}) for name, it in trackers.items()}
        problems = [it for it in symptoms(vitals, settings, now) if it.level != "notice"]
        found = [finding_of(it, settings.worse_s if it.hold_s is None else it.hold_s) for it in problems]
        ledger.update(found, lambda alert: False, now, settings)
    fired = {it.alert.id: it.at - begins for it in ledger.history.values() if it.event == "firing"}
    assert all(at <= lasts_s + 6 for at in fired.values()), fired
    assert fired or lasts_s < 200 or (fault == "retries" and rate < 20)


@pytest.mark.parametrize(("begins", "ends"), [(0, 6), (0, 600), (100, 130), (100, 900)])
@pytest.mark.parametrize(("later_s", "is_slow"), [(0.1, False), (2.0, True)])
def test_quick_failures_do_not_become_the_usual_speed(begins, ends, later_s, is_slow):
    tracker, meter, usual = VitalsTracker(0, 5), meter_of("call.in", "pay", 0), set()
    for now in range(2, ends + 60, 2):
        fails = begins < now <= ends
        meter.read.__self__.add(0.0001 if fails else later_s if now > ends + 30 else 0.1, 8)
        meter.errors["KeyError"] = meter.errors.get("KeyError", 0) + 8 * fails
        batches = tracker.sample(now, [meter], {}, ["pay"], {}).batches
        usual |= {round(it.usual_s, 1) for it in batches.values() if it.usual_s}
    assert usual == ({0.1} if is_slow else set())


@pytest.mark.parametrize(("failed", "is_slow"), [(0, True), (50, False)])
def test_quick_failures_in_the_history_do_not_become_the_usual_speed(failed, is_slow):
    labels, quick = {"kind": "call", "direction": "in", "target": "pay"}, meter_of("", "", 50).read()
    durations = [MetricPoint(at=at, value=50, distribution=quick) for at in range(0, 600, 60)]
    errors = [MetricPoint(at=it.at, value=failed) for it in durations]
    history = [
        MetricSeries(at=0, name="fdn_message_duration_seconds", kind="histogram", labels=labels, points=durations),
        MetricSeries(
            at=0, name="fdn_message_errors_total", kind="counter", labels=labels | {"error": "KeyError"}, points=errors
        ),
    ]
    vitals = VitalsTracker(600).sample(610, [meter_of("call.in", "pay", 50, median_s=0.1)], {}, ["pay"], {}, history)
    assert bool(vitals.batches["pay"].usual_s) == is_slow


def test_resources_of_this_process(tmp_path):
    assert read_resources(str(tmp_path), 0).keys() == {"memory", "descriptors", "disk"}
    found = read_resources("", 1000)
    assert ("disk" in found, found["memory"][1]) == (False, 1000)


@pytest.mark.parametrize(
    ("cgroup", "files", "share"),
    [
        ("0::/", {"memory.max": 4000, "memory.current": 3960, "memory.stat": "inactive_file 0"}, 0.99),
        (
            "0::/",
            {"memory.high": 4000, "memory.current": 3960, "memory.stat": "inactive_file 900 active_file 60"},
            0.75,
        ),
        (
            "0::/pod/worker",
            {"pod/memory.max": 4000, "pod/memory.current": 3600, "pod/memory.stat": "inactive_file 0"}
            | {"pod/worker/memory.current": 900, "pod/worker/memory.stat": "inactive_file 0"},
            0.9,
        ),
        (
            "3:memory:/",
            {"memory/memory.limit_in_bytes": 4000, "memory/memory.usage_in_bytes": 4000}
            | {"memory/memory.stat": "inactive_file 0 total_inactive_file 800"},
            0.8,
        ),
    ],
)
def test_all_processes_of_a_container_fill_it_and_the_page_cache_does_not(tmp_path, monkeypatch, cgroup, files, share):
    for name, text in {"../../../proc/self/cgroup": cgroup, **files}.items():
        (path := (tmp_path / "sys/fs/cgroup" / name).resolve()).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text if "self" in name else re.sub(r"\d+", r"\g<0>000000000", str(text)))
    read = process.container_values
    monkeypatch.setattr(process, "container_values", lambda root: read(tmp_path))
    used, limit, _ = read_resources("", 0)["memory"]
    assert used / limit == pytest.approx(share)


@pytest.mark.parametrize(("error", "wanted"), [("RemoteError", []), ("NotFound", ["db"]), ("Unreachable", ["db"])])
def test_only_a_call_that_finds_no_instance_shows_that_a_stopped_service_has_callers(error, wanted):
    meter = Meter("call.out", "db.get", lambda: 0.0, SpanRing())
    meter.count_error(error)
    assert VitalsTracker(0).sample(10, [meter], {}, ["db"], {}).wanted == wanted
