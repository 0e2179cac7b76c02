"""Looks up the instances of a service, with the permission `call NAME`."""

from typing import Any

from fdn.client.client import Client

__all__ = ("find_instances",)


async def find_instances(client: Client, name: str, timeout_s: float) -> list[dict[str, Any]]:
    """Return the rows of `fdn.node.instances`.

    Raises:
        Error: No node has answered, or the key lacks the permission.
    """
    rows = await client.call("fdn.node.instances", {"service": name}, channel="coordination", timeout=timeout_s)
    return [*rows]
