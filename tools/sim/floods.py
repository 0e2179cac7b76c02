"""Computes floods over a quiescent overlay by graph search, which is cheaper than simulating messages.

A flood that uses only open links to live nodes changes no state, so the graph gives its receivers and hop counts. Only
a flood that meets a dead neighbour is simulated message by message, because its links fail and the views are repaired.
The hop counts equal those of `OverlayNetwork.flood` with a constant latency.
"""

from collections.abc import Mapping

from fdn.topologies.identity import NodeId
from tools.sim.graphs import distances
from tools.sim.overlay_network import OverlayNetwork

__all__ = ("Floods",)


class Floods:
    """Runs floods one at a time on an otherwise idle overlay.

    Args:
        network: A quiescent network. Nothing but these floods may change it.
    """

    def __init__(self, network: OverlayNetwork) -> None:
        self._network = network
        self._read()

    def hops(self, origin: NodeId) -> Mapping[NodeId, int]:
        """Send one broadcast. Return the hop count of each node that got it, the origin included."""
        if self._is_quiet(origin):
            return distances(self._open, origin)
        flood = self._network.flood(origin)
        self._network.settle()
        self._read()
        return flood.hops

    def reached(self, origin: NodeId) -> int:
        """Send one broadcast. Return the number of nodes that got it, the origin included."""
        return self._sizes[origin] if self._is_quiet(origin) else len(self.hops(origin))

    def _is_quiet(self, origin: NodeId) -> bool:
        if origin not in self._sizes:
            found = distances(self._open, origin)
            is_quiet = self._network.is_frozen or self._broken.isdisjoint(found)
            self._sizes.update(dict.fromkeys(found, len(found) if is_quiet else 0))
        return self._sizes[origin] > 0

    def _read(self) -> None:
        hosts = self._network.hosts
        self._open: dict[NodeId, tuple[NodeId, ...]] = {}
        self._broken: set[NodeId] = set()  # nodes with an open link to a dead neighbour
        self._sizes: dict[NodeId, int] = {}  # the cached size of each node's component; 0 if it has a broken link
        for host in self._network.living():
            linked = [peer for peer in host.overlay.neighbours() if peer in host.links and host.links[peer].open]
            self._open[host.id] = tuple(peer for peer in linked if hosts[peer].up)
            if len(self._open[host.id]) < len(linked):
                self._broken.add(host.id)
