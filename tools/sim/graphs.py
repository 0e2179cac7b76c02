"""Graph metrics from the papers on overlays."""

from collections import deque
from collections.abc import Mapping, Sequence

from fdn.topologies.identity import NodeId

__all__ = ("Graph", "clustering", "components", "distances", "path_length")

Graph = Mapping[NodeId, Sequence[NodeId]]  # adjacency lists; every neighbour is also a key


def distances(graph: Graph, source: NodeId) -> dict[NodeId, int]:
    """Return the hops to each reachable node, the source included."""
    found = {source: 0}
    queue = deque([source])
    while queue:
        node = queue.popleft()
        for peer in graph[node]:
            if peer not in found:
                found[peer] = found[node] + 1
                queue.append(peer)
    return found


def components(graph: Graph) -> list[int]:
    """Return the sizes of the connected components, largest first."""
    seen: set[NodeId] = set()
    sizes = []
    for node in graph:
        if node not in seen:
            found = distances(graph, node)
            seen.update(found)
            sizes.append(len(found))
    return sorted(sizes, reverse=True)


def clustering(graph: Graph) -> float:
    """The mean local clustering coefficient; a node with fewer than two neighbours counts as 0."""
    sets = {node: set(peers) for node, peers in graph.items()}
    total = 0.0
    for peers in sets.values():
        degree = len(peers)
        if degree >= 2:
            links = sum(len(sets[peer] & peers) for peer in peers)
            total += links / (degree * (degree - 1))
    return total / len(graph)


def path_length(graph: Graph, sources: Sequence[NodeId]) -> float:
    """Return the mean length of the shortest paths from `sources` to all other reachable nodes."""
    total = count = 0
    for source in sources:
        found = distances(graph, source)
        total += sum(found.values())
        count += len(found) - 1
    return total / max(count, 1)
