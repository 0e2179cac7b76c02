import pytest

from fdn.errors import ConfigError
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries
from fdn.services.alerts.rules import load_rules
from fdn.services.alerts.settings import AlertSettings


def judge(text, kind):
    series = []
    for node, value in (("a", 1), ("b", 3)):
        (samples := Distribution()).add(value)
        figures = dict.fromkeys(("value", "min", "max"), value) | {"rate": value / 10, "distribution": samples}
        series.append(MetricSeries(at=0, name="m", kind=kind, labels={"node": node, "q": "x"}, **figures))
    [rule], _ = load_rules(AlertSettings(rules=(text,)))
    return [(each.alert.subject, each.hold_s) for each in rule.judge(series)[0]]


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
