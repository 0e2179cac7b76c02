"""Requests fan out over five real nodes, and one node is killed under way. Are the traces whole, and right?

Each trace is read as soon as its answer has arrived, and compared with the span ids that the handlers have returned.
`with_parent_at_end` reads all traces again, when the dead node's ring is gone. Every tenth request has a slow hop.
"""

import concurrent.futures
from collections.abc import Mapping, Sequence
from typing import Any

import fdn
import fdn.sync
from fdn.testing import ProcessCluster
from tools.runs import SOME, Misses, RunParser, Targets, at_least, equal, report
from tools.soaks.traces_app import CALLS

_CONCURRENCY = 16


def soak(cluster: ProcessCluster, requests: int, slow_s: float) -> dict[str, Any]:
    """Run the requests against the cluster's nodes, kill the last node half-way, and return the figures."""
    with cluster[0].client() as client, concurrent.futures.ThreadPoolExecutor(_CONCURRENCY) as pool:

        def request(number: int) -> tuple[list[list[str]], int, bool]:
            if number == requests // 2:
                cluster.nodes[-1].kill()
            slow = "" if number % 10 else list(CALLS)[number // 10 % len(CALLS)]
            expected = client.call(f"front@{cluster[0].name}", {slow: slow_s})
            trace = _read(client, expected)
            return expected, _with_parent(trace, expected), trace["critical_path"][0]["target"] == slow

        results = list(pool.map(request, range(requests)))
        at_end = sum(pool.map(lambda result: _with_parent(_read(client, result[0]), result[0]), results))
    spans = requests * len(CALLS)
    return {
        "requests": requests,
        "expected_spans": spans,
        "with_parent": round(sum(found for _, found, _ in results) / spans, 4),
        "with_parent_at_end": round(at_end / spans, 4),
        "slow_planted": len(range(0, requests, 10)),
        "slow_first": sum(is_first for _, _, is_first in results),
    }


def _read(client: fdn.sync.Client, expected: list[list[str]]) -> Any:
    return client.call("fdn.trace.get", {"trace_id": expected[0][0], "timeout_s": 15}, channel="coordination")


def _with_parent(trace: Any, expected: list[list[str]]) -> int:
    """Count the expected spans that hang below the right span. A span that only its caller recorded counts by name."""
    ids = dict(zip(_in_call_order("front"), (span for _, span, _ in expected), strict=True))
    found, ancestors = set(), [""]
    for span in trace["spans"]:
        span_id = span["span_id"] if span["recorded"] or span["error"] else ids[span["target"]]
        ancestors[span["depth"] + 1 :] = [span_id]
        found.add((span_id, ancestors[-2]))
    return sum((span, parent) in found for _, span, parent in expected)


def _in_call_order(name: str) -> list[str]:
    return [name, *(below for stage in CALLS[name] for each in stage for below in _in_call_order(each))]


def verdict(figures: Mapping[str, Any]) -> Misses:
    """Demand that 95 % of the spans have their parent, and that each slow hop leads its critical path."""
    return Targets(
        {
            "with_parent": at_least(0.95),
            "with_parent_at_end": at_least(0.95),
            "slow_planted": SOME,
            "slow_first": equal(figures.get("slow_planted")),
        }
    )(figures)


def run(arguments: Sequence[str]) -> int:
    """Run the soak. Returns 1 if under 95 % of the spans have their parent, or a hop is missed."""
    parser = RunParser("soak traces", __doc__)
    parser.option("--requests", 1000, "10 to 2000, which the rings hold")
    options = parser.parse_args(arguments)
    if not 10 <= options.requests <= 2000:
        parser.error("--requests takes 10 to 2000")
    with ProcessCluster() as cluster:
        cluster.start(5, app="tools.soaks.traces_app:app")
        figures = soak(cluster, options.requests, 1.0)
    return report(options.json, figures, verdict(figures))
