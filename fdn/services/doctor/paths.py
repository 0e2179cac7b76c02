"""Finds MTU black holes: paths on which small packets pass, and large ones vanish without an error."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid

__all__ = ("black_holes",)

_HOSTS_MAX: Final = 32
_STEP_S: Final = 1.5


async def black_holes(endpoints: Iterable[str]) -> list[str]:
    """Probe one endpoint on each remote host, and return those that this machine's large packets do not reach."""
    from fdn.transports.zmq.dial_diagnosis import drops_large_packets

    by_host: dict[str, Endpoint] = {}
    for text in endpoints:
        with contextlib.suppress(EndpointInvalid):
            if not (endpoint := Endpoint.parse(text)).is_loopback and len(by_host) < _HOSTS_MAX:
                by_host.setdefault(endpoint.host, endpoint)
    outcomes = await asyncio.gather(*(drops_large_packets(it, _STEP_S) for it in by_host.values()))
    return [str(endpoint) for endpoint, drops in zip(by_host.values(), outcomes, strict=True) if drops]
