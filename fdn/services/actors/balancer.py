"""Load balancing of actors: measures this node's actors, and moves some to nodes below their fair share.

There is no coordinator. Each node compares itself with a random sample of its peers, and only sheds its own actors.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from fdn.errors import Error
from fdn.services.actors.actor_host import ActorHost, ActorPeers
from fdn.services.actors.actor_placement import BUSY_MIN, is_above_share, plan_moves
from fdn.services.actors.problems import HotActor
from fdn.services.actors.requests import HeldActors, HostSummary
from fdn.services.actors.settings import ActorSettings

__all__ = ("ActorBalancer",)

_PEERS_MAX: Final = 16  # peers in one comparison
_SMOOTHING: Final = 0.5  # the weight of a new measurement in an actor's smoothed load
_HOT_LOAD: Final = 0.7  # the busy fraction of its time from which an actor is hot
_HOT_CALLS_MIN: Final = 3  # unanswered calls that a hot actor must have
# An actor below this load, without open calls, leaves `ActorHost.warm` and is not measured any more.
_COLD_LOAD: Final = 1e-6
_HOT_MAX: Final = 5


class ActorBalancer:
    """The balancer of one node. It runs while the node has actors in memory.

    Attributes:
        busy: The load of each node in the last comparison, by id.
        moves: The number of actors that this node has moved away.
        hot: The busiest actors that had calls waiting at the last measurement.
    """

    def __init__(self, hosts: Mapping[str, ActorHost], settings: ActorSettings, peers: ActorPeers) -> None:
        self._hosts, self._settings, self._peers = hosts, settings, peers
        # By class: the nodes and the number of actors when every actor was last found on its preferred node.
        self._last_in_place: dict[str, object] = {}
        self.busy: dict[str, float] = {}
        self.moves = 0
        self.hot: list[HotActor] = []

    def summary(self) -> HostSummary:
        """Return the number and the load of this node's actors."""
        return HostSummary(self._peers.active(), sum(it.load for host in self._hosts.values() for it in host.warm))

    async def run(self) -> None:
        """Measure, compare and move at each interval, until the node has no actor."""
        loop = asyncio.get_running_loop()
        measured_at = loop.time()
        while True:
            await asyncio.sleep(self._settings.balance_interval_s * self._peers.rng.uniform(0.8, 1.2))
            span_s, measured_at = loop.time() - measured_at, loop.time()
            hot = []
            for host in self._hosts.values():
                for each in list(host.warm):
                    each.load += _SMOOTHING * (each.busy_s / span_s - each.load)
                    each.busy_s = 0.0
                    if each.load < _COLD_LOAD and not each.open_calls:
                        each.load = 0.0
                        del host.warm[each]
                    if each.load >= _HOT_LOAD and each.open_calls >= _HOT_CALLS_MIN:
                        hot.append(HotActor(each.load, each.actor, each.open_calls))
            self.hot = sorted(hot, reverse=True)[:_HOT_MAX]
            await self._compare()
            if not self._peers.active():
                self.busy.clear()
                self.hot = []
                return

    async def _compare(self) -> None:
        """Fetch the load of some peers, and move surplus saved actors."""
        hosts, own = [host for host in self._hosts.values() if host.active], self._peers.node
        others = sorted({it.node for host in hosts for it in host.eligible()} - {own})
        summaries = {own: self.summary()}

        async def fetch_load(node: str) -> None:
            with contextlib.suppress(Error):
                summaries[node] = await self._peers.request_node(node, HeldActors())

        await asyncio.gather(*map(fetch_load, self._peers.rng.sample(others, min(len(others), _PEERS_MAX))))
        self.busy.clear()
        # Updated in place, because `ActorsPart.busy` is the same dict.
        self.busy.update({node: it.busy for node, it in summaries.items()})
        # If no compared node is busy, balance the number of actors instead of their load.
        by_count = max(self.busy.values()) < BUSY_MIN
        loads = {node: float(it.active) if by_count else it.busy for node, it in summaries.items()}
        # The moves that this round may still make, shared by all classes.
        left = self._settings.moves_max
        for host in hosts:
            if host.declared.is_saved and not host.is_draining:
                moves = [(host.active[key], to) for key, to in self._plan(host, loads, by_count, left).items()]
                left -= len(moves)
                self.moves += len(moves)
                await asyncio.gather(*(host.hand_over(*move) for move in moves))

    def _plan(self, host: ActorHost, loads: dict[str, float], by_count: bool, limit: int) -> dict[str, str]:
        """Return the target node for each actor of a class that should move, by key.

        Actors normally move by load. If the class has `together`, or this node is no longer eligible, each actor moves
        to the node that placement prefers.
        """
        own, version = self._peers.node, host.declared.version
        movable = (
            (key, it) for key, it in host.active.items() if it.record and not (it.record.is_pinned or it.is_leaving)
        )
        if not (nodes := host.eligible(version)):
            return {}
        if host.declared.together is None and any(it.node == own for it in nodes):
            if not is_above_share(own, nodes, loads):
                return {}
            costs = {key: 1.0 if by_count else it.load for key, it in movable}
            return plan_moves(own, nodes, loads, costs, limit)
        if not host.warm and self._last_in_place.get(host.declared.name) == (nodes, len(host.active)):
            return {}
        homes = ((key, host.place(key, version)) for key, _ in movable)
        misplaced = [(key, home) for key, home in homes if home != own]
        self._last_in_place[host.declared.name] = None if misplaced else (nodes, len(host.active))
        return dict(misplaced[:limit])
