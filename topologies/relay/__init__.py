"""Relaying: routes through other members, when the direct link to a member is down or much slower.

The problem: two members are both alive, and the network between them is cut one way or both, or slow, while others
reach both. Each node measures the direct route to each member that it talks to, asks a few neighbours how they reach
that member when the direct way is bad, and takes the best path that it is told of. Nothing is measured or asked for
members that get no messages.

A route is the whole list of relays (source routing, as in RFC 791's strict source route, and in Dynamic Source
Routing, Johnson and Maltz 1996). A path that names no node twice cannot loop, whatever the others believe; each relay
only follows it, over direct links, and can check that a message came from the node before it. Hysteresis: a route that
is merely faster must be so by a factor and for a while, and so must the direct way before it is taken again.
"""

from fdn.topologies.relay.messages import Ask, Echo, Path, Probe, RelayMessage, decode, encode
from fdn.topologies.relay.routes import (
    Adopt,
    InUse,
    LinksUp,
    PeerGone,
    Received,
    RelayEffect,
    RelayInput,
    RelayRoutes,
    RelaySend,
    RelayStats,
    Route,
    RouteChanged,
    Undeliverable,
)
from fdn.topologies.relay.settings import RouteSettings

__all__ = (
    "Adopt",
    "Ask",
    "Echo",
    "InUse",
    "LinksUp",
    "Path",
    "PeerGone",
    "Probe",
    "Received",
    "RelayEffect",
    "RelayInput",
    "RelayMessage",
    "RelayRoutes",
    "RelaySend",
    "RelayStats",
    "Route",
    "RouteChanged",
    "RouteSettings",
    "Undeliverable",
    "decode",
    "encode",
)
