"""The set of links that an overlay holds. It emits one `Connect` per link, however many reasons the link has."""

from collections.abc import Mapping

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import Connect, DropLink, OverlayEffect

__all__ = ("HeldLinks",)


class _Link(msgspec.Struct):
    endpoints: Mapping[str, str]
    is_up: bool = False


class HeldLinks:
    """Links by peer, and whether they are open."""

    __slots__ = ("_links",)

    def __init__(self) -> None:
        self._links: dict[NodeId, _Link] = {}

    def __len__(self) -> int:
        return len(self._links)

    def __contains__(self, node: NodeId) -> bool:
        return node in self._links

    def is_up(self, node: NodeId) -> bool:
        link = self._links.get(node)
        return link is not None and link.is_up

    def mark(self, node: NodeId, is_up: bool) -> None:
        """Record that a link has opened or was lost. A link that is not held is ignored."""
        link = self._links.get(node)
        if link is not None:
            link.is_up = is_up

    def endpoints(self, node: NodeId) -> Mapping[str, str]:
        """Return the endpoints of a linked peer; an empty map for any other node."""
        link = self._links.get(node)
        return {} if link is None else link.endpoints

    def hold(self, node: NodeId, endpoints: Mapping[str, str]) -> list[OverlayEffect]:
        """Hold a link, and return the effects that open it, or that reopen it if the endpoints have changed."""
        link = self._links.get(node)
        if link is not None and link.endpoints == endpoints:
            return []
        self._links[node] = _Link(endpoints)
        connect = Connect(node, endpoints)
        return [connect] if link is None else [DropLink(node, "it moved"), connect]

    def shrink(self) -> None:
        """Rebuild the map, to free the memory of released links."""
        self._links = {node: self._links[node] for node in self._links}

    def release(self, node: NodeId, why: str) -> list[OverlayEffect]:
        """Release a link, and return the effect that drops it, if it was held."""
        return [] if self._links.pop(node, None) is None else [DropLink(node, why)]
