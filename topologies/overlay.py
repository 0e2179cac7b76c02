"""The overlay interface. An overlay chooses the peers to which a node holds links.

The driver's duties, in order:

1. Hand each `MemberChanged` of SWIM to the overlay, and carry out the effects in their order. `Connect` means: keep a
   link there, dialling again when it is lost, until `DropLink`.
2. Tell it what becomes of those links: `LinkUp` each time one opens, `LinkDown` each time one is lost or a dial fails.
3. Carry `OverlaySend` over the link to that peer, behind what went before it; while the link is still being dialled the
   message waits for it. Without a link it goes over a connection made for it. It may be lost.
4. Hand in what the peers' overlays say as `OverlayReceived`; `sender` is the node id from the connection's handshake.
5. `Pinned` names all the peers to which direct links are kept whatever the overlay chooses, each time anew.
6. Call `handle(Tick(), now)` when `next_deadline()` has come; ask for it again after every input.
7. `neighbours()` is where broadcasts and probes go. A peer that leaves it may keep its link for a moment: what was sent
   to it before still arrives, what comes afterwards goes elsewhere.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import MemberChanged, Tick

__all__ = (
    "Connect",
    "DropLink",
    "LinkDown",
    "LinkUp",
    "Overlay",
    "OverlayEffect",
    "OverlayInput",
    "OverlayMessage",
    "OverlayReceived",
    "OverlaySend",
    "Pinned",
)


class OverlayMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base of all overlay messages. An overlay ignores and counts a message that it does not know."""


# -- inputs


class LinkUp(msgspec.Struct, frozen=True):
    """The link to this peer has opened: what is sent now arrives, or the link is lost."""

    peer: NodeId
    took_s: float = 0.0  # from the dial to the answer, a few round trips; 0: not known


class LinkDown(msgspec.Struct, frozen=True):
    """The link to this peer was lost, or could not be made."""

    peer: NodeId
    why: str = ""


class OverlayReceived(msgspec.Struct, frozen=True):
    """A message came in."""

    sender: NodeId
    message: OverlayMessage


class Pinned(msgspec.Struct, frozen=True):
    """Direct links are kept to these, and to no others for this reason.

    All pinned nodes are given the same peers: that we ourselves are among them means nothing. To each belong its
    endpoints, or None while it does not live: its link is held when membership tells that it does.
    """

    peers: Mapping[NodeId, Mapping[str, str] | None]


OverlayInput = MemberChanged | LinkUp | LinkDown | OverlayReceived | Pinned | Tick

# -- effects


class Connect(msgspec.Struct, frozen=True):
    """Hold a link to this peer at these endpoints (channel name to endpoint)."""

    peer: NodeId
    endpoints: Mapping[str, str]


class DropLink(msgspec.Struct, frozen=True):
    """Give up the link to this peer, and what is queued on it."""

    peer: NodeId
    reason: str


class OverlaySend(msgspec.Struct, frozen=True):
    """Say this to a peer. The endpoints are for when there is no link; empty where only membership knows them."""

    peer: NodeId
    message: OverlayMessage
    endpoints: Mapping[str, str]


OverlayEffect = Connect | DropLink  # what every overlay asks of the links; those that talk ask for `OverlaySend` too


class Overlay(Protocol):
    """A core that chooses neighbours among the members."""

    def handle(self, input: OverlayInput, now: float) -> Sequence[OverlayEffect | OverlaySend]: ...

    def next_deadline(self) -> float | None: ...

    def neighbours(self) -> frozenset[NodeId]:
        """The peers to which links are wanted now."""
