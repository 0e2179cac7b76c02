import pytest

from fdn.services.dashboard.retained_steps import RetainedSteps
from fdn.services.dashboard.samples import NodeSample, NodeUsage, ServiceTraffic


def add(retained, since, until, step_s, rate):
    steps = {at: NodeUsage({"a": ServiceTraffic(rate)}) for at in range(since, until, step_s)}
    retained.add("n1", NodeSample("", until, steps), since, step_s)


@pytest.mark.parametrize(
    ("starts", "rates", "span"),
    [
        (range(90, 150, 10), {100: 1, 110: 3, 120: 1.5}, (100, 125)),
        (range(100, 140, 20), {100: 2, 120: 1}, (100, 125)),
        (range(0, 1800, 1800), {0: (100 * 8 + 10 * 1 + 15 * 3) / 135}, (0, 125)),
        (range(0, 100, 10), {}, None),
        (range(130, 120, 10), {}, None),
    ],
)
def test_each_moment_comes_from_the_shortest_step(starts, rates, span):
    retained = RetainedSteps(10_000)
    for sent in ((110, 125, 10, 3), (0, 115, 1800, 8), (100, 120, 20, 1)):
        add(retained, *sent)
    recalled = retained.recall("n1", starts, now=135)
    assert {at: it.services["a"].handled for at, it in recalled.items()} == pytest.approx(rates)
    assert retained.span("n1", starts) == span


@pytest.mark.parametrize(("bytes_max", "span"), [(0, None), (2200, (950, 1000)), (40_000, (0, 1000))])
def test_the_oldest_steps_go_at_the_limit(bytes_max, span):
    retained = RetainedSteps(bytes_max)
    for _ in range(2):
        add(retained, 0, 1000, 10, 1)
    assert retained.span("n1", range(0, 1000, 10)) == span
