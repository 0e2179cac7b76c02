"""`soak metrics`: quantiles merged over real nodes beside those of the raw samples, also with two nodes missing."""

import argparse
import json
import math
import random
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import fdn
from fdn.testing import ProcessCluster

__all__ = ("app", "run")

_QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999}
_ERROR_MAX: Final = 0.01

app = fdn.App("samples")


@app.service("draw")
def draw(seed: int, count: int, node: fdn.Node) -> list[float]:
    """Record and return samples. Each node has another distribution, so that an average of quantiles would be wrong."""
    rng = random.Random(seed)
    median, spread = rng.uniform(-9, -2), rng.uniform(0.1, 1.5)
    samples = [rng.lognormvariate(median, spread) for _ in range(count)]
    histogram = node.metrics.histogram("drawn_seconds")
    for sample in samples:
        histogram.observe(sample)
    return samples


def run(arguments: Sequence[str]) -> int:
    """Print the comparison; 1 when a quantile is off by more than 1 %, or the wrong nodes are named as missing."""
    parser = argparse.ArgumentParser(prog="python3 -m tools soak metrics", description=__doc__)
    parser.add_argument("--nodes", type=int, default=20, metavar="N", help="processes (20)")
    parser.add_argument("--samples", type=int, default=50_000, metavar="N", help="of each node (50000)")
    parser.add_argument("--json", action="store_true", help="for programs")
    options = parser.parse_args(arguments)
    if options.nodes < 3 or options.samples < 1:
        parser.error("expected at least 3 nodes and 1 sample")
    print(f"soak: starting {options.nodes} nodes", file=sys.stderr)
    with ProcessCluster() as cluster:
        *_, killed, stopped = nodes = cluster.start(options.nodes, app="tools.soaks.merged_metrics:app")
        raw = {}
        for seed, node in enumerate(nodes):
            with node.client() as client:
                raw[node.name] = client.call(f"draw@{node.name}", {"seed": seed, "count": options.samples})
        cluster.settle()
        whole = _compare(cluster, raw)
        killed.kill()
        stopped.pause()
        del raw[killed.name], raw[stopped.name]
        degraded = _compare(cluster, raw)
        stopped.resume()
    phases = {"whole": whole, "degraded": degraded}
    is_exact = all(each["error_max"] <= _ERROR_MAX and each["count"] == each["raw_count"] for each in phases.values())
    is_named = not whole["missing"] and set(degraded["missing"]) == {killed.name, stopped.name}
    result = {
        "nodes": len(nodes),
        "killed": killed.name,
        "stopped": stopped.name,
        "ok": is_exact and is_named,
        **phases,
    }
    line = "{}: {count} of {raw_count} samples, quantiles within {error_max:.2%}, missing: {missing}"
    lines = (line.format(name, **each) for name, each in phases.items())
    print(json.dumps(result, indent=2) if options.json else "\n".join(lines))
    return 0 if result["ok"] else 1


def _compare(cluster: ProcessCluster, raw: Mapping[str, list[float]]) -> dict[str, Any]:
    target = ("--join", cluster[0].endpoint, "--timeout", "20s")
    cluster.environment["FDN_CLUSTER"] = cluster.name
    done = cluster.command("metrics", "query", "drawn_seconds", "--json", *target)
    if not done.stdout:
        raise SystemExit(f"soak: the query failed: {done.stderr}")
    answer = json.loads(done.stdout)
    (merged,) = answer["series"]
    ordered = sorted(sample for samples in raw.values() for sample in samples)
    exact = {key: ordered[math.ceil(round(q * len(ordered), 6)) - 1] for key, q in _QUANTILES.items()}
    return {
        "count": merged["count"],
        "raw_count": len(ordered),
        "quantiles": {key: {"merged": merged[key], "raw": value} for key, value in exact.items()},
        "error_max": max(abs(merged[key] / value - 1) for key, value in exact.items()),
        "missing": answer["missing"],
        "exit_status": done.returncode,
    }
