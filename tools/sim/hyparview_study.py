"""Repeats the measurements of the HyParView paper (DSN 2007, section 5) in virtual time.

Nodes join one by one through the first node, with no cycle in between. In each later cycle, every node starts one
shuffle. The study measures the graph of active views. It then kills a share of the nodes at one instant, and measures
the share of survivors that broadcasts reach, in three modes:

- `reactive`: connections report their closing, as after a process's death, and this triggers the repair of views.
- `on_use`: a link fails only when a broadcast uses it, as in the paper, and is repaired then.
- `off`: nothing is repaired. This measures the graph itself, for comparison with a random graph (`control`).

No shuffle begins between the broadcasts.
"""

import functools
import json
import os
import statistics
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, Final

from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from tools.sim.branches import play_branches
from tools.sim.floods import Floods
from tools.sim.graphs import Graph, clustering, components, distances, path_length, random_regular
from tools.sim.overlay_network import OverlayNetwork
from tools.sim.study import Study, StudyRequest
from tools.sim.weight import weight

__all__ = ("HYPARVIEW", "grow", "paper_settings")

_SHARES: Final = (10, 20, 30, 40, 50, 60, 70, 80, 90, 95)  # per cent of the nodes
_MODES: Final = ("reactive", "on_use", "off")
_SOURCES_MAX: Final = 200  # for the mean path; all of them up to a thousand nodes
_EXACT_TO: Final = 1000
_RARE: Final = 90  # from this share on, so few survive that the choice of them decides; several draws are averaged
_DRAWS: Final = 5
_HEALING_CYCLES_MAX: Final = 20
_HEALING_BROADCASTS: Final = 10
_PAPER: Final[Mapping[str, Any]] = {
    "source": "Leitao, Pereira, Rodrigues: HyParView, DSN 2007, table 1 and figures 2 to 4; PeerSim, cycle model",
    "nodes": 10_000,
    "clustering": 0.00092,
    "path_length": 6.38542,
    "max_hops": 9.0,
    "reliability_on_use": {"10-80": "no visible loss", "90": "almost all", "95": "about 0.9"},
    "healing_cycles": "1 to 2 below 80 % dead",
}


def paper_settings() -> HyParViewSettings:
    """Return the settings of the paper's section 5.1. fdn's own mixing of neighbours is off."""
    return HyParViewSettings(mix_interval_s=float("inf"))


def grow(nodes: int, seed: int, cycles: int) -> OverlayNetwork:
    """Return an overlay whose nodes joined one by one, after the given number of cycles."""
    settings = paper_settings()
    network = OverlayNetwork(seed, settings=settings)
    network.start("n0")
    for index in range(1, nodes):
        network.start(f"n{index}", ["n0"])
        network.settle()
    network.run(settings.shuffle_interval_s * cycles)
    network.settle()
    return network


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    request.progress("growing")
    network = grow(request.nodes, request.seed, request.cycles)
    graph = network.graph()
    request.progress("the graph")
    shape = _shape(network, graph, request)
    deaths = {
        str(share): [_dead(network, share, number) for number in range(_DRAWS if share >= _RARE else 1)]
        for share in _SHARES
    }
    request.progress("failures")
    trials = [(mode, share, dead) for mode in _MODES for share, draws in deaths.items() for dead in draws]
    curves = play_branches(
        functools.partial(_after_failures, network, mode, dead, request.messages) for mode, _, dead in trials
    )
    reached: dict[str, dict[str, list[list[float]]]] = {mode: {share: [] for share in deaths} for mode in _MODES}
    for (mode, share, _), curve in zip(trials, curves, strict=True):
        reached[mode][share].append(curve)
    request.progress("healing")
    healing = play_branches(functools.partial(_healing_cycles, network, draws[0]) for draws in deaths.values())
    return {
        **shape,
        "reliability": {
            mode: {share: statistics.mean(map(statistics.mean, some)) for share, some in by_share.items()}
            for mode, by_share in reached.items()
        },
        "reliability_that_views_allow": {
            share: statistics.mean(_views_allow(network, dead) for dead in draws) for share, draws in deaths.items()
        },
        "reliability_of_the_first_message_on_use": {
            share: statistics.mean(curve[0] for curve in some) for share, some in reached["on_use"].items()
        },
        "healing_cycles": dict(zip(deaths, healing, strict=True)),
        "control": _control(request),
        "paper": _PAPER,
    }


def _shape(network: OverlayNetwork, graph: Graph, request: StudyRequest) -> dict[str, Any]:
    rng = network.world.rng("study")
    living = list(graph)
    sources = living if len(living) <= _EXACT_TO else rng.sample(living, _SOURCES_MAX)
    floods = Floods(network)
    with open(request.edges or os.devnull, "w", encoding="utf-8") as out:
        for node, peers in graph.items():
            print(json.dumps({"node": node, "active": list(peers)}), file=out)
        highest = []
        for _ in range(request.messages):
            origin = rng.choice(living)
            hops = floods.hops(origin)
            highest.append(max(hops.values()))
            if request.edges is not None:
                print(json.dumps({"broadcast": origin, "hops": hops}), file=out)
    degrees = Counter(map(len, graph.values()))
    return {
        "clustering": clustering(graph),
        "path_length": path_length(graph, sources),
        "path_sources": len(sources),
        "max_hops": statistics.mean(highest),
        "symmetric": not network.asymmetric(),
        "components": components(graph),
        "degrees": {str(degree): degrees[degree] for degree in sorted(degrees)},
        "messages_a_node": network.messages / len(living),
        "bytes_a_node": weight([host.overlay for host in network.hosts.values()]) / len(living),
    }


