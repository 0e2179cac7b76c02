"""Looks up the instances of a service, with the permission `call NAME`."""

from typing import Any

from fdn.client.client import Client
from fdn.errors import Error, NotFound, VersionMismatch

__all__ = ("find_instances",)


async def find_instances(client: Client, name: str, timeout_s: float) -> list[dict[str, Any]]:
    """Return the rows of `fdn.node.instances`.

    Raises:
        VersionMismatch: The node predates that request.
        Error: No node has answered, or the key lacks the permission.
    """
    try:
        rows = await client.call("fdn.node.instances", {"service": name}, channel="coordination", timeout=timeout_s)
    except Error as error:
        # For a request that it does not know, a node with keys demands the permission `admin`.
        if isinstance(error, NotFound) or error.facts.get("act") == "admin":
            raise VersionMismatch(f"node {client.node_name} cannot look up {name}", hint="upgrade it") from None
        raise
    return [*rows]
