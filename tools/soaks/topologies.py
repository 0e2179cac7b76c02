"""`soak topologies`: switches a cluster's topology repeatedly during writes. No acknowledged write may be lost.

With `--virtual` the nodes run in this process, in virtual time, on a network in memory.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.node import Node
from fdn.testing import Cluster, ProcessCluster, eventually
from fdn.testing.clock import VirtualLoop
from tools.runs import NONE, SOME, RunParser, Targets, report
from tools.soaks.power_cuts import Load, lost, voters

__all__ = ("run", "switch", "switch_virtual", "verdict")

_TOPOLOGIES: Final = ("client-server", "hyparview", "full-mesh", "hyparview")  # the cluster starts with HyParView
_SERVERS: Final = 3
_VOTERS: Final = 5
_LOADED_S: Final = 2.0  # of writing before each switch
_READY_S: Final = 120.0
_BUSY_S_MAX: Final = 3600.0


verdict: Final = Targets({"writes": SOME, "gaps_s": SOME, "lost": NONE})


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if an acknowledged write was lost."""
    parser = RunParser("soak topologies", __doc__)
    parser.option("--nodes", 10, "number of nodes")
    parser.option("--virtual", False, "run in virtual time")
    parser.option("--seed", 0, "of a virtual cluster")
    options = parser.parse_args(arguments)
    if options.virtual:
        with asyncio.Runner(loop_factory=lambda: VirtualLoop(_BUSY_S_MAX)) as runner:
            result = runner.run(switch_virtual(options.nodes, options.seed))
    else:
        with ProcessCluster() as cluster:
            result = switch(cluster, options.nodes)
    return report(options.json, result, verdict(result))


def switch(cluster: ProcessCluster, count: int) -> dict[str, Any]:
    """Switch topologies under writes on `count` real nodes, of which three are servers."""
    cluster.environment |= {"FDN_CLUSTER": cluster.name, "FDN_TOPOLOGY": "hyparview"}
    cluster.environment["FDN_TAGS"] = "server"
    nodes = cluster(_SERVERS, "--expect", str(_VOTERS))
    del cluster.environment["FDN_TAGS"]
    nodes += cluster(count - _SERVERS, "--expect", str(_VOTERS))
    eventually("five vote", lambda: len(voters(nodes[0])) == _VOTERS, _READY_S)
    load = Load(nodes)
    gaps_s: dict[str, float] = {}
    for topology in _TOPOLOGIES:
        time.sleep(_LOADED_S)
        load.gap_s = 0.0
        done = cluster.command("topology", "set", topology, "--join", nodes[0].endpoint, timeout_s=60.0)
        assert done.returncode == 0, done.stderr
        time.sleep(_LOADED_S)
        gaps_s[f"{len(gaps_s) + 1} {topology}"] = round(load.gap_s, 3)
    acknowledged = load.stop()
    return _result(count, False, acknowledged, lost(acknowledged, nodes[-1]), gaps_s)


async def switch_virtual(count: int, seed: int) -> dict[str, Any]:
    """Switch topologies under writes on `count` nodes in virtual time."""
    loop = asyncio.get_running_loop()
    async with Cluster(seed=seed, topology="hyparview", expect=_VOTERS) as cluster:
        for number in range(count):
            await cluster.start(tags={"server": ""} if number < _SERVERS else {})
        await cluster.settle(600.0)
        acknowledged: dict[str, int] = {}
        longest_s, answered_at = 0.0, loop.time()

        async def write(node: Node) -> None:
            nonlocal longest_s, answered_at
            while True:
                number = acknowledged.get(node.name, 0) + 1
                await node.kv.put(node.name, str(number), timeout=60.0)
                acknowledged[node.name] = number
                longest_s, answered_at = max(longest_s, loop.time() - answered_at), loop.time()
                await asyncio.sleep(0.05)

        await cluster[0].kv.put("begun", "")
        writing = [asyncio.create_task(write(node)) for node in cluster.nodes[:: max(count // 4, 1)]]
        gaps_s: dict[str, float] = {}
        for topology in _TOPOLOGIES:
            await asyncio.sleep(_LOADED_S)
            longest_s = 0.0
            await cluster[0].topology.set(topology)
            await asyncio.sleep(_LOADED_S)
            gaps_s[f"{len(gaps_s) + 1} {topology}"] = round(longest_s, 3)
        for each in writing:
            each.cancel()
        await asyncio.gather(*writing, return_exceptions=True)
        rows = {row.key: row.value for row in await cluster.nodes[-1].kv.list()}
        missing = sum(max(0, number - int(rows.get(name, b"0"))) for name, number in acknowledged.items())
    return _result(count, True, acknowledged, missing, gaps_s)


def _result(
    nodes: int, simulated: bool, acknowledged: Mapping[str, int], missing: int, gaps_s: Mapping[str, float]
) -> dict[str, Any]:
    writes = sum(acknowledged.values())
    return {"nodes": nodes, "simulated": simulated, "writes": writes, "lost": missing, "gaps_s": gaps_s}
