"""`soak propagation`: how soon other nodes see a new instance, a change of its health, and its draining.

It measures many nodes in virtual time, where a message has a fixed delay and computation takes no time. It also
measures a few real nodes, each a process of this machine.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from fdn.bench.round_statistics import percentile
from fdn.testing import Cluster, NodeProcess, ProcessCluster, eventually, until
from fdn.testing.clock import VirtualLoop
from tools.runs import Misses, RunParser, Targets, at_least, at_most, report
from tools.soaks.mesh_app import app

__all__ = ("run", "verdict")

_BUSY_S_MAX: Final = 3600.0  # of processor time for the virtual cluster
_SHARE: Final = 0.99  # of the nodes must have seen a change
_STEPS: Final = {
    "new": ("begin", "passing ready"),
    "health": ("fail", "critical ready"),
    "drain": ("hold", "critical held"),
}
_KINDS: Final = ("virtual", "real")
_PROMISED_MS: Final = 500.0
_Seen = Mapping[str, Mapping[str, float]]  # by node


def verdict(result: Mapping[str, Any]) -> Misses:
    """Demand each step within half a second, in at least one cluster of two or more nodes."""
    kinds = [kind for kind in _KINDS if kind in result] or _KINDS
    targets = {f"{kind}.{step}.worst_ms": at_most(_PROMISED_MS) for kind in kinds for step in _STEPS}
    return Targets(targets | {f"{kind}.nodes": at_least(2) for kind in kinds})(result)


def run(arguments: Sequence[str]) -> int:
    """Measure both, and print the figures; 1 if one is above half a second."""
    parser = RunParser("soak propagation", __doc__)
    parser.option("--virtual", 100, "simulated nodes; 0: none")
    parser.option("--real", 10, "processes; 0: none")
    parser.option("--delay", 0.005, "seconds that a simulated message takes")
    parser.option("--topology", "full-mesh", "of the clusters")
    parser.option("--rounds", 10, "new instances in each cluster", least=1)
    options = parser.parse_args(arguments)
    result: dict[str, Any] = {"topology": options.topology, "rounds": options.rounds}
    if options.virtual:
        with asyncio.Runner(loop_factory=lambda: VirtualLoop(_BUSY_S_MAX)) as runner:
            found = runner.run(_virtual(options.virtual, options.delay, options.topology, options.rounds))
        result["virtual"] = {"simulated": True, "nodes": options.virtual, "message_s": options.delay, **found}
    if options.real:
        result["real"] = {"nodes": options.real, **_real(options.real, options.topology, options.rounds)}
    return report(options.json, result, verdict(result))


async def _virtual(count: int, delay_s: float, topology: str, rounds: int) -> dict[str, Any]:
    async with Cluster(1, app=app, topology=topology) as cluster:
        for _ in range(count - 1):
            await cluster.start(join=[cluster[0].endpoint])
        await cluster.settle()
        cluster.network.delay_s = delay_s

        async def call(node: str, target: str, payload: Any = None) -> Any:
            return await cluster[0].call(f"{target}@{node}", payload)

        async def seen(enough: Callable[[_Seen], bool]) -> _Seen:
            nodes = [node.name for node in cluster.nodes]
            found: dict[str, Mapping[str, float]] = {}

            def look() -> bool:
                found.update({name: _noted(name) for name in nodes})
                return enough(found)

            await until(look)
            return found

        return await _measure([node.name for node in cluster.nodes], rounds, call, seen)


def _noted(node: str) -> Mapping[str, float]:
    from tools.soaks import mesh_app  # all simulated nodes share this module's table

    return mesh_app._seen[node]


def _real(count: int, topology: str, rounds: int) -> dict[str, Any]:
    with ProcessCluster(environment={"FDN_TOPOLOGY": topology}) as cluster:
        nodes = cluster(count, app="tools.soaks.mesh_app:app")
        by_name = {node.name: node for node in nodes}

        async def call(node: str, target: str, payload: Any = None) -> Any:
            return _ask(by_name[node], target, payload)

        async def seen(enough: Callable[[_Seen], bool]) -> _Seen:
            found: dict[str, Mapping[str, float]] = {}

            def look() -> bool:
                found.update({node.name: _ask(node, "mesh.seen") for node in nodes})
                return enough(found)

            eventually("all know", look)
            return found

        return asyncio.run(_measure(list(by_name), rounds, call, seen))


def _ask(node: NodeProcess, target: str, payload: Any = None) -> Any:
    with node.client() as client:
        return client.call(f"{target}@{node.name}", payload)


async def _measure(
    nodes: Sequence[str],
    rounds: int,
    call: Callable[..., Awaitable[Any]],
    seen: Callable[[Callable[[_Seen], bool]], Awaitable[_Seen]],
) -> dict[str, Any]:
    """Return each step's milliseconds until `_SHARE` of the nodes have seen it: the median and the worst."""
    took: dict[str, list[float]] = {step: [] for step in _STEPS}
    for number in range(rounds):
        service, owner = f"fresh-{number}", nodes[number % len(nodes)]
        for step, (act, words) in _STEPS.items():
            began_at = await call(owner, f"mesh.{act}", service)

            def knows(noted: Mapping[str, float], wanted: str = f"{service} ", end: str = words) -> list[float]:
                return [at for said, at in noted.items() if said.startswith(wanted) and said.endswith(end)]

            found = await seen(lambda all_seen: all(map(knows, all_seen.values())))
            times = sorted(min(knows(noted)) - began_at for noted in found.values())
            took[step].append(max(0.0, percentile(times, _SHARE)) * 1e3)
    return {
        step: {"median_ms": round(percentile(sorted(each), 0.5), 1), "worst_ms": round(max(each), 1)}
        for step, each in took.items()
    }
