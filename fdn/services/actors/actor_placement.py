"""Placement of actors: the node on which an actor starts, and the actors that a busy node sheds. Pure.

Placement is weighted rendezvous hashing (Thaler and Ravishankar, 1998), and skips overloaded nodes. A saved actor
prefers its partition's leader, where a commit needs no request to another node.
"""

import hashlib
import math
from collections.abc import Collection, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Final

__all__ = ("BUSY_MIN", "ActorNode", "home_near_leader", "home_of", "is_above_share", "overloaded", "plan_moves")

BUSY_MIN: Final = 0.05  # seconds in methods per second; below this load, nodes are balanced by their number of actors
_SHED_ABOVE: Final = 1.1  # times the mean load, like `_SKIP_ABOVE`
_SKIP_ABOVE: Final = 1.25


@dataclass(frozen=True, slots=True)
class ActorNode:
    """A living node that has the code of an actor class.

    Attributes:
        score: The number of preferences in the class's `match` that the node meets; -1 if it must get no actor.
        is_suspect: Whether the node has stopped answering probes, or a hanging disk has blocked its loop.
        is_last_resort: Whether the node is the local one, is draining, and fits the class's `match`.
        is_undiallable: Whether members cannot dial the node's data port. It then gets actors only as a fallback.
    """

    node: str
    name: str
    version: int = 1
    weight: int = 1
    score: int = 0
    is_suspect: bool = False
    is_last_resort: bool = False
    is_undiallable: bool = False


def home_of(name: str, nodes: Collection[ActorNode]) -> str:
    """Return the id of the node that `name` hashes to. Adding or removing a node moves only that node's share."""
    return max(nodes, key=lambda it: it.weight / -math.log(_unit_hash(name, it.name))).node


def home_near_leader(name: str, nodes: Collection[ActorNode], leaders: Sequence[str], partition: int) -> str:
    """Return the leader of the actor's partition as often as possible, while each node gets its share by weight.

    A node that leads more than its share passes the excess to the nodes that lead less (a maximal coupling). The excess
    comes from its last partitions, so that each node commits to few partitions, in large batches.

    Args:
        name: The actor, as `CLASS/KEY`.
        nodes: The eligible nodes.
        leaders: The node id of each partition's leader, or an empty string.
        partition: The actor's partition.
    """
    total = sum(it.weight for it in nodes)
    leader = leaders[partition]
    weight = sum(it.weight for it in nodes if it.node == leader)
    # The leader's share is `len(leaders) * weight / total` partitions, and it keeps the actors of that many. The hash
    # splits the partition in which the share ends. If one of two equal nodes leads 6 of 8 partitions, it keeps its
    # first 4.
    if (leaders[:partition].count(leader) + _unit_hash(name, "")) * total <= weight * len(leaders):
        return leader
    spare = (
        ActorNode(it.node, it.name, weight=it.weight * len(leaders) - leaders.count(it.node) * total) for it in nodes
    )
    return home_of(name, [it for it in spare if it.weight > 0])


def _unit_hash(name: str, node: str) -> float:
    """Hash a name and a node to a number between 0 and 1, which is equal on all nodes."""
    digest = hashlib.blake2b(f"{name}\0{node}".encode(), digest_size=6).digest()
    return (int.from_bytes(digest) + 1) / (2**48 + 1)


def overloaded(nodes: Collection[ActorNode], busy: Mapping[str, float]) -> set[str]:
    """Return the ids of the nodes whose measured load is far above their share."""
    known = [it for it in nodes if it.node in busy]
    mean = sum(busy[it.node] for it in known) / max(1, sum(it.weight for it in known))
    return {it.node for it in known if busy[it.node] > max(BUSY_MIN, _SKIP_ABOVE * mean * it.weight)}


def is_above_share(own: str, nodes: Collection[ActorNode], loads: Mapping[str, float]) -> bool:
    """Return whether the load of the node `own` is so far above its share that it should shed actors."""
    weights = {it.node: it.weight for it in nodes if it.node in loads}
    mean = sum(loads[node] for node in weights) / max(1, sum(weights.values()))
    return own in weights and loads[own] > _SHED_ABOVE * mean * weights[own]


def plan_moves(
    own: str, nodes: Collection[ActorNode], loads: MutableMapping[str, float], costs: Mapping[str, float], limit: int
) -> dict[str, str]:
    """Return a target node for each actor that the node `own` should shed, by key, and update `loads` accordingly.

    Other nodes plan at the same time. So this node fills only a fraction of a target's spare capacity: its own fraction
    of the total excess.

    Args:
        own: This node's id.
        nodes: The eligible nodes.
        loads: The load of each node by id.
        costs: The load of each movable actor by key, in the unit of `loads`.
        limit: The maximum number of moves.
    """
    if not is_above_share(own, nodes, loads):
        return {}
    weights = {it.node: it.weight for it in nodes if it.node in loads}
    mean = sum(loads[node] for node in weights) / sum(weights.values())
    excess = {node: loads[node] - mean * weight for node, weight in weights.items()}
    fraction = excess[own] / sum(each for each in excess.values() if each > 0)
    spare = {node: -each * fraction for node, each in excess.items() if each < 0}
    moves: dict[str, str] = {}
    for key in sorted(costs, key=costs.__getitem__, reverse=True):
        cost, target = costs[key], max(spare, key=spare.__getitem__)
        if len(moves) >= limit or cost <= 0 or loads[own] <= mean * weights[own]:
            break
        # Move only if more than half of the actor fits, and the target stays 2 % below this node's load per weight.
        if cost < 2 * spare[target] and (loads[target] + cost) / weights[target] < 0.98 * loads[own] / weights[own]:
            moves[key] = target
            spare[target] -= cost
            loads[target] += cost
            loads[own] -= cost
    return moves
