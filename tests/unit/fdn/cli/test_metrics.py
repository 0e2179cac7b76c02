import pytest

import fdn
from fdn.cli.root import run


@pytest.fixture(scope="module")
def endpoint():
    with fdn.sync.Node(name="a") as node:
        for zone in ("eu", "us"):
            node.metrics.counter("hits", labels=["zone"]).labels(zone).inc(2)
        node.metrics.histogram("size").observe(100)
        node.metrics.gauge("odd").set("nan")
        yield node.endpoint


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        ("ls", 0, "hits_total counter 2 zone"),
        ("query", 0, "1 of 1 nodes answered"),
        ("query hits --by node", 0, "hits_total node=a 4"),
        ("query hits --by nod", 0, "no series has the label nod"),
        ("query hits --where zone=e* --by=", 0, "hits_total - 2"),
        ("query size --last 1h --step 1m", 0, "100.3"),
        ("query size odd --json", 0, '"p99": 100.3'),
        ("query fdn_message_errors_total", 0, "1 of 1"),
        ("query hits_totl", 4, 'did you mean "hits_total"'),
        ("query --where zone", 2, "LABEL=VALUE"),
        ("query --step 1m", 2, "--last"),
        ("query --last 0", 2, "above 0"),
        ("export hits", 0, 'hits_total{zone="eu",node="a"} 2'),
        ("export odd --json", 0, '"asDouble": "NaN"'),
    ],
)
def test_output(endpoint, capsys, words, status, text):
    assert run(["metrics", *words.split(), "-j", endpoint, "--timeout", "30s"]) == status
    assert text in " ".join("".join(capsys.readouterr()).split())
