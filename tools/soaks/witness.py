"""`soak witness`: kills each pair of four data voters at once, under load, in a cluster with a witness.

Every acknowledged write must survive, and writes must resume soon.
"""

import itertools
import signal
import time
from collections.abc import Sequence
from typing import Any, Final

from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import NONE, SOME, RunParser, Targets, report
from tools.soaks.power_cuts import Load, lost

__all__ = ("kill_pairs", "run", "verdict", "with_witness")

_LOADED_S: Final = 1.0  # of writing before each pair is killed, and after
_READY_S: Final = 120.0


verdict: Final = Targets({"rows.*.writes": SOME, "lost": NONE})


def run(arguments: Sequence[str]) -> int:
    """Kill each pair in turn, and print the figures. Returns 1 if an acknowledged write was lost."""
    parser = RunParser("soak witness", __doc__)
    parser.option("--rounds", 1, "times that each pair is killed")
    options = parser.parse_args(arguments)
    with ProcessCluster() as cluster:
        nodes = with_witness(cluster)
        pairs = [pair for _ in range(options.rounds) for pair in itertools.combinations(nodes[:4], 2)]
        rows = kill_pairs(nodes, pairs)
    result = {
        "pairs": len(rows),
        "writes": sum(row["writes"] for row in rows),
        "lost": sum(row["lost"] for row in rows),
        "write_gap_s": {"with_leader": _longest(rows, True), "without": _longest(rows, False)},
        "rows": rows,
    }
    return report(options.json, result, verdict(result))


def with_witness(cluster: ProcessCluster) -> list[NodeProcess]:
    """Five nodes that vote; the last holds no data."""
    settings = cluster.folder / "witness.toml"
    settings.write_text("[consensus]\nwitness = true\n", encoding="utf-8")
    nodes = [*cluster(4, "--expect", "5"), *cluster(1, "--expect", "5", "--config", str(settings))]
    _wait_all_vote(nodes)
    return nodes


def kill_pairs(nodes: Sequence[NodeProcess], pairs: Sequence[tuple[NodeProcess, NodeProcess]]) -> list[dict[str, Any]]:
    """Kill both nodes of a pair at once, and restart them, one pair after the other.

    Returns:
        For each pair: the names, whether one was the leader (`led`), the acknowledged `writes`, the `lost` ones among
        them, and `gap_s`, the longest time between two acknowledgements.
    """
    rows = []
    for number, pair in enumerate(pairs):
        led = any(_roles(nodes[-1]).get(node.name) == "leader" for node in pair)
        others = [node for node in nodes if node not in pair]
        load = Load(others, f"pair/{number}")
        eventually("it is written to", lambda load=load: load.acknowledged)  # type: ignore[misc]
        time.sleep(_LOADED_S)
        for node in pair:
            node.send_signal(signal.SIGKILL)
        time.sleep(_LOADED_S)
        before = dict(load.acknowledged)
        eventually("writes go on", lambda load=load, before=before: load.acknowledged != before, 60.0)  # type: ignore[misc]
        acknowledged = load.stop()
        row = {"killed": [node.name for node in pair], "led": led, "writes": sum(acknowledged.values())}
        rows.append(row | {"lost": lost(acknowledged, others[0]), "gap_s": round(load.gap_s, 3)})
        for node in pair:
            node.wait()
            node.start()
        _wait_all_vote(nodes)
    return rows


def _wait_all_vote(nodes: Sequence[NodeProcess]) -> None:
    wanted = ["leader", "voter", "voter", "voter", "witness"]
    eventually("all vote", lambda: all(sorted(_roles(node).values()) == wanted for node in nodes), _READY_S)


def _roles(node: NodeProcess) -> dict[str, str]:
    living = {name: member["standing"] for name, member in node.members().items() if member["status"] == "alive"}
    return {name: standing.get("role", "") for name, standing in living.items() if standing}


def _longest(rows: Sequence[dict[str, Any]], led: bool) -> float:
    return max((row["gap_s"] for row in rows if row["led"] is led), default=0.0)
