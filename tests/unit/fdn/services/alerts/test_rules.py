import math

import pytest

from fdn.errors import ConfigError
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries
from fdn.services.alerts.rules import load_rules
from fdn.services.alerts.settings import AlertSettings
from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import states, watched


def judge(text, kind):
    series = []
    for node, value in (("a", 1), ("b", 3)):
        (samples := Distribution()).add(value)
        figures = dict.fromkeys(("value", "min", "max"), value) | {"rate": value / 10, "distribution": samples}
        series.append(MetricSeries(at=0, name="m", kind=kind, labels={"node": node, "q": "x"}, **figures))
    [rule], _ = load_rules(AlertSettings(rules=(text,)))
    return [(each.alert.subject, each.hold_s) for each in rule.evaluate(series)[0]]


@pytest.mark.parametrize(
    ("text", "kind", "found"),
    [
        ("m>2 for 5 min", "gauge", [("node=b,q=x", 300)]),
        ("m > 3 by q for 0s", "gauge", [("q=x", 0)]),
        ("max(m) > 3 by q", "gauge", []),
        ("min(m) < 2 by cluster", "gauge", [("", 0)]),
        ("rate(m) > 0.35 over 5m by q where q = x", "counter", [("q=x", 0)]),
        ("p99(m) > 2500ms by q", "histogram", [("q=x", 0)]),
        ("mean(m) > 2500ms by q", "histogram", []),
    ],
)
def test_rule(text, kind, found):
    assert judge(f"r: {text}", kind) == found


@pytest.mark.parametrize(
    "text",
    ["m > 1", "consensus: m > 1", "r: m > 5MB", "r: m = x", "r: rate(m > 1", "r: p99(m) > 1", "r: m > 1 where a != b"],
)
def test_a_bad_rule_is_refused(text):
    with pytest.raises(ConfigError):
        judge(text, "gauge")


@pytest.mark.parametrize("text", ["absent(m) > 1", "absent(m) / m", "slope(m) > 1 over 5s", "m{q} > 1", "m / > 1"])
def test_a_bad_ratio_slope_or_absence_is_refused(text):
    with pytest.raises(ConfigError):
        load_rules(AlertSettings(rules=(f"r: {text}",)))


@pytest.mark.parametrize(
    ("when", "kind", "value", "text", "numbers"),
    [
        ("m > 1", "gauge", 3, "m is 3", {"value": 3}),
        ("m > 5%", "gauge", 0.125, "m is 12.5%", {"value": 0.125}),
        ("increase(m) > 1 over 20s", "counter", 3, "increase(m) is 3 in the last 20s", {"value": 3, "window_s": 20}),
        ("absent(m) over 20s", "counter", 0, "m has not grown in the last 20s", {"window_s": 20}),
    ],
)
def test_a_rule_names_its_window_and_gives_its_figures_as_fields(when, kind, value, text, numbers):
    [rule], _ = load_rules(AlertSettings(rules=(f"r: {when} by cluster",)))
    [found], _ = rule.evaluate([MetricSeries(at=0, name="m", kind=kind, labels={"node": "a"}, value=value)])
    assert (found.alert.text, found.alert.numbers) == (f"{text} (cluster)", numbers)


@pytest.mark.long
@virtual
async def test_rules_express_a_ratio_a_slope_and_an_absence():
    rules = [
        "share: rate(orders{state=failed}) / rate(orders) > 20% over 20s",
        "growth: slope(heap) > 100 per minute over 1m",
        "no_sensor: absent(sensor)",
        "no_orders: absent(orders) over 20s",
        "worst: max(ratio) > 0.5 by cluster",
        "held: fdn_lock_held_seconds > 30s",
    ]
    async with watched(1, rules=rules, builtin=[], interval_s=5) as (cluster, _):
        metrics = cluster[0].metrics
        orders, heap, ratio = (
            metrics.counter("orders", labels=["state"]),
            metrics.gauge("heap"),
            metrics.gauge("ratio", labels=["shop"]),
        )

        async def run(placed, failed, growth):
            for _ in range(16):
                orders.labels("placed").inc(placed)
                orders.labels("failed").inc(failed)
                heap.inc(5 * growth)
                await cluster.advance(5)
            return await states(cluster[0])

        assert await run(9, 1, 1) == {"no_sensor": "firing"}
        metrics.gauge("sensor").set(0)
        ratio.labels("a").set(math.nan)
        ratio.labels("b").set(0.9)
        async with cluster[0].lock("report"):
            firing = ["share:node=n1", "growth:node=n1", "worst", "held:kind=lock,lock=report"]
            assert await run(7, 3, 2) == dict.fromkeys(firing, "firing")
        ratio.labels("b").set(math.nan)
        assert await run(0, 0, 0) == {"share:node=n1": "unknown", "worst": "unknown", "no_orders": "firing"}
