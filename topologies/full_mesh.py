"""The full mesh: every member is a neighbour, as long as it is alive or suspect.

Each node has n - 1 links, and needs no routing. That suits clusters of up to some tens of nodes. A suspect keeps its
link, because the probes that may clear it use that link. A dead member loses its link and the messages queued on it;
`fdn.topologies.partition_healer` dials it again.
"""

from collections.abc import Mapping
from typing import assert_never

from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    Connect,
    DropLink,
    LinkDown,
    LinkUp,
    OverlayEffect,
    OverlayInput,
    OverlayReceived,
    Pinned,
)
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import Status

__all__ = ("FullMesh",)


class FullMesh:
    """An `Overlay` that connects every member with every other member."""

    def __init__(self) -> None:
        self._neighbours: dict[NodeId, Mapping[str, str]] = {}

    def handle(self, input: OverlayInput, now: float) -> list[OverlayEffect]:
        match input:
            case MemberChanged():
                return self._on_member_changed(input)
            case LinkUp() | LinkDown() | OverlayReceived() | Pinned() | Tick():
                return []  # links follow membership, so every member has one already
            case _:
                assert_never(input)

    def next_deadline(self) -> float | None:
        return None

    def neighbours(self) -> frozenset[NodeId]:
        return frozenset(self._neighbours)

    def _on_member_changed(self, change: MemberChanged) -> list[OverlayEffect]:
        peer, after = change.subject, change.after
        linked = self._neighbours.get(peer)
        if after is None or after.status not in (Status.ALIVE, Status.SUSPECT):
            if linked is None:
                return []
            del self._neighbours[peer]
            reason = "forgotten" if after is None else f"{after.status.value}: {after.reason}"
            return [DropLink(peer, reason)]
        if linked == after.endpoints:
            return []
        self._neighbours[peer] = after.endpoints
        connect = Connect(peer, after.endpoints)
        return [connect] if linked is None else [DropLink(peer, "it moved"), connect]
