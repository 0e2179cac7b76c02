"""Repeats the measurements of the Plumtree paper (SRDS 2007, section 4) in virtual time, over HyParView.

Each cycle has one broadcast. The study measures the last delivery hop, the messages per broadcast by kind, and the
relative message redundancy (RMR). RMR is the payload messages per receiver, minus one: 3 for a flood with fan-out 4,
and 0 for a tree.

It covers one sender and many, in three variants: plain, with the optimisation of section 3.8, and with one tree per
sender, which the paper lacks. As in the paper, announcements are not batched. A last run kills nodes in every cycle.
"""

import functools
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree import PlumtreeSettings
from tools.sim.branches import play_branches
from tools.sim.broadcast_network import BroadcastNetwork
from tools.sim.hyparview_study import grow
from tools.sim.overlay_network import OverlayNetwork
from tools.sim.study import Study, StudyRequest

__all__ = ("PLUMTREE",)

_NEVER: Final = 1_000_000
_CONTROL: Final = ("IHave", "Graft", "Prune")
_KILLED_A_CYCLE: Final = 0.005  # of all nodes: 50 of the paper's 10,000
_PAPER: Final[Mapping[str, Any]] = {
    "source": "Leitao, Pereira, Rodrigues: Epidemic Broadcast Trees, SRDS 2007, table 1 and section 4; PeerSim, cycle "
    "model, 10,000 nodes, cycle 100",
    "flood": {"rmr": 3.0, "payload": 39_984, "control": 0},
    "plain": {"rmr": 0.0, "one_control": 29_987, "many_control": 29_990},
    "optimised": {"rmr": 0.0, "one_control": 29_989, "many_control": 38_976, "many_total_over_flood": 0.225},
    "churn": {"reliability": 1.0, "rmr": "just above 0"},
}
_KINDS: Final[Mapping[str, PlumtreeSettings]] = {
    "plain": PlumtreeSettings(ihave_interval_s=0.0, own_tree_after=_NEVER, shared_threshold=_NEVER),
    "optimised": PlumtreeSettings(ihave_interval_s=0.0, own_tree_after=_NEVER, shared_threshold=3),
    "own_trees": PlumtreeSettings(ihave_interval_s=0.0, own_tree_after=0),
}
_MANY_THRESHOLD: Final = 7  # the paper's for many senders; 3 for one
_SENDERS: Final = 32  # in the case "many"


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    request.progress("growing")
    network = grow(request.nodes, request.seed, request.cycles)
    senders = network.world.rng("senders").sample(sorted(network.hosts), min(_SENDERS, request.nodes))
    kinds = [(name, who) for name in _KINDS for who in ("one", "many")]
    *steady, churn = play_branches(
        [
            *(functools.partial(_steady, network, name, who, senders, request) for name, who in kinds),
            functools.partial(_churn, network, senders[0], request),
        ]
    )
    results: dict[str, dict[str, Any]] = {name: {} for name in _KINDS}
    for (name, who), figures in zip(kinds, steady, strict=True):
        results[name][who] = figures
        figures["total_over_flood"] = figures["total"] / steady[0]["flood_payload"] - 1.0
    return {**results, "churn": churn, "paper": _PAPER}


def _steady(
    network: OverlayNetwork, name: str, who: str, senders: Sequence[NodeId], request: StudyRequest
) -> dict[str, Any]:
    """Return the steady-state figures: those of the second half of the broadcasts, when the tree exists."""
    messages = request.messages
    request.progress(f"{name}, {who}")
    settings = _KINDS[name]
    if who == "one":
        senders = senders[:1]
    elif name == "optimised":
        settings = msgspec.structs.replace(settings, shared_threshold=_MANY_THRESHOLD)
    broadcasts = BroadcastNetwork(network, settings)
    nodes = len(network.living())
    first_payload = 0
    rmr, last_hops, control, payload, reliability = [], [], [], [], []
    for index in range(messages):
        network.run(HyParViewSettings().shuffle_interval_s)
        broadcasts.sent.clear()
        id = broadcasts.broadcast(senders[index % len(senders)])
        network.settle()
        reliability.append(broadcasts.reliability(id))
        if index == 0:
            first_payload = broadcasts.sent["Gossip"]
        if index >= messages // 2:
            rmr.append(broadcasts.sent["Gossip"] / (nodes - 1) - 1.0)
            last_hops.append(max(broadcasts.hops[id].values()))
            payload.append(broadcasts.sent["Gossip"])
            control.append(sum(broadcasts.sent[kind] for kind in _CONTROL))
    return {
        "rmr": statistics.mean(rmr),
        "last_delivery_hop": statistics.mean(last_hops),
        "payload": statistics.mean(payload),
        "control": statistics.mean(control),
        "total": statistics.mean(map(sum, zip(payload, control, strict=True))),
        "reliability_min": min(reliability),
        "flood_payload": first_payload,  # the first message finds no tree
        "delivered_twice": broadcasts.twice,
    }


def _churn(network: OverlayNetwork, sender: NodeId, request: StudyRequest) -> dict[str, Any]:
    """Return the figures under churn: some nodes are killed just before each broadcast."""
    request.progress("churn")
    broadcasts = BroadcastNetwork(network, _KINDS["plain"])
    rng = network.world.rng("churn")
    count = max(1, round(_KILLED_A_CYCLE * len(network.hosts)))
    reliability, rmr = [], []
    for _ in range(min(request.messages, len(network.hosts) // (2 * count))):
        others = [host.id for host in network.living() if host.id != sender]
        network.kill(rng.sample(others, count), notice=True)
        broadcasts.sent.clear()
        id = broadcasts.broadcast(sender)
        network.run(HyParViewSettings().shuffle_interval_s)
        reliability.append(broadcasts.reliability(id))
        rmr.append(broadcasts.sent["Gossip"] / (len(network.living()) - 1) - 1.0)
    return {
        "killed_a_cycle": count,
        "cycles": len(rmr),
        "reliability_min": min(reliability),
        "rmr": statistics.mean(rmr[1:] or rmr),
        "missed": len(broadcasts.missed),
        "delivered_twice": broadcasts.twice,
    }


def _table(result: Mapping[str, Any]) -> list[str]:
    lines = [f"  {'':<20}{'RMR':>9}{'last hop':>10}{'payload':>10}{'control':>10}{'over flood':>12}{'reliability':>13}"]
    for name in _KINDS:
        for who, it in result[name].items():
            lines.append(
                f"  {name + ', ' + who:<20}{it['rmr']:>9.4f}{it['last_delivery_hop']:>10.2f}{it['payload']:>10,.0f}"
                f"{it['control']:>10,.0f}{it['total_over_flood']:>11.1%} {it['reliability_min']:>13.4f}"
            )
    churn = result["churn"]
    lines.append(
        f"  {churn['killed_a_cycle']} killed in each of {churn['cycles']} cycles: reliability at least "
        f"{churn['reliability_min']:.4f}, RMR {churn['rmr']:.4f}"
    )
    paper = result["paper"]
    plain, optimised = paper["plain"], paper["optimised"]
    lines.append(
        f"  paper, 10,000 nodes: control {plain['one_control']:,} (plain, one), {optimised['many_control']:,} "
        f"(optimised, many: {optimised['many_total_over_flood']:+.1%} over flood)"
    )
    return [*lines, f"  {paper['source']}"]


PLUMTREE: Final = Study(
    name="plumtree",
    summary="redundancy, last hop and overhead of broadcast trees, steady and while nodes are killed",
    nodes=1000,
    messages=64,
    cycles=50,
    measure=_measure,
    table=_table,
)
