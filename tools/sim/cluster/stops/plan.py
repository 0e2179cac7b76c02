"""Draws the shape, the routes and the stops of a seed. Each kind of stop is the method of that name in `StopStory`."""

import dataclasses
import random
from collections.abc import Mapping
from typing import Final

from fdn.testing.nemesis import PlannedFault
from tools.sim.cluster.shapes import Shape

__all__ = (
    "ANCHOR",
    "ANCHORS",
    "CLIENTS",
    "CLIENT_STOPS",
    "LISTENERS",
    "NODE_STOPS",
    "ORDERLY",
    "SERVERS",
    "TRAFFIC_S",
    "VERBS",
    "Route",
    "draw_routes",
    "draw_stop_shape",
    "draw_stops",
)

ORDERLY: Final = "stops"
TRAFFIC_S: Final = 12.0
NODE_STOPS: Final = ("node_stop", "node_drain", "rolling_restart")
CLIENT_STOPS: Final = ("client_close", "client_drain", "service_drain")
ANCHOR: Final = "c1"  # never stops, so its names have one instance, which must move between nodes
SERVERS: Final = ("c2", "c3")  # answer calls
LISTENERS: Final = ("c4", "c5")  # take only casts and events
ANCHORS: Final = (ANCHOR, "c6", "w2")  # never stop, and address each other in requests that outlast a node's stop
CLIENTS: Final = (ANCHOR, *SERVERS, *LISTENERS, "c6")
_ANSWERING: Final = ("members", "anchor", "servers")
# The possible audiences of each verb.
VERBS: Final[Mapping[str, tuple[str, ...]]] = {
    "call": (*_ANSWERING, "mixed"),
    "stream": (*_ANSWERING, "mixed"),
    "upload": (*_ANSWERING, "mixed"),
    "cast": (*_ANSWERING, "mixed", "listeners"),
    "event": ("all",),
    "group": (*_ANSWERING, "mixed", "listeners"),
    "durable": (*_ANSWERING, "mixed"),
    "watch": ("all",),
    "lock": ("all",),
    "task": _ANSWERING,
}
_WEIGHTS: Final = {"call": 2, "cast": 3, "event": 3, "group": 3}  # each other verb has 1
_CLASSES: Final = ("at_most_once", "at_most_once", "at_least_once", "effectively_once")
_STATE_NODES: Final = {3: 8, 4: 1, 5: 1}  # with the weight of each; one node's stop must leave a majority
_LONG_SHARE: Final = 0.5  # of the seeds that have routes between the anchors
_DOWN_S: Final = (0.01, 0.3, 1.0, 3.0)
_GAPS_S: Final = (1.0, 2.0, 4.0)


@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    """One name, to which every process sends.

    Attributes:
        verb: A key of `VERBS`. `event` has plain subscriptions, and `group` has a consumer group.
        audience: The processes that receive. `mixed` means the members and the servers.
            Only the `anchors` send to the `anchors`.
        delivery: The delivery class of its events and casts.
    """

    verb: str
    audience: str
    delivery: str = "at_most_once"

    @property
    def name(self) -> str:
        """The service, subject, task, lock or key prefix."""
        has_class = self.verb in ("cast", "event", "group")
        return "-".join((self.verb, self.audience, *[self.delivery] * has_class))

    @property
    def is_shared(self) -> bool:
        """Whether one receiver handles each message. Otherwise every receiver does."""
        return self.verb not in ("event", "watch")

    def reaches(self, name: str) -> bool:
        """Return whether the node or client of this name receives."""
        if self.audience == "anchors":
            return name in ANCHORS
        if name in CLIENTS and name not in (ANCHOR, *SERVERS, *LISTENERS):
            return self.audience == "all"
        if name in LISTENERS:
            return self.audience in ("listeners", "all")
        own = "anchor" if name == ANCHOR else "servers" if name in SERVERS else "members"
        return self.audience in (own, "all") or (self.audience == "mixed" and name != ANCHOR)


def draw_stop_shape(seed: int, state_nodes: int | None) -> Shape:
    """Return a seed's shape, with the given number of state nodes if that is at least 3."""
    rng = random.Random(f"{seed} shape of stops")
    drawn = rng.choices([*_STATE_NODES], [*_STATE_NODES.values()])[0]
    return Shape(
        state_nodes=max(state_nodes or drawn, min(_STATE_NODES)),
        workers=rng.choices((0, 1, 2), (2, 1, 1))[0],
        clients=len(CLIENTS),
        has_expect=True,
        workers_store=rng.random() < 0.5,
        is_slow=rng.random() < 0.8,
    )


def draw_routes(seed: int) -> list[Route]:
    """Return a seed's routes."""
    rng = random.Random(f"{seed} routes")
    verbs = rng.choices([*VERBS], [_WEIGHTS.get(it, 1) for it in VERBS], k=rng.randint(3, 6))
    routes = [Route(verb, rng.choice(VERBS[verb]), rng.choice(_CLASSES)) for verb in verbs]
    if rng.random() < _LONG_SHARE:
        routes += [Route(verb, "anchors") for verb in rng.sample(("call", "stream", "upload"), 2)]
    return [*{it.name: it for it in routes}.values()]


def draw_stops(seed: int) -> list[PlannedFault]:
    """Return a seed's stops. `for_s` is the time for which the process stays down."""
    rng = random.Random(f"{seed} stops")
    kinds = rng.sample((*NODE_STOPS, *CLIENT_STOPS), rng.randint(1, 4))
    gap_s = rng.choice(_GAPS_S)
    at_s = rng.uniform(0.5, 2.0)
    stops: list[PlannedFault] = []
    while at_s < TRAFFIC_S:
        kind = rng.choice(kinds)
        for_s = rng.choice(_DOWN_S) * rng.uniform(0.5, 1.5)
        stops.append(PlannedFault(number=len(stops), kind=kind, at_s=at_s, for_s=for_s, seed=rng.getrandbits(64)))
        at_s += rng.expovariate(1 / gap_s) + 2 * gap_s * (kind == "rolling_restart")
    return stops
