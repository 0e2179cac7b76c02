import types

import pytest

from fdn.metrics.distribution import Distribution
from fdn.services.alerts.alert_ledger import finding_of
from fdn.services.alerts.hot_keys import HotKeyDetector
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.trends import ErrorWindows
from fdn.services.alerts.vitals import CallBatch, ResourceExhaustion, ServiceErrors, Vitals
from fdn.services.alerts.vitals_tracker import VitalsTracker
from tests.unit.fdn.services.alerts.watching import firing


def judge(vitals):
    return symptoms({f"n{number}": each for number, each in enumerate(vitals)}, AlertSettings())


@pytest.mark.parametrize(
    ("calls", "errors", "burns"),
    [
        (1000, [900, 250, 40, 20, 3], True),
        (1000, [150, 150, 50, 150, 30], True),
        (1000, [70] * 5, True),
        (1000, [50] * 5, False),
        (1000, [900, 90, 15, 7, 1], False),  # a blip
        (1000, [0, 0, 0, 400, 90], False),  # over
        (5, [5] * 5, False),
    ],
)
def test_the_budget_burns_over_two_windows(calls, errors, burns):
    both = [
        ServiceErrors("shop", side, [(calls, each) for each in errors], (30, calls, errors[0]))
        for side in ("in", "out")
    ]
    assert any(each.level == "critical" and each.hold_s <= 5 for each in judge([Vitals(both)])) == burns


@pytest.mark.parametrize(("errors", "since"), [((50, 50, 50), -6), ((50, 0, 0), -16)])
def test_a_problem_is_dated_by_most_of_its_errors(errors, since):
    reports = zip(errors, (16, 6, 5), strict=True)
    vitals = [
        Vitals([ServiceErrors("shop", "in", [(50, count)] * 5, (30, 50, count), failing_s=age_s)])
        for count, age_s in reports
    ]
    assert [it.since for it in judge(vitals)] == [since]


@pytest.mark.parametrize(
    ("batches", "worse"),
    [
        ([(0, 0.01), (0, 0.1)], ["n1"]),
        ([(0, 0.01), (0, 0.1), (0, 0.1)], ["n1", "n2"]),
        ([(0, 0.0001), (0, 0.005)], []),
        ([(0, 1), (0, 2)], []),
        ([(30, 1), (1, 1), (0, 1)], ["n0"]),
        ([(8, 1), (0, 1)], []),
        ([(90, 1)], []),
    ],
)
def test_an_instance_beside_its_siblings(batches, worse):
    found = judge(Vitals(batches={"shop.buy": CallBatch("shop", 100, *each)}) for each in batches)
    assert [each.node for each in found] == worse


def test_nodes_on_one_disk_share_one_notification():
    problems = judge([Vitals(resources={"disk": ResourceExhaustion(90, 100, 590, "host:1")})] * 3)
    ledger = firing(*(finding_of(each, 0) for each in problems))
    [told] = [each for each in ledger.history.values() if each.due]
    assert (told.alert.text, len(told.dependants)) == ("n0 will run out of disk in about 10m", 2)


@pytest.mark.parametrize(("earlier_s", "age_s", "is_worse"), [(0.05, 0, False), (1.0, 0, True), (0.05, 9, True)])
def test_an_instance_is_not_blamed_for_being_the_first_to_show_a_common_slowness(earlier_s, age_s, is_worse):
    sibling = CallBatch("shop", 40, 0, 0.05, span_s=6, earlier_s=0.05)
    slow = CallBatch("shop", 40, 0, 1.0, age_s=age_s, span_s=6, earlier_s=earlier_s)
    found = judge(Vitals(batches={"shop.buy": each}) for each in (slow, sibling, sibling))
    assert [each.id for each in found] == ["instance_worse:shop@n0"] * is_worse


def watch(rates, seconds, call):
    """Yield each look's time and problems. `call(instance, now)` gives a call's duration, or None for an error."""
    trackers, totals = [VitalsTracker(0, 5) for _ in rates], [Distribution() for _ in rates]
    errors = [{"OSError": 0} for _ in rates]
    for now in range(2, seconds, 2):
        vitals = []
        for index, rate in enumerate(rates):
            for number in range(int((now - 2) * rate), int(now * rate)):
                took_s = call(index, number / rate)
                totals[index].add(took_s or 0.002)
                errors[index]["OSError"] += took_s is None
            meter = {"activity": "call.in", "target": "shop", "errors": errors[index], "read": totals[index].copy}
            meter["errors_in_share"] = meter["errors"].copy
            vitals.append(trackers[index].sample(now, [types.SimpleNamespace(**meter, retries=0)], {}, ["shop"], {}))
        yield now, judge(vitals)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("rates", [(1, 0.8, 0.6), (20, 20, 0.5), (0.5, 0.5, 20)])
