import itertools

import pytest

from fdn.metrics.query import MetricsQuery
from fdn.metrics.readings import MetricValues
from fdn.services.metrics.query_evaluation import MetricsInterval, SeriesMerger, select


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [({"zone": "eu"}, 1, [2, 0]), ({"zone": "us"}, 2, [4, 0])]),
        ({"by": []}, [({}, 3, [6, 0])]),
        ({"by": ["node"], "where": {"zone": "e*", "node": "b"}}, [({"node": "b"}, 0.5, [1, 0])]),
        ({"where": {"unknown": "*"}}, []),
    ],
)
def test_rates_are_grouped_and_merged(fields, expected):
    def of(node):
        hits = MetricValues("counter", {(("zone", "eu"),): 10, (("zone", "us"),): 20})
        intervals = [MetricsInterval(0.5, 10.5, {"hits": hits}), MetricsInterval(10.5, 20.5, {})]
        return select(MetricsQuery(step_s=10, **fields), intervals, lambda name, labels: dict(labels, node=node))

    merged = SeriesMerger().add(of("a")).add(of("b")).sorted()
    assert [(each.labels, each.rate, [point.rate for point in each.points]) for each in merged] == expected


@pytest.mark.parametrize("first_query_at", [40, 43, 47])
def test_a_history_that_begins_late_leaves_no_dip_in_the_summed_rate(first_query_at):
    def of(*times):
        intervals = [
            MetricsInterval(start, end, {"hits": MetricValues("counter", {(): end - start})})
            for start, end in itertools.pairwise(times)
        ]
        return select(MetricsQuery(step_s=10), intervals, lambda name, labels: {})

    (merged,) = SeriesMerger(10).add(of(*range(0, 61, 10))).add(of(15, first_query_at, 50, 60)).sorted()
    assert [it.rate for it in merged.points] == pytest.approx([1, 1.5, 2, 2, 2, 2])
    assert sum(it.value for it in merged.points) == merged.value
