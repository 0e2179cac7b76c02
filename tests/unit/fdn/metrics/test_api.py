import copy
import math
import pickle

import pytest

import fdn
from fdn.metrics.api import own_readings
from fdn.metrics.settings import MetricsSettings


@pytest.fixture
def metrics():
    return fdn.Node(parts={"metrics": MetricsSettings(series_max=2, names_max=3)}).metrics


def test_a_name_and_labels_give_one_handle(metrics):
    metrics.counter("hits", labels=["path", "code"]).labels("/", 200).inc()
    metrics.counter("hits_total", labels=["path", "code"]).labels(code="200", path="/").inc(0.5)
    metrics.gauge("depth").dec(2)
    found = {name: each.series for name, each in own_readings(metrics).items()}
    assert found == {"hits_total": {(("path", "/"), ("code", "200")): 1.5}, "depth": {(): -2}}


@pytest.mark.parametrize(
    ("use", "error", "text"),
    [
        (lambda it: list(map(it.gauge("a", labels="id").labels, "xyxz")), fdn.Overloaded, "series_max.*'id': 'z'"),
        (lambda it: list(map(it.gauge, "abcd")), fdn.Overloaded, "names_max"),
        (lambda it: it.gauge("a.b"), fdn.ConfigError, "not a name"),
        (lambda it: it.gauge("fdn_a"), fdn.ConfigError, "taken"),
        (lambda it: it.gauge("a", ["id"]), fdn.ConfigError, "labels="),
        (lambda it: it.gauge("a", labels=["node"]), fdn.ConfigError, "distinct"),
        (lambda it: (it.gauge("a"), it.histogram("a")), fdn.ConfigError, "already a gauge"),
        (lambda it: (it.gauge("a_sum"), it.histogram("a")), fdn.ConfigError, "taken"),
        (lambda it: it.gauge("a", labels=["id"]).labels(di=1), fdn.BadRequest, "each of id"),
        (lambda it: it.gauge("a", labels=["id"]).labels(1, id=1), fdn.BadRequest, "each of id"),
        (lambda it: it.gauge("a", labels=["id"]).labels("x" * 256), fdn.BadRequest, "255"),
        (lambda it: it.counter("a").inc(-1), fdn.BadRequest, "gauge"),
        (lambda it: it.counter("a").inc(math.nan), fdn.BadRequest, "nan"),
    ],
)
def test_refusals(metrics, use, error, text):
    with pytest.raises(error, match=text):
        use(metrics)


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])  # noqa: S301
def test_an_object_that_holds_a_family_of_counters_can_be_copied(metrics, clone):
    family = metrics.counter("sent", labels=["kind"])
    family.labels("a").inc()
    assert clone({"family": family})["family"].labels("a").read() == 1