def _dead(network: OverlayNetwork, share: int, number: int) -> list[NodeId]:
    nodes = sorted(network.hosts)
    return network.world.rng(f"dead {share}, {number}").sample(nodes, len(nodes) * share // 100)


def _views_allow(network: OverlayNetwork, dead: Collection[NodeId]) -> float:
    """Return the upper bound for any repair that uses only the views: a survivor that no survivor knows is lost."""
    gone = set(dead)
    known: dict[NodeId, list[NodeId]] = {host.id: [] for host in network.living() if host.id not in gone}
    for node in known:
        overlay = network.hosts[node].overlay
        assert isinstance(overlay, HyParView)
        for peer in {*overlay.active_view(), *overlay.passive_view()} - gone:
            known[node].append(peer)
            known[peer].append(node)
    return _mean_reach(known)


def _mean_reach(graph: Graph) -> float:
    """Return the mean share of nodes that a broadcast from a random origin reaches. It fills its origin's component."""
    return sum(size**2 for size in components(graph)) / len(graph) ** 2


def _after_failures(network: OverlayNetwork, mode: str, dead: Collection[NodeId], messages: int) -> list[float]:
    """Kill the nodes, and return the share of survivors that each broadcast reaches."""
    network.is_frozen = mode == "off"
    network.kill(dead, notice=mode == "reactive")
    network.settle()
    return _reached(network, messages)


def _reached(network: OverlayNetwork, messages: int) -> list[float]:
    rng = network.world.rng("origins")
    living = [host.id for host in network.living()]
    floods = Floods(network)
    return [floods.reached(rng.choice(living)) / len(living) for _ in range(messages)]


def _healing_cycles(network: OverlayNetwork, dead: Collection[NodeId]) -> int | None:
    """Return how many cycles of ten broadcasts pass until all reach every node again; None if the run was too short."""
    network.kill(dead)
    for cycle in range(1, _HEALING_CYCLES_MAX + 1):
        network.run(paper_settings().shuffle_interval_s)
        if statistics.mean(_reached(network, _HEALING_BROADCASTS)) >= 1.0:
            return cycle
    return None


def _control(request: StudyRequest) -> dict[str, Any]:
    """Return the reach in a random graph of that degree, which no protocol made and none repairs."""
    network = OverlayNetwork(request.seed)
    rng = network.world.rng("control")
    degree = paper_settings().active_max
    graph = random_regular(request.nodes, degree, rng)
    nodes = list(graph)
    sources = nodes if len(nodes) <= _EXACT_TO else rng.sample(nodes, _SOURCES_MAX)
    carried = {}
    for share in _SHARES:
        dead = set(rng.sample(nodes, len(nodes) * share // 100))
        left = {node: [peer for peer in peers if peer not in dead] for node, peers in graph.items() if node not in dead}
        carried[str(share)] = _mean_reach(left)
    return {
        "what": f"a random {degree}-regular graph, computed",
        "clustering": clustering(graph),
        "path_length": path_length(graph, sources),
        "max_hops": statistics.mean(max(distances(graph, source).values()) for source in sources),
        "reliability_off": carried,
    }


def _table(result: Mapping[str, Any]) -> list[str]:
    paper, control = result["paper"], result["control"]
    lines = [f"  {'':<22}{'fdn':>12}{'random graph':>14}{'paper, 10,000':>15}"]
    lines += [
        f"  {name:<22}{result[name]:>12.5f}{control[name]:>14.5f}{paper[name]:>15}"
        for name in ("clustering", "path_length", "max_hops")
    ]
    lines.append(f"  symmetric: {result['symmetric']}; components: {result['components']}")
    lines.append(f"  nodes by degree: {result['degrees']}; {result['bytes_a_node']:,.0f} bytes of memory each")
    lines.append(
        f"  {'dead, %':>9}{'reactive':>12}{'views allow':>13}{'on use':>12}{'off':>12}{'random graph':>14}"
        f"{'healing cycles':>16}"
    )
    for share in result["healing_cycles"]:
        reactive, on_use, off = (result["reliability"][mode][share] for mode in ("reactive", "on_use", "off"))
        allowed = result["reliability_that_views_allow"][share]
        healing = result["healing_cycles"][share]
        lines.append(
            f"  {share:>9}{reactive:>12.4f}{allowed:>13.4f}{on_use:>12.4f}{off:>12.4f}"
            f"{control['reliability_off'][share]:>14.4f}{'none' if healing is None else healing:>16}"
        )
    return [*lines, f"  paper: {paper['source']}"]


HYPARVIEW: Final = Study(
    name="hyparview",
    summary="clustering, paths, hops, reliability and healing after failures, as the paper measured them",
    nodes=1000,
    messages=1000,
    cycles=50,
    measure=_measure,
    table=_table,
)
