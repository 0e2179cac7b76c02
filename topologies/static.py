"""The static overlay: links only between configured pairs of members.

It serves tests, and networks whose shape the operator knows better than any protocol could discover. The overlay
repairs nothing: a member whose link is down stays unreachable until the link is back or the list changes. All nodes get
the same list, so the neighbour relation is symmetric.
"""

from collections.abc import Iterable, Mapping
from typing import assert_never

from fdn.topologies.held_links import HeldLinks
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import LinkDown, LinkUp, OverlayEffect, OverlayInput, OverlayReceived, Pinned
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import Status

__all__ = ("StaticOverlay",)


class StaticOverlay:
    """An `Overlay` that links the configured pairs.

    Args:
        name: This node's name, as the pairs spell it.
        pairs: Names of members that are to be neighbours, in either order.
    """

    def __init__(self, me: NodeId, name: str, pairs: Iterable[tuple[str, str]]) -> None:
        self._me = me
        self._peers = {other if one == name else one for one, other in pairs if name in (one, other)} - {name}
        self._living: dict[NodeId, Mapping[str, str]] = {}  # endpoints of the live members in `_peers`
        self._pinned: dict[NodeId, Mapping[str, str] | None] = {}  # endpoints; None while the peer is dead
        self._links = HeldLinks()

    def handle(self, input: OverlayInput, now: float) -> list[OverlayEffect]:
        match input:
            case MemberChanged():
                return self._on_member_changed(input)
            case Pinned(peers):
                former, self._pinned = self._pinned, {peer: it for peer, it in peers.items() if peer != self._me}
                effects = [effect for peer in self._pinned for effect in self._reconcile_link(peer, "")]
                return effects + [
                    effect for peer in former for effect in self._reconcile_link(peer, "no longer pinned")
                ]
            case LinkUp() | LinkDown() | OverlayReceived() | Tick():
                return []
            case _:
                assert_never(input)

    def next_deadline(self) -> float | None:
        return None

    def neighbours(self) -> frozenset[NodeId]:
        return frozenset(self._living).union(peer for peer, endpoints in self._pinned.items() if endpoints is not None)

    def _on_member_changed(self, change: MemberChanged) -> list[OverlayEffect]:
        peer, after = change.subject, change.after
        self._living.pop(peer, None)
        if after is None or after.status not in (Status.ALIVE, Status.SUSPECT):
            if peer in self._pinned:
                self._pinned[peer] = None
            return self._reconcile_link(peer, "forgotten" if after is None else f"{after.status.value}: {after.reason}")
        if after.name in self._peers:
            self._living[peer] = after.endpoints
        if peer in self._pinned:
            self._pinned[peer] = after.endpoints
        return self._reconcile_link(peer, "not in the list")

    def _reconcile_link(self, peer: NodeId, why: str) -> list[OverlayEffect]:
        """Keep the link to a live configured or pinned peer; otherwise drop the link with the reason `why`."""
        endpoints = self._living.get(peer, self._pinned.get(peer))
        return self._links.release(peer, why) if endpoints is None else self._links.hold(peer, endpoints)
