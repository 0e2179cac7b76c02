"""Both ends of the request `fdn.node.clients`: the ids of the clients that serve a name at a node, for `call_all`."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

from fdn.errors import BadRequest
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.loops.plane_thread import PlaneHost

__all__ = ("ClientLists",)


class _Listing:
    """The requests for one name at one node. They are numbered from 1, and run one at a time."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.last_sent = self.last_replied = 0
        self.clients: list[str] = []


class ClientLists:
    """Lists the serving clients of any member. A burst of callers shares its requests, which spares the control plane.

    Use it on the user's loop.

    Args:
        own_clients: Returns the ids of this node's clients that serve a name, and satisfy a match.
    """

    def __init__(self, control: ControlPlane, host: PlaneHost, own_clients: Callable[[str, str], list[str]]) -> None:
        self._control = control
        self._host = host
        self._own_clients = own_clients
        self._listings: weakref.WeakValueDictionary[tuple[str, str, str], _Listing] = weakref.WeakValueDictionary()

    def on_request(self, request: Any) -> list[str]:
        """Serve the request."""
        if not isinstance(request, dict) or not isinstance(name := request.get("service"), str):
            raise BadRequest("expected the name of a service", hint="send a map with the key service")
        return self._own_clients(name, match if isinstance(match := request.get("match"), str) else "")

    async def fetch(self, node: str, name: str, match: str, timeout_s: float) -> list[str]:
        """Return a node's list, from a request that was sent after this call began.

        Raises:
            TimeoutError: No reply came in time.
            Error: The node is unreachable, or has refused the request.
        """
        if node == self._control.node:
            return self._own_clients(name, match)
        listing = self._listings.setdefault((node, name, match), _Listing())
        sent_before = listing.last_sent
        async with asyncio.timeout(timeout_s), listing.turn:
            if listing.last_replied <= sent_before:
                listing.last_sent += 1
                send = self._control.requests.request_retryable
                request = {"service": name, "match": match}
                listing.clients = await self._host.run(send(node, "fdn.node.clients", request, timeout_s))
                listing.last_replied = listing.last_sent
            return listing.clients
