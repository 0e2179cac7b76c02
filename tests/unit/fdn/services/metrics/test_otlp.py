from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries
from fdn.services.metrics.otlp import as_otlp


def test_buckets_are_numbered_by_their_lower_bound():
    samples = Distribution()
    for sample in (0, 1, 1.015, 1.015, -2):
        samples.add(sample)
    request = as_otlp([MetricSeries(at=1, name="a", kind="histogram", labels={}, distribution=samples)], "shop", 2)
    (point,) = request["resourceMetrics"][0]["scopeMetrics"][0]["metrics"][0]["exponentialHistogram"]["dataPoints"]
    assert (point["scale"], point["count"], point["zeroCount"]) == (6, "5", "1")
    assert point["positive"] == {"offset": -1, "bucketCounts": ["1", "0", "2"]}
    assert point["negative"] == {"offset": 63, "bucketCounts": ["1"]}
