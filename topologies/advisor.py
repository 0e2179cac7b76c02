"""The overlay advisor: it estimates each overlay's cost from measurements, and recommends one with hysteresis.

The cost of an overlay combines the load on its busiest member with the latency of a broadcast. Its unit is microseconds
of work per second:

    cost = peers * peer_us  +  updates * copies * message_us  +  hops * round trip / 2 * delay_us_per_s  (+ detour_us)

*Updates* is the rate of changes that every member must receive: joins, departures, new services and new subscriptions.
*Copies* is the number of messages that the busiest member sends per update. *Hops* is the path length to the farthest
member. `detour_us` is the penalty for lacking a full mesh: a request must dial its target first, and only neighbours
see a member die.

Calls, casts and events are not counted, because they use their own connections under every overlay. The work weights
are processor times of real nodes on loopback. Cluster size, update rate and round trips are measured in the running
cluster.

The driver's duties, in order:

1. Feed `BroadcastSeen` for each update, and `ClusterMeasured` in response to each `MeasureCluster` effect.
2. On `Recommend`, switch the overlay if that is wanted. Report every change of the overlay with `TopologyInstalled`.
3. Call `handle(Tick(), now)` when `next_deadline()` has come.
"""

import math
from typing import assert_never

import msgspec

from fdn.topologies.swim.interface import Tick
from fdn.topologies.switching.shapes import Shape

__all__ = (
    "AdvisorSettings",
    "BroadcastSeen",
    "ClusterMeasured",
    "ClusterMeasurements",
    "MeasureCluster",
    "OverlayAdvisor",
    "OverlayCost",
    "Recommend",
    "TopologyInstalled",
    "costs",
)


class AdvisorSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The cost weights and the hysteresis of the advisor.

    Attributes:
        peer_us: Cost per second of one linked member: the heartbeats of four connections.
        message_us: Cost of sending and receiving one message.
        delay_us_per_s: Cost of one second of broadcast latency to the farthest member. Chosen, not measured.
        detour_us: Cost per second of lacking a full mesh: two connections on demand, at 2.5 ms each.
        active_max: Neighbours under HyParView.
        homes: Number of servers that each client attaches to.
        factor: Another overlay is recommended only if the current one costs more than this multiple of it.
        hold_s: Time for which that ratio must hold.
        cooldown_s: Time without recommendations after the start, a change of overlay or a recommendation.
        interval_s: Time between two measurements of the cluster.
        news_s: Approximate window over which the update rate is measured.
    """

    peer_us: float = 200.0
    message_us: float = 250.0
    delay_us_per_s: float = 2e5
    detour_us: float = 5000.0
    active_max: int = 5
    homes: int = 2
    factor: float = 1.5
    hold_s: float = 10.0
    cooldown_s: float = 30.0
    interval_s: float = 5.0
    news_s: float = 60.0


class ClusterMeasurements(msgspec.Struct, frozen=True):
    """The measurements of a cluster.

    Attributes:
        members: Live members, including this node.
        servers: Live members that carry the server tag.
        rtt_s: The median of the shortest round trip to each member; 0 if there is none.
        news_per_s: Rate of updates that every member must receive, such as joins and new services.
    """

    members: int
    servers: int
    rtt_s: float
    news_per_s: float


class OverlayCost(msgspec.Struct, frozen=True):
    """The estimated cost of one overlay for this cluster, with its components."""

    shape: Shape
    peers: float
    copies: float
    hops: float
    delay_s: float
    total_us: float


def costs(seen: ClusterMeasurements, settings: AdvisorSettings) -> list[OverlayCost]:
    """Return the cost of each possible overlay, cheapest first. Client-server needs servers."""
    others = max(0, seen.members - 1)
    views = min(settings.active_max, others)
    found = [
        # the three numbers are the busiest member's peers and copies, and the hops
        _cost(Shape.FULL_MESH, others, others, min(1, others), seen, settings),
        _cost(Shape.HYPARVIEW, views, views, _hops(seen.members, settings.active_max), seen, settings),
    ]
    if seen.servers:
        # the clients of one server
        attached = (seen.members - seen.servers) * min(settings.homes, seen.servers) / seen.servers
        busiest = seen.servers - 1 + attached
        # three hops: client, server, server, client
        found.append(_cost(Shape.CLIENT_SERVER, busiest, busiest, min(3, others), seen, settings))
    return sorted(found, key=lambda cost: cost.total_us)


def _hops(members: int, active_max: int) -> float:
    """Return the hops to the last member, when each member forwards to all neighbours but the sender."""
    # with at most two neighbours, the overlay is a chain
    return max(1.0, math.log(members) / math.log(active_max - 1)) if members > 1 and active_max > 2 else members - 1.0


def _cost(
    shape: Shape, peers: float, copies: float, hops: float, seen: ClusterMeasurements, settings: AdvisorSettings
) -> OverlayCost:
    delay_s = hops * seen.rtt_s / 2
    total = (
        peers * settings.peer_us
        + seen.news_per_s * copies * settings.message_us
        + delay_s * settings.delay_us_per_s
        + (settings.detour_us if shape.is_partial else 0.0)
    )
    return OverlayCost(shape, peers, copies, hops, delay_s, total)


# -- inputs and effects


class BroadcastSeen(msgspec.Struct, frozen=True):
    """An input: one update was broadcast to all members."""


class TopologyInstalled(msgspec.Struct, frozen=True):
    """An input: the cluster has switched to another overlay."""


class ClusterMeasured(msgspec.Struct, frozen=True):
    """An input: the current overlay and the cluster's measurements. The advisor fills in `seen.news_per_s` itself."""

    shape: Shape
    seen: ClusterMeasurements


