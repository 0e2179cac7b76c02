"""Measures HyParView over several sites, with and without the preference for near neighbours (X-BOT).

Latency within a site is a hundredth of that between sites. The mean latency of a link should fall. The overlay should
stay connected, and keep its number of links, its short paths and its low clustering.
"""

import functools
import math
from collections.abc import Mapping
from typing import Any, Final

from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from tools.sim.branches import play_branches
from tools.sim.graphs import clustering, components, path_length
from tools.sim.overlay_network import OverlayNetwork
from tools.sim.study import Study, StudyRequest

__all__ = ("SITES",)

_SITES: Final = 4
_NEAR_S: Final = 0.0005
_FAR_S: Final = 0.05
_INTERVAL_S: Final = 10.0  # a cycle
_JOINS_APART_S: Final = 0.5


def _latency(one: NodeId, other: NodeId) -> float:
    return _NEAR_S if int(one[1:]) % _SITES == int(other[1:]) % _SITES else _FAR_S


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    intervals = {"chance": math.inf, "nearer": _INTERVAL_S}
    rows = play_branches(functools.partial(_row, request, interval_s) for interval_s in intervals.values())
    return {"sites": _SITES, "near_s": _NEAR_S, "far_s": _FAR_S, "rows": dict(zip(intervals, rows, strict=True))}


def _row(request: StudyRequest, optimise_interval_s: float) -> dict[str, Any]:
    settings = HyParViewSettings(optimise_interval_s=optimise_interval_s)
    network = OverlayNetwork(request.seed, settings=settings, latency=_latency)
    rng = network.world.rng("contacts")
    network.start("n0")
    for index in range(1, request.nodes):
        network.start(f"n{index}", [f"n{rng.randrange(index)}"])
        network.run(_JOINS_APART_S)
    network.run(request.cycles * _INTERVAL_S)
    graph = network.graph()
    links = [_latency(node, peer) for node, peers in graph.items() for peer in peers]
    return {
        "link_latency_s": sum(links) / len(links),
        "links_a_node": len(links) / len(graph),
        "path_length": path_length(graph, list(graph)),
        "clustering": clustering(graph),
        "components": components(graph),
        "symmetric": not network.asymmetric(),
        "messages_a_node": network.messages / len(graph),
    }


def _table(result: Mapping[str, Any]) -> list[str]:
    lines = [
        f"  {'neighbours by':<15}{'link, ms':>10}{'links':>8}{'path':>8}{'clustering':>12}{'messages':>10}  pieces"
    ]
    lines += [
        f"  {name:<15}{row['link_latency_s'] * 1e3:>10.1f}{row['links_a_node']:>8.2f}{row['path_length']:>8.2f}"
        f"{row['clustering']:>12.3f}{row['messages_a_node']:>10.0f}  {len(row['components'])}"
        for name, row in result["rows"].items()
    ]
    near, far = result["near_s"] * 1e3, result["far_s"] * 1e3
    return [*lines, f"  {result['sites']} sites; {near:g} ms between two members of one, {far:g} ms between others"]


SITES: Final = Study(
    name="sites",
    summary="HyParView over several sites, with far neighbours traded for near ones",
    nodes=120,
    messages=1,
    cycles=60,
    measure=_measure,
    table=_table,
)
