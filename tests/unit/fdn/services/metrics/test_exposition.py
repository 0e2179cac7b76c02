import math
import random

import prometheus_client
import pytest
from prometheus_client.parser import text_string_to_metric_families

from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries
from fdn.services.metrics import prometheus_formats
from fdn.services.metrics.prometheus_formats import as_text


@pytest.mark.parametrize("scale", [0, 2, 6])
def test_prometheus_client_computes_the_same_values(scale):
    rng, ours, label = random.Random(scale), Distribution(), 'a "b" \\ \n é'
    samples = [0, 0.5, 1, 1e12, *(rng.lognormvariate(-5, 2) for _ in range(500))]
    for sample in samples:
        ours.add(sample)
    series = MetricSeries(at=0, name="took", kind="histogram", labels={"a": label}, value=ours.count, distribution=ours)
    (parsed,) = text_string_to_metric_families(as_text([series], scale))
    bounds = [float(each.labels["le"]) for each in parsed.samples[:-2]]
    theirs = prometheus_client.Histogram("took", "", ["a"], buckets=bounds, registry=None)
    for sample in samples:
        theirs.labels(label).observe(sample)

    def values(family):
        kept = (each for each in family.samples if each.name != "took_created")
        return {(each.name, each.labels["a"], float(each.labels.get("le", 0))): each.value for each in kept}

    assert values(parsed) == pytest.approx(values(theirs.collect()[0]), rel=1e-14)
    assert (len({each.value for each in parsed.samples[:-2]} - {0}) == len(ours.positive) + 1) is (scale == 6)


@pytest.mark.parametrize("scale", [0, 1])
@pytest.mark.parametrize("name", ["job_seconds", "size_bytes", "fdn_message_duration_seconds"])
def test_every_node_has_the_same_bounds(name, scale):
    def bounds(sample):
        samples = Distribution()
        samples.add(sample)
        series = MetricSeries(at=0, name=name, kind="histogram", labels={}, value=1, distribution=samples)
        return [line.split()[0] for line in as_text([series], scale).splitlines()]

    assert all(bounds(sample) == bounds(1) for sample in (-7, 0, 1e-30, 300, 3000, 2**35, 1e30))


def test_nodes_that_disagree_on_a_kind_do_not_break_the_page():
    series = [MetricSeries(at=0, name="a", kind=kind, labels={}, value=math.inf) for kind in ("counter", "gauge")]
    assert as_text(series).splitlines()[2::3] == ["a +Inf", "a_gauge +Inf"]


def test_protobuf_bytes_of_a_gauge():
    gauge = MetricSeries(at=0, name="g", kind="gauge", labels={"a": "b"}, value=1, help="h" * 128)
    wanted = "9d01 0a0167 128001" + "68" * 128 + "1801 2213 0a06 0a0161 120162 1209 09000000000000f03f"
    assert prometheus_formats.as_protobuf([gauge]) == bytes.fromhex(wanted)


def test_native_buckets_are_runs_and_differences():
    wanted = "6204 0801 1002  6204 0806 1001  6806 6803 6802"
    assert b"".join(prometheus_formats._spans(12, {4: 2, -1: 3, 0: 1})) == bytes.fromhex(wanted)