class MeasureCluster(msgspec.Struct, frozen=True):
    """An effect: measure the cluster, and report the result with `ClusterMeasured`."""


class Recommend(msgspec.Struct, frozen=True):
    """An effect: switching to `shape` is advisable, because it has been clearly cheaper for `hold_s`."""

    shape: Shape
    why: str


class OverlayAdvisor:
    """Measures the cluster periodically, and recommends an overlay that stays clearly cheaper than the current one."""

    def __init__(self, settings: AdvisorSettings, now: float) -> None:
        self._settings = settings
        self._update_count = 0.0  # count of updates, with exponential decay
        self._updated_at = now
        self._measure_at = now + settings.interval_s
        self._cooldown_until = now + settings.cooldown_s  # no advice while the cluster forms
        self._better: tuple[Shape, float] | None = None  # the clearly cheaper overlay, and since when

    def handle(
        self, input: BroadcastSeen | TopologyInstalled | ClusterMeasured | Tick, now: float
    ) -> list[MeasureCluster | Recommend]:
        """Process one input, and return the effects."""
        match input:
            case BroadcastSeen():
                self._update_count = self._decayed(now) + 1
                self._updated_at = now
            case TopologyInstalled():
                self._cooldown_until = now + self._settings.cooldown_s
                self._better = None
            case ClusterMeasured(shape, seen):
                return self._on_measured(shape, msgspec.structs.replace(seen, news_per_s=self.updates_per_s(now)), now)
            case Tick():
                if now >= self._measure_at:
                    self._measure_at = now + self._settings.interval_s
                    return [MeasureCluster()]
            case _:
                assert_never(input)
        return []

    def next_deadline(self) -> float:
        return self._measure_at

    def updates_per_s(self, now: float) -> float:
        """Return the recent rate of updates that every member must receive."""
        # at a steady rate, the decaying count tends to that rate times `news_s`
        return self._decayed(now) / self._settings.news_s

    def _decayed(self, now: float) -> float:
        return self._update_count * math.exp(-(now - self._updated_at) / self._settings.news_s)

    def _on_measured(self, shape: Shape, seen: ClusterMeasurements, now: float) -> list[MeasureCluster | Recommend]:
        ranked = costs(seen, self._settings)
        best = ranked[0]
        current = next((cost for cost in ranked if cost.shape is shape), None)
        # A static overlay is the operator's choice. A client-server overlay without servers has no cost entry, and must
        # be replaced.
        much_better = shape is not Shape.STATIC and (
            current is None or current.total_us > self._settings.factor * best.total_us > 0
        )
        if not much_better or now < self._cooldown_until:
            self._better = None
            return []
        if self._better is None or self._better[0] is not best.shape:
            self._better = best.shape, now
        if now - self._better[1] < self._settings.hold_s:
            return []
        self._better = None
        self._cooldown_until = now + self._settings.cooldown_s
        costly = (
            "is no longer possible"
            if current is None
            else f"costs {current.total_us / best.total_us:.1f} times as much"
        )
        return [Recommend(best.shape, f"{shape} {costly} with {seen.members} members")]
