"""The data plane's route to each member, and the reports that the control plane needs to choose it.

The control plane chooses the routes (`fdn.topologies.relay`), and publishes them in its views. It cannot observe two
inputs itself: which members get messages, and whether a direct `data` connection to each can be opened. `report`
supplies both.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.runtime.links.link import Link, LinkState

__all__ = ("DataRoutes", "Relays")

Relays = tuple[str, ...]
_KEEP_S: Final = 15.0  # a member counts as in use this long after its last link, because a new route starts without one
_CONFIRM_S: Final = 2.0  # an adopted route is dropped unless the control plane confirms it in this time


class DataRoutes:
    """The direct or relayed route to each member, as the data plane uses it. `node in routes` means relayed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._routes: dict[str, Relays] = {}
        # provisional routes, each with the time of its adoption; see `adopt`
        self._adopted: dict[str, float] = {}
        self._failing: set[str] = set()  # members to which the last direct attempt has failed
        self._used_at: dict[str, float] = {}
        self._reported: Mapping[str, bool] = {}

    def __contains__(self, node: str) -> bool:
        return node in self._routes

    def is_empty(self) -> bool:
        """Return whether no member is relayed, failing or reported as in use."""
        return not (self._routes or self._adopted or self._failing or self._reported)

    def of(self, node: str) -> Relays:
        """Return the relays to a member, in order. An empty tuple means the direct route."""
        return self._routes.get(node, ())

    def set(self, node: str, relays: Relays) -> bool:
        """Set the route to a member. Return whether it has changed."""
        if self._routes.get(node, ()) == relays:
            return False
        if relays:
            self._routes[node] = relays
        else:
            del self._routes[node]
        return True

    def adopt(self, node: str, relays: Relays) -> bool:
        """Provisionally use the relays by which a member has reached us, unless it already has a relayed route.

        Returns:
            Whether the route has changed.
        """
        if node in self._routes:
            return False
        self._adopted[node] = self._loop.time()
        return self.set(node, relays)

    def on_confirmed(self, node: str) -> None:
        """Record that the control plane has chosen the member's route, which ends a provisional one."""
        self._adopted.pop(node, None)

    def unconfirmed(self) -> list[str]:
        """Return the members whose adopted route was not confirmed in time. Each is returned only once."""
        now = self._loop.time()
        late = [node for node, at in self._adopted.items() if now - at > _CONFIRM_S]
        for node in late:
            del self._adopted[node]
        return late

    def on_direct_dial(self, node: str, opened: bool) -> None:
        """Record the outcome of a direct dial to a member."""
        if opened:
            self._failing.discard(node)
        else:
            self._failing.add(node)
            self._used_at[node] = self._loop.time()

    def failing(self) -> list[str]:
        """Return the relayed members whose last direct dial has failed."""
        return [node for node in sorted(self._failing) if node in self._routes]

    def forget(self, node: str) -> None:
        """Drop the state of a member that is dead, has left or is forgotten."""
        self._routes.pop(node, None)
        self._adopted.pop(node, None)
        self._used_at.pop(node, None)
        self._failing.discard(node)

    def report(self, links: Iterable[Link]) -> Mapping[str, bool] | None:
        """Return the members in use, each with False if its direct dial has failed. Return None if nothing changed."""
        now = self._loop.time()
        self._used_at |= {link.peer: now for link in links if link.state is not LinkState.IDLE}
        for node in [node for node, at in self._used_at.items() if now - at > _KEEP_S]:
            del self._used_at[node]
        used = dict.fromkeys(self._used_at, True)
        for node in sorted(self._failing):
            if node not in used:
                self._failing.discard(node)  # long unused: the next sender tests the direct route again
            else:
                used[node] = False
        if used == self._reported:
            return None
        self._reported = used
        return used
