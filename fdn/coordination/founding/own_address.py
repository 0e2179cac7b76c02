"""Decides whether a `join` address can lead only to this node.

A handshake cannot decide this: a load balancer, or a name with several addresses, may lead every node to itself.
"""

import socket

from fdn.transports.endpoint import Endpoint
from fdn.transports.resolver import addresses_of

__all__ = ("is_own_address",)


async def is_own_address(address: Endpoint, advertised: Endpoint, bind: Endpoint) -> bool:
    """Return whether `address` leads only to this node, given its advertised coordination endpoint and `bind`.

    Raises:
        OSError: A host name cannot be resolved.
    """
    if address == advertised:
        return True
    if address.scheme != "tcp" or address.port != advertised.port:
        return False
    if address.host == "localhost":
        return bind.is_wildcard or bind.host in ("localhost", "127.0.0.1", "::1")
    others = await _resolve(address) - await _resolve(advertised)
    return all(map(_is_local, others)) if bind.is_wildcard else others <= await _resolve(bind)


async def _resolve(endpoint: Endpoint) -> set[str]:
    return set(await addresses_of(endpoint.host))


def _is_local(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True
