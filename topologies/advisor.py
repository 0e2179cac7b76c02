"""The overlay advisor: it estimates each overlay's cost from measurements, and recommends one with hysteresis.

The cost of an overlay is what it asks of its busiest member, and how late news arrives, in one unit: microseconds of
work a second.

    cost = peers * peer_us  +  news * copies * message_us  +  hops * round trip / 2 * delay_us_per_s  (+ detour_us)

*News* is whatever all members must hear: a member that joined or left, a service or subscription that is new. *Copies*
are the messages that the busiest member sends for each, *hops* the steps to the last member. `detour_us` is the price
of lacking a full mesh: a request to a member dials it first, and its death is seen by its neighbours alone. Calls,
casts and events do not enter, as they take connections of their own under every overlay. The prices of work are
processor times of real nodes on loopback; size, news and round trips are measured in the running cluster.

The driver's duties, in order:

1. `BroadcastHeard` for each piece of news, `Looked` in answer to the effect `Survey`.
2. On `Recommend`, switch if that is wanted. Report every change of the overlay with `TopologyInstalled`.
3. Call `handle(Tick(), now)` when `next_deadline()` has come.
"""

import dataclasses
import math
from typing import assert_never

import msgspec

from fdn.topologies.swim.interface import Tick
from fdn.topologies.switching.shapes import Shape

__all__ = (
    "Advisor",
    "AdvisorSettings",
    "BroadcastHeard",
    "Cost",
    "Looked",
    "Recommend",
    "Seen",
    "Survey",
    "TopologyInstalled",
    "costs",
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AdvisorSettings:
    """The cost weights and the hysteresis of the advisor.

    Attributes:
        peer_us: Cost per second of one linked member: the heartbeats of four connections.
        message_us: Cost of sending and receiving one message.
        delay_us_per_s: Cost of news that takes one second to reach the last member. This weight is a choice.
        detour_us: Cost per second of lacking a full mesh: two connections on demand, at 2.5 ms each.
        active_max: Neighbours under HyParView.
        homes: Servers that each client attaches to.
        factor: Least ratio of the current overlay's cost to another's for a recommendation.
        hold_s: Time for which that ratio must hold.
        cooldown_s: Time without recommendations after a change.
        interval_s: The cluster is looked at this often.
        news_s: Approximate window over which the rate of news is measured.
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


class Seen(msgspec.Struct, frozen=True):
    """The measurements of a cluster.

    Attributes:
        members: Live members, including this node.
        servers: Live members that carry the server tag.
        rtt_s: The median of the shortest round trip to each member; 0 if there is none.
        news_per_s: Rate of changes that every member must hear, such as joins and new services.
    """

    members: int
    servers: int
    rtt_s: float
    news_per_s: float


class Cost(msgspec.Struct, frozen=True):
    """The estimated cost of one overlay for this cluster, with its components."""

    shape: Shape
    peers: float
    copies: float
    hops: float
    delay_s: float
    total_us: float


def costs(seen: Seen, settings: AdvisorSettings) -> list[Cost]:
    """Return the cost of each possible overlay, cheapest first. Client-server needs servers."""
    others = max(0, seen.members - 1)
    views = min(settings.active_max, others)
    found = [
        _cost(Shape.FULL_MESH, others, others, min(1, others), seen, settings),
        _cost(Shape.HYPARVIEW, views, views, _hops(seen.members, settings.active_max), seen, settings),
    ]
    if seen.servers:
        attached = (seen.members - seen.servers) * min(settings.homes, seen.servers) / seen.servers
        busiest = seen.servers - 1 + attached
        found.append(_cost(Shape.CLIENT_SERVER, busiest, busiest, min(3, others), seen, settings))
    return sorted(found, key=lambda cost: cost.total_us)


def _hops(members: int, active_max: int) -> float:
    """Return the hops to the last member, when each member forwards to all neighbours but the sender."""
    return max(1.0, math.log(members) / math.log(active_max - 1)) if members > 1 and active_max > 2 else members - 1.0


def _cost(shape: Shape, peers: float, copies: float, hops: float, seen: Seen, settings: AdvisorSettings) -> Cost:
    delay_s = hops * seen.rtt_s / 2
    total = (
        peers * settings.peer_us
        + seen.news_per_s * copies * settings.message_us
        + delay_s * settings.delay_us_per_s
        + (settings.detour_us if shape.is_partial else 0.0)
    )
    return Cost(shape, peers, copies, hops, delay_s, total)


# -- inputs and effects


class BroadcastHeard(msgspec.Struct, frozen=True):
    """An input: something that all members hear."""


class TopologyInstalled(msgspec.Struct, frozen=True):
    """An input: the overlay is another."""


class Looked(msgspec.Struct, frozen=True):
    """An input: the overlay that runs, and the cluster; `news_per_s` is filled in here."""

    shape: Shape
    seen: Seen


class Survey(msgspec.Struct, frozen=True):
    """An effect: look at the cluster, and say what is seen."""


class Recommend(msgspec.Struct, frozen=True):
    """An effect: another overlay has been much cheaper for a while."""

    shape: Shape
    why: str


class Advisor:
    """Measures the cluster periodically, and recommends an overlay that has stayed clearly cheaper than the current
    one.
    """

    def __init__(self, settings: AdvisorSettings, now: float) -> None:
        self._settings = settings
        self._news = 0.0  # counted, the old ones less
        self._news_at = now
        self._look_at = now + settings.interval_s
        self._quiet_until = now + settings.cooldown_s  # a cluster that forms is not judged
        self._better: tuple[Shape, float] | None = None  # which one is, and since when

    def handle(self, input: BroadcastHeard | TopologyInstalled | Looked | Tick, now: float) -> list[Survey | Recommend]:
        """Take in one input."""
        match input:
            case BroadcastHeard():
                self._news = self._decayed(now) + 1
                self._news_at = now
            case TopologyInstalled():
                self._quiet_until = now + self._settings.cooldown_s
                self._better = None
            case Looked(shape, seen):
                return self._on_looked(shape, msgspec.structs.replace(seen, news_per_s=self.news_per_s(now)), now)
            case Tick():
                if now >= self._look_at:
                    self._look_at = now + self._settings.interval_s
                    return [Survey()]
            case _:
                assert_never(input)
        return []

    def next_deadline(self) -> float:
        return self._look_at

    def news_per_s(self, now: float) -> float:
        """Return the recent rate of changes that all members hear."""
        return self._decayed(now) / self._settings.news_s

    def _decayed(self, now: float) -> float:
        return self._news * math.exp(-(now - self._news_at) / self._settings.news_s)

    def _on_looked(self, shape: Shape, seen: Seen, now: float) -> list[Survey | Recommend]:
        ranked = costs(seen, self._settings)
        best = ranked[0]
        runs = next((cost for cost in ranked if cost.shape is shape), None)
        # A static overlay is the operator's choice. An overlay that has lost all its servers serves no member.
        much_better = shape is not Shape.STATIC and (
            runs is None or runs.total_us > self._settings.factor * best.total_us > 0
        )
        if not much_better or now < self._quiet_until:
            self._better = None
            return []
        if self._better is None or self._better[0] is not best.shape:
            self._better = best.shape, now
        if now - self._better[1] < self._settings.hold_s:
            return []
        self._better = None
        self._quiet_until = now + self._settings.cooldown_s
        costly = "is no longer possible" if runs is None else f"costs {runs.total_us / best.total_us:.1f} times as much"
        return [Recommend(best.shape, f"{shape} {costly} with {seen.members} members")]
