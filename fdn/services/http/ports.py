"""Opens a listener at an address of the settings, where a trailing `+` takes the next free port."""

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Final

from fdn.errors import Conflict
from fdn.transports.endpoint import Endpoint
from fdn.values.addresses import parse_listen

__all__ = ("open_first_free",)

_PORTS_TRIED_MAX: Final = 64


async def open_first_free(listen: Callable[[Endpoint], Awaitable[None]], where: str) -> None:
    """Call `listen` with the address `where`. With a trailing `+`, try the following ports while they are taken."""
    bind = parse_listen(where)
    last = min(bind.port + _PORTS_TRIED_MAX, 65_535) if bind.search else bind.port
    for port in range(bind.port, last + 1):
        try:
            await listen(dataclasses.replace(bind.base, port=port))
        except Conflict:
            if port == last:
                raise
        else:
            return
