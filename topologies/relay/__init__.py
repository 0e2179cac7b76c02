"""Relaying: routes through other members, when the direct link to a member is down or much slower.

The problem: two members are alive, and others reach both, but the network between the two is slow, or cut in one or
both directions. Each node measures the direct route to each member that it sends to. If that route is bad, the node
queries a few neighbours for their routes to the member, and takes the best path offered. Members that get no messages
cause no measurements and no queries.

A route is the whole list of relays (source routing, as in RFC 791's strict source route, and in Dynamic Source Routing,
Johnson and Maltz 1996). A path that names no node twice cannot loop, whatever other nodes believe. Each relay only
follows the path, over direct links, and can check that a message came from the preceding node.

Hysteresis prevents flapping: a working route is replaced only by one that is faster by a factor, and stays so for a
while. The return to the direct route is delayed likewise.
"""

from fdn.topologies.relay.messages import decode, encode
from fdn.topologies.relay.routes import (
    AdoptRoute,
    LinksUp,
    PeerGone,
    RelayEffect,
    RelayReceived,
    RelayRoutes,
    RelaySend,
    RouteChanged,
    TargetsInUse,
    Undeliverable,
)
from fdn.topologies.relay.settings import RouteSettings

__all__ = (
    "AdoptRoute",
    "LinksUp",
    "PeerGone",
    "RelayEffect",
    "RelayReceived",
    "RelayRoutes",
    "RelaySend",
    "RouteChanged",
    "RouteSettings",
    "TargetsInUse",
    "Undeliverable",
    "decode",
    "encode",
)
