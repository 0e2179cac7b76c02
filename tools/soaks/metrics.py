"""`soak metrics`: quantiles merged over real nodes beside those of the raw samples, also with two nodes missing."""

import json
import math
import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

import fdn
from fdn.testing import ProcessCluster
from tools.runs import NONE, SOME, Misses, RunParser, Target, Targets, at_most, equal, report, say

__all__ = ("app", "run", "verdict")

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


def verdict(result: Mapping[str, Any]) -> Misses:
    """Demand every sample and close quantiles in both phases, and that exactly the two absent nodes are named."""
    absent = {result.get("killed"), result.get("stopped")}
    targets = {"whole.missing": NONE, "degraded.missing": Target(f"{absent}", lambda names: set(names) == absent)}
    for phase in ("whole", "degraded"):
        targets[f"{phase}.raw_count"] = SOME
        targets[f"{phase}.count"] = equal(result.get(phase, {}).get("raw_count"))
        targets[f"{phase}.error_max"] = at_most(_ERROR_MAX)
    return Targets(targets)(result)


def run(arguments: Sequence[str]) -> int:
    """Print the comparison; 1 when a quantile is off by more than 1 %, or the wrong nodes are named as missing."""
    parser = RunParser("soak metrics", __doc__)
    parser.option("--nodes", 20, "number of processes", least=3)
    parser.option("--samples", 50_000, "of each node", least=1)
    options = parser.parse_args(arguments)
    say(f"soak: starting {options.nodes} nodes")
    with ProcessCluster() as cluster:
        *_, killed, stopped = nodes = cluster.start(options.nodes, app="tools.soaks.metrics:app")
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
    result = {"nodes": len(nodes), "killed": killed.name, "stopped": stopped.name, "whole": whole, "degraded": degraded}
    misses = verdict(result)
    return report(options.json, result | {"ok": not misses}, misses)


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
