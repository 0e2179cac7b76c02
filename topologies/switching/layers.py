"""Runs several overlays side by side on shared links. A link closes when no overlay wants it.

Each instance of an overlay is a *layer*. A node has several during a switch (`fdn.topologies.switching.switcher`).
"""

import collections
import math
from collections.abc import Iterable, Mapping

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    Connect,
    DropLink,
    LinkDown,
    LinkUp,
    Overlay,
    OverlayEffect,
    OverlayInput,
    OverlayMessage,
    OverlayReceived,
    OverlaySend,
    Pinned,
)
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import MemberClaim, Status
from fdn.topologies.switching.messages import Layer, LayerEnvelope

__all__ = ("OverlayLayers",)

_LIVE = (Status.ALIVE, Status.SUSPECT)
_Effects = list[OverlayEffect | OverlaySend]


class _Link(msgspec.Struct):
    endpoints: Mapping[str, str]
    # the overlays that want this link
    holders: set[Layer]
    is_up: bool = False
    took_s: float = 0.0  # time that the link took to open


class OverlayLayers:
    """The overlays of one node during a switch, and their shared links.

    Args:
        may_delay_dials: Whether the driver may postpone a dial. `Connect` is then repeated when a second overlay wants
            the link.

    Attributes:
        members: The other live members.
    """

    def __init__(self, *, may_delay_dials: bool = False) -> None:
        self._may_delay_dials = may_delay_dials
        self.members: dict[NodeId, MemberClaim] = {}
        self._overlays: dict[Layer, Overlay] = {}
        self._frozen: dict[Layer, frozenset[NodeId]] = {}  # stopped overlays, with their last neighbours
        self._links: dict[NodeId, _Link] = {}
        self._pinned: frozenset[NodeId] = frozenset()

    def __contains__(self, layer: Layer) -> bool:
        return layer in self._overlays

    def add(self, layer: Layer, overlay: Overlay, now: float) -> _Effects:
        """Start an overlay, and feed it the current members and pinned peers."""
        self._overlays[layer] = overlay
        # without a previous claim, each member is new to this overlay
        inputs: list[OverlayInput] = [MemberChanged(node, None, claim, now) for node, claim in self.members.items()]
        if self._pinned:
            pinned, living = sorted(self._pinned), self.members
            inputs.append(Pinned({node: living[node].endpoints if node in living else None for node in pinned}))
        return [effect for input in inputs for effect in self._feed(layer, input, now)]

    def freeze(self, layer: Layer) -> None:
        """Stop an overlay that this node has left. Its links stay until it is removed."""
        self._frozen[layer] = self._overlays.pop(layer).neighbours()

    def remove(self, layer: Layer, why: str) -> _Effects:
        """Forget an overlay, and close the links that only it held."""
        self._overlays.pop(layer, None)
        self._frozen.pop(layer, None)
        held = [peer for peer, link in self._links.items() if layer in link.holders]
        return [effect for peer in held for effect in self._release(layer, peer, why)]

    def overlay(self, layer: Layer) -> Overlay:
        """Return the running overlay of a layer."""
        return self._overlays[layer]

    def neighbours(self, layer: Layer) -> frozenset[NodeId]:
        """Return the neighbours in a running or frozen overlay."""
        overlay = self._overlays.get(layer)
        return self._frozen.get(layer, frozenset()) if overlay is None else overlay.neighbours()

    def is_ready(self, layer: Layer) -> bool:
        """Return whether an overlay is ready: all links to its neighbours are open.

        It needs at least one neighbour, unless this node is the only member.
        """
        neighbours = self.neighbours(layer)
        return all(map(self.is_up, neighbours)) and (bool(neighbours) or not self.members)

    def is_up(self, peer: NodeId) -> bool:
        """Return whether the link to a peer is held and open."""
        link = self._links.get(peer)
        return link is not None and link.is_up

    def endpoints(self, peer: NodeId) -> Mapping[str, str]:
        """Return a live member's endpoints; an empty map for any other node."""
        claim = self.members.get(peer)
        return {} if claim is None else claim.endpoints

    def next_deadline(self) -> float:
        deadlines = (overlay.next_deadline() for overlay in self._overlays.values())
        return min((deadline for deadline in deadlines if deadline is not None), default=math.inf)

    def handle(self, input: OverlayInput, now: float) -> _Effects:
        """Feed an input to each overlay that it concerns. Messages from peers go through `deliver` instead."""
        concerned: Iterable[Layer] = list(self._overlays)
        out: _Effects = []
        match input:
            case MemberChanged(peer, _, after):
                if after is not None and after.status in _LIVE:
                    self.members[peer] = after
                else:
                    self.members.pop(peer, None)
                    # a frozen overlay gets no inputs, so its link is released for it
                    for layer in self._frozen:
                        out += self._release(layer, peer, "it is gone")
            case LinkUp(peer) | LinkDown(peer):
                link = self._links.get(peer)
                if link is None:
                    return []
                link.is_up = isinstance(input, LinkUp)
                if isinstance(input, LinkUp):
                    link.took_s = input.took_s
                concerned = [layer for layer in self._overlays if layer in link.holders]
            case Pinned(peers):
                self._pinned = frozenset(peers)
            case Tick():
                concerned = [layer for layer, overlay in self._overlays.items() if _is_due(overlay, now)]
            case _:
                pass
        for layer in concerned:
            out += self._feed(layer, input, now)
        return out

    def deliver(self, layer: Layer, sender: NodeId, message: OverlayMessage, now: float) -> _Effects:
        """Pass a peer's overlay message to the matching overlay here."""
        return self._feed(layer, OverlayReceived(sender, message), now)

    def _feed(self, layer: Layer, input: OverlayInput, now: float) -> _Effects:
        """Feed an input to one overlay, and translate its effects to the shared links."""
        overlay = self._overlays[layer]
        out: _Effects = []
        effects = collections.deque(overlay.handle(input, now))
        while effects:
            match effects.popleft():
                case Connect(peer, endpoints) as connect:
                    link = self._links.get(peer)
                    if link is None:
                        self._links[peer] = _Link(endpoints, {layer})
                        out.append(connect)
                        continue
                    link.holders.add(layer)
                    if link.endpoints != endpoints:
                        link.endpoints, link.is_up = endpoints, False
                        out += [DropLink(peer, "it moved"), connect]
                    # the driver will not report an open link again, so the overlay gets its `LinkUp` from here
                    elif link.is_up:
                        effects.extend(overlay.handle(LinkUp(peer, link.took_s), now))
                    elif self._may_delay_dials and len(link.holders) > 1:
                        out.append(connect)  # the driver may have postponed the first overlay's dial
                case DropLink(peer, why):
                    out += self._release(layer, peer, why)
                case OverlaySend(peer, message, endpoints):
                    out.append(OverlaySend(peer, LayerEnvelope(layer, message), endpoints))
        return out

    def _release(self, layer: Layer, peer: NodeId, why: str) -> _Effects:
        link = self._links.get(peer)
        if link is None or layer not in link.holders:
            return []
        link.holders.discard(layer)
        if link.holders:
            return []
        del self._links[peer]
        return [DropLink(peer, why)]


def _is_due(overlay: Overlay, now: float) -> bool:
    deadline = overlay.next_deadline()
    return deadline is not None and deadline <= now
