"""`soak founding`: tests Raft bootstrap by starting 3 to 7 processes with shared settings at once, repeatedly.

Each start must end in one consensus group: one bootstrapper, one cluster id, and a write that every node reads.
"""

import random
import statistics
import time
from collections.abc import Sequence
from typing import Any, Final

from fdn.errors import Error
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster
from tools.runs import NONE, RunParser, Targets, equal, report, say

__all__ = ("run", "start_together", "verdict")

_FOUNDED: Final = "begins here"
_WAIT_S: Final = 90.0


verdict: Final = Targets(
    {"two_groups": NONE, "no_group": NONE, "rows.*.founders": equal(1), "rows.*.cluster_ids": equal(1)}
)


def run(arguments: Sequence[str]) -> int:
    """Start the clusters one after another. Returns 1 unless each start gave exactly one group."""
    parser = RunParser("soak founding", __doc__)
    parser.option("--starts", 10, "clusters to start", least=1)
    parser.option("--seed", 0, "chooses `expect`, `join` and the order of the nodes")
    options = parser.parse_args(arguments)
    rng, rows = random.Random(options.seed), []
    for number in range(options.starts):
        count = 3 + number % 5
        rows.append(start_together(count, rng.choice([3, 3, 3, 2, 1]), rng.choice([1, 3, 3, count]), rng))
        say(f"start {number + 1} of {options.starts}: {rows[-1]}")
    result = {
        "starts": len(rows),
        "two_groups": sum(max(row["founders"], row["cluster_ids"]) > 1 for row in rows),
        "no_group": sum(bool(row["error"]) for row in rows),
        "first_write_s": {
            "p50": statistics.median(it["seconds"] for it in rows),
            "max": max(it["seconds"] for it in rows),
        },
        "rows": rows,
    }
    return report(options.json, result, verdict(result))


def start_together(count: int, expect: int, listed: int, rng: random.Random) -> dict[str, Any]:
    """Start `count` nodes with one `expect`, and a `join` that lists `listed` of them. Return the outcome."""
    row: dict[str, Any] = {"nodes": count, "expect": expect, "listed": listed, "error": ""}
    addresses = [f"tcp://127.0.0.1:{free_port(4)}" for _ in range(count)]
    join = rng.sample(addresses, listed)
    with ProcessCluster() as cluster:
        settings = cluster.folder / "shared.toml"
        settings.write_text(f"expect = {expect}\njoin_timeout_s = {_WAIT_S}\n", encoding="utf-8")
        for number, address in enumerate(addresses, 1):
            cluster._add(f"n{number}", address, arguments=("--config", str(settings)))
        nodes = cluster.nodes
        began_at, ids = time.monotonic(), set()
        for node in rng.sample(nodes, count):
            node.launch(join)
        try:
            for node in nodes:
                node.wait_ready()
            with nodes[0].client(_WAIT_S) as client:
                client.kv.put("founded", "yes", timeout=_WAIT_S)
            row["seconds"] = round(time.monotonic() - began_at, 1)
            for node in nodes:
                with node.client(_WAIT_S) as client:
                    if client.kv.get("founded", timeout=_WAIT_S) is None:
                        row["error"] = f"{node.name} does not read the write"
                    ids.add(client.call("fdn.raft.status", {}, channel="coordination")["cluster_id"])
        except (Error, AssertionError) as error:
            row |= {"error": str(error)[-500:], "seconds": _WAIT_S}
        return row | {"founders": sum(_FOUNDED in node.log for node in nodes), "cluster_ids": len(ids - {""})}
