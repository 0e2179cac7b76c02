"""The web server's access to the cluster: through the node that hosts it, or through a client with failover."""

import asyncio
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fdn.errors import DeadlineExceeded, Denied, NotFound, Unreachable
from fdn.keys.authorized_replication import changes_authorized_set

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.client.client import Client

__all__ = ("ClientSource", "DashboardSource", "NodeSource")

_MEMBER_CLIENTS_MAX: Final = 40


class DashboardSource(Protocol):
    """The interface through which feeds and actions reach the cluster."""

    async def ask(self, request: str, payload: Any = None, *, node: str | None = None) -> Any:
        """Send a system request to the serving node, or to the member with this name."""

    async def subscribe(self, pattern: str) -> Any:
        """Return a subscription to encoded payloads that drops events instead of slowing their publisher."""


class NodeSource:
    """Sends requests from the user's event loop, with the hosting node's own key."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel

    async def ask(self, request: str, payload: Any = None, *, node: str | None = None) -> Any:
        """See `DashboardSource`."""
        _check_allowed(request, payload)
        kernel, control = self._kernel, self._kernel.control
        member = control.last_view.named(node or control.node)
        if member is None:
            raise _no_member(node)
        return await kernel.host.run(
            control.send_request(member.node, request, payload, kernel.settings.calls.timeout_s)
        )

    async def subscribe(self, pattern: str) -> Any:
        """See `DashboardSource`."""
        return await self._kernel.node.subscribe(pattern, payload=msgspec.Raw, policy="drop_oldest", queue_max=1000)


class ClientSource:
    """Sends requests with the client's key.

    A request for a particular member uses a direct connection, so that this member applies its own access rules. At
    most `_MEMBER_CLIENTS_MAX` such connections stay open.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client
        self._members: dict[str, Client] = {}
        # the member's name, once for each request in flight
        self._in_use: list[str] = []
        self._window = asyncio.Semaphore(_MEMBER_CLIENTS_MAX)

    async def ask(self, request: str, payload: Any = None, *, node: str | None = None) -> Any:
        """See `DashboardSource`."""
        _check_allowed(request, payload)
        if not node:
            return await self._client.call(request, payload, channel="coordination")
        async with self._window:
            self._in_use.append(node)
            client = None
            try:
                client = await self._client_of(node)
                return await client.call(request, payload, channel="coordination")
            except Unreachable, DeadlineExceeded:
                if client is not None and self._members.get(node) is client:
                    await self._members.pop(node).close()
                raise
            finally:
                self._in_use.remove(node)

    async def subscribe(self, pattern: str) -> Any:
        """See `DashboardSource`."""
        return await self._client.subscribe(pattern, payload=msgspec.Raw)

    async def aclose(self) -> None:
        """Close all connections."""
        for client in (*self._members.values(), self._client):
            await client.close()

    async def _client_of(self, name: str) -> "Client":
        """Return the cached client for a member, or create one. A full cache closes a client that is not in use."""
        from fdn.client.client import Client

        if name in self._members:
            return self._members[name]
        via = self._client
        found = [each for each in await self.ask("fdn.node.members") if name in (each["name"], each["node"])]
        if not found:
            raise _no_member(name)
        member = max(found, key=lambda each: each["status"] in ("alive", "suspect"))
        if member["status"] in ("dead", "left"):
            raise Unreachable(f"node {name} is {member['status']}", hint=f"`fdn why {name}` shows its last minutes")
        while name not in self._members and len(self._members) >= _MEMBER_CLIENTS_MAX:
            await self._members.pop(next(each for each in self._members if each not in self._in_use)).close()
        if name not in self._members:
            endpoint = via.endpoint if member.get("me") else member["endpoints"]["coordination"]
            self._members[name] = Client(
                endpoint, cluster=via.cluster, timeout=via.timeout, reconnect=False, key_file=via.key_file
            )
        return self._members[name]


def _check_allowed(request: str, payload: Any) -> None:
    if changes_authorized_set(request, payload):
        raise Denied(
            "the dashboard does not change keys that begin with fdn/", hint="they hold the cluster's own state"
        )


def _no_member(name: str | None) -> NotFound:
    return NotFound(f"no member is named {name!r}", hint="`fdn members` lists them")