@pytest.mark.parametrize("trouble", [0.5, None])
@pytest.mark.parametrize(("hit", "blamed"), [({0, 1, 2}, set()), ({2}, {"n2"})])
def test_instances_are_compared_over_the_same_span_of_time(rates, trouble, hit, blamed):
    looks = watch(rates, 260, lambda index, now: trouble if index in hit and 100 < now < 170 else 0.002)
    assert {it.node for _, found in looks for it in found if it.kind == "instance_worse"} == blamed


@pytest.mark.parametrize("rates", [(1.5, 1.5), (1.5, 1.5, 1.5)])
@pytest.mark.parametrize(("common", "own", "listed_at"), [(None, None, 52), (1.0, 0.3, 50), (None, 0.3, 58)])
def test_a_bad_instance_shows_soon_after_a_common_fault_has_ended(rates, common, own, listed_at):
    def call(index, now):
        return common if 22 < now < 44 else own if index == 0 and now > 22 else 0.01

    looks = {now: [it.node for it in found if it.kind == "instance_worse"] for now, found in watch(rates, 100, call)}
    assert [now for now in range(listed_at, 100, 2) if looks[now] != ["n0"]] == []
    assert {node for nodes in looks.values() for node in nodes} == {"n0"}


@pytest.mark.parametrize("rates", [(0.2,), (0.07,) * 3, (3,), (0.05, 3)])
def test_errors_that_are_over_stay_over(rates):
    looks = watch(rates, 640, lambda index, now: None if 60 < now < 260 else 0.002)
    listed = [now for now, found in looks if any(it.kind == "error_budget" for it in found)]
    assert [now for now in listed if now > 250] == [*range(252, listed[-1] + 1, 2)]
    assert listed[-1] < 310


def test_errors_after_a_short_calm_are_dated_as_a_new_fault():
    looks = dict(watch([12], 56, lambda index, now: None if 20 < now < 41 or now > 49 else 0.002))
    assert [-it.since <= 6 for it in looks[54]] == [True]


def test_a_key_that_takes_most_of_an_instances_time_is_blamed_in_its_place():
    sightings, calls = (
        HotKeyDetector(),
        [("shop", "sale"), ("shop", "sale"), ("shop", ""), ("mail", "a"), ("mail", "b")],
    )
    assert [sightings.add(calls) for _ in range(4)][::3] == [{}, {"shop": "sale"}]
    batches = CallBatch("shop", 100, 0, 0.01), CallBatch("shop", 100, 0, 1.0, key="sale")
    assert [(it.id, it.node) for it in judge(Vitals(batches={"shop": it}) for it in batches)] == [
        ("hot_key:shop/sale", "")
    ]


@pytest.mark.parametrize(("callee_errors", "hold_s"), [(0, 0), (2, 5)])
def test_a_second_burst_waits_while_a_callee_begins_to_fail(callee_errors, hold_s):
    shop = ServiceErrors("shop", "in", [(600, 300), *[(2000, 900)] * 4], (5, 100, 50))
    stock = ServiceErrors("stock", "in", [(6000, callee_errors)] * 5, (5, 100, callee_errors))
    [problem] = judge([Vitals([shop, stock], callees={"shop": ["stock"]})])
    assert (problem.id, problem.hold_s) == ("error_budget:shop", hold_s)


@pytest.mark.parametrize(("failing_s", "share"), [(24, 0.45), (40, 0.37)])
def test_calls_from_before_a_fault_do_not_dilute_its_share(failing_s, share):
    shop = ServiceErrors("shop", "in", [(600, 222)] * 5, (5, 100, 45), failing_s=failing_s)
    assert [it.numbers["error_share"] for it in judge([Vitals([shop])])] == [share]


def test_a_second_burst_waits_while_a_node_has_just_halted():
    cart = ServiceErrors("cart", "out", [(600, 300), *[(2000, 900)] * 4], (5, 100, 50))
    assert [it.hold_s for it in symptoms({"n1": Vitals([cart])}, AlertSettings(), just_lost=["n2"])] == [5]


@pytest.mark.parametrize("total", [10, 15, 17, 20, 30])
def test_a_short_burst_is_listed_once(total):
    windows, listed = ErrorWindows(0), ""
    for now in range(2, 330, 2):
        counts = windows.add(now, 15 * min(now, 25) + now, round(total * min(1, max(0, now - 15) / 14)))
        report = ServiceErrors("cart", "out", counts, windows.present(), windows.covered_s, quiet=windows.quiet())
        listed += "x" if judge([Vitals([report])]) else " "
    assert len(listed.split()) == 1


def test_a_new_error_is_not_named_after_old_errors():
    old = ServiceErrors("cart", "in", [(30, 0), *[(570, 15)] * 4], (30, 30, 0), covered_s=172, error="Overloaded")
    new = ServiceErrors(
        "cart", "out", [(30, 1), *[(570, 16)] * 4], (30, 30, 1), covered_s=172, error="DeadlineExceeded"
    )
    [problem] = symptoms({"n1": Vitals([old, new])}, AlertSettings(), just_lost=["n3"])
    assert "node_unwell:n3" in problem.causes
