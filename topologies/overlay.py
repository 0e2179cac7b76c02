"""The overlay interface. An overlay chooses the peers to which a node holds links.

The driver's duties, in order:

1. Feed each `MemberChanged` of SWIM to the overlay, and carry out the effects in their order. After `Connect`, keep a
   link to the peer until `DropLink`, and dial again when it is lost.
2. Report the state of those links: `LinkUp` each time one opens, `LinkDown` each time one is lost or a dial fails.
3. Send each `OverlaySend` over the link to its peer, in order. Queue it while the link is being dialled. Without a
   link, open a connection for it. The message may be lost.
4. Feed the peers' overlay messages as `OverlayReceived`; `sender` is the node id from the connection's handshake.
5. Feed `Pinned` with the complete set of peers that keep a direct link, whatever the overlay chooses.
6. Call `handle(Tick(), now)` when `next_deadline()` has come; query the deadline again after every input.
7. Send broadcasts and probes to `neighbours()`. A former neighbour may keep its link briefly, so that earlier messages
   still arrive. Later messages go elsewhere.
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


class OverlayMessage(msgspec.Struct, frozen=True, array_like=True):
    """The base of all overlay messages. An overlay ignores and counts a message that it does not know."""


# -- inputs


class LinkUp(msgspec.Struct, frozen=True):
    """The link to this peer has opened. From now on, a sent message arrives unless the link is lost."""

    peer: NodeId
    took_s: float = 0.0  # time from the dial to the peer's reply, a few round trips; 0 if unknown


class LinkDown(msgspec.Struct, frozen=True):
    """The link to this peer was lost, or could not be made."""

    peer: NodeId
    why: str = ""


class OverlayReceived(msgspec.Struct, frozen=True):
    """An overlay message arrived from a peer."""

    sender: NodeId
    message: OverlayMessage


class Pinned(msgspec.Struct, frozen=True):
    """Replace the set of pinned peers, which keep a direct link whatever the overlay chooses.

    All pinned nodes get the same set, so an overlay ignores its own node in it. Each peer maps to its endpoints, or to
    None while it is not alive. Its link then opens when membership reports it alive.
    """

    peers: Mapping[NodeId, Mapping[str, str] | None]


OverlayInput = MemberChanged | LinkUp | LinkDown | OverlayReceived | Pinned | Tick

# -- effects


class Connect(msgspec.Struct, frozen=True):
    """Hold a link to this peer at these endpoints (channel name to endpoint)."""

    peer: NodeId
    endpoints: Mapping[str, str]


class DropLink(msgspec.Struct, frozen=True):
    """Close the link to this peer, and discard the messages queued on it."""

    peer: NodeId
    reason: str


class OverlaySend(msgspec.Struct, frozen=True):
    """Send a message to a peer. `endpoints` serve if there is no link; they are empty if only membership knows them."""

    peer: NodeId
    message: OverlayMessage
    endpoints: Mapping[str, str]


OverlayEffect = Connect | DropLink  # the effects of every overlay; overlays with messages also emit `OverlaySend`


class Overlay(Protocol):
    """A core that chooses neighbours among the members."""

    def handle(self, input: OverlayInput, now: float) -> Sequence[OverlayEffect | OverlaySend]: ...

    def next_deadline(self) -> float | None: ...

    def neighbours(self) -> frozenset[NodeId]:
        """Return the current neighbours, to which broadcasts and probes go."""
