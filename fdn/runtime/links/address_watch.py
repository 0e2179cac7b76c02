"""Logs when the machine loses an address on which this node listens, and when the address returns.

A listening socket gets no error when its address is removed; the node would only seem to lose all its peers.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Iterable
from typing import Final

from fdn.scopes.background import cancel
from fdn.transports.endpoint import Endpoint

__all__ = ("AddressWatch",)

_log = logging.getLogger(__name__)
_INTERVAL_S: Final = 2.0
_PERMANENT: Final = ("127.", "0.0.0.0", "::")  # prefixes of loopback and wildcard addresses


class AddressWatch:
    """Watches the addresses of `endpoints` that the machine has at the start. A node on loopback runs no timer."""

    def __init__(self, endpoints: Iterable[str], loop: asyncio.AbstractEventLoop) -> None:
        parsed = (Endpoint.parse(endpoint) for endpoint in endpoints if endpoint.startswith("tcp://"))
        hosts = {endpoint.host for endpoint in parsed if not (endpoint.is_name or endpoint.host.startswith(_PERMANENT))}
        self._present = {host: True for host in hosts if _is_local(host)}
        self._loop = loop
        self._timer = loop.call_later(_INTERVAL_S, self._check) if self._present else None

    async def close(self) -> None:
        """Stop watching. Idempotent."""
        cancel(self._timer)

    def _check(self) -> None:
        self._timer = self._loop.call_later(_INTERVAL_S, self._check)
        for host, was_present in self._present.items():
            self._present[host] = is_present = _is_local(host)
            if was_present and not is_present:
                _log.error(
                    "the address %s of this node is gone from its machine, so other members cannot connect to it; "
                    "restore the address, or restart the node with its new address in `bind` or `advertise`",
                    host,
                    extra={"address": host},
                )
            elif is_present and not was_present:
                _log.warning("the address %s of this node is back", host, extra={"address": host})


def _is_local(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL  # another error, such as a lack of descriptors, proves nothing
    return True
