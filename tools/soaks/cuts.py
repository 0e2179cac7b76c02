"""`soak cuts`: partitions real nodes, and measures how soon all see each other again after the partition heals.

Each node is a process. A proxy between them either drops all traffic silently (like a pulled cable), or closes
connections and refuses new ones (like a firewall).
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.hosting.processes.member_views import is_converged
from fdn.testing import ProcessCluster, eventually
from tools.runs import RunParser, Targets, at_least, at_most, report

__all__ = ("cut", "run", "verdict")

_LASTS_S: Final = (5.0, 20.0)
_PROMISED_S: Final = 10.0
_GIVES_UP_S: Final = 60.0


verdict: Final = Targets({"nodes": at_least(2), "rows.*.recovery_s": at_most(_PROMISED_S)})


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print the recovery times. Returns 1 if one exceeds the documented limit."""
    parser = RunParser("soak cuts", __doc__)
    parser.option("--nodes", 6, "number of nodes")
    parser.option("--topology", "full-mesh", "of the cluster")
    options = parser.parse_args(arguments)
    with ProcessCluster(faults=True, environment={"FDN_TOPOLOGY": options.topology}) as cluster:
        result = cut(cluster, options.nodes, _LASTS_S) | {"topology": options.topology}
    return report(options.json, result, verdict(result), table)


def cut(cluster: ProcessCluster, count: int, lasts_s: Sequence[float]) -> dict[str, Any]:
    """Partition the nodes in every way, for each duration in `lasts_s`."""
    nodes = cluster(count)
    names = [node.name for node in nodes]
    wanted = [node.id for node in nodes]
    rows: list[dict[str, Any]] = []
    for split, side in (("1|n-1", names[-1:]), ("halves", names[: count // 2])):
        for reset in (False, True):
            for seconds in lasts_s:
                cluster.cut(side, reset=reset)
                time.sleep(seconds)
                cluster.heal()
                mended_at = time.monotonic()
                for node in nodes:
                    eventually(
                        f"{node.name} sees all",
                        lambda node=node: is_converged(list(node.members().values()), wanted),  # type: ignore[misc]
                        _GIVES_UP_S,
                    )
                took_s = time.monotonic() - mended_at
                rows.append({"split": split, "reset": reset, "lasts_s": seconds, "recovery_s": round(took_s, 3)})
    slowest_s = max(row["recovery_s"] for row in rows)
    return {
        "nodes": count,
        "simulated": False,
        "rows": rows,
        "recovery_s_max": slowest_s,
        "promised_s": _PROMISED_S,
        "recovered_in_time": slowest_s <= _PROMISED_S,
    }


def table(result: Mapping[str, Any]) -> list[str]:
    """Format the result as text lines."""
    lines = [f"{result['nodes']} real nodes, {result['topology']}, seconds until all see all again:"]
    for row in result["rows"]:
        how = "refused" if row["reset"] else "silent"
        lines.append(f"  {row['split']:<8}{how:<9}for {row['lasts_s']:>4g} s{row['recovery_s']:>8.2f}")
    return [*lines, f"  longest: {result['recovery_s_max']:.2f} s; promised: {result['promised_s']:g} s"]
