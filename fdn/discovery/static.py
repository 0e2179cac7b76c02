"""The source `tcp://HOST:PORT`: a node at a known address."""

import asyncio
from typing import ClassVar

from fdn.discovery.strategy import Found, Surroundings
from fdn.values.sources import Source

__all__ = ("Static",)


class Static:
    """The discovery strategy for one fixed address."""

    waits: ClassVar[bool] = True

    def __init__(self, source: Source, around: Surroundings) -> None:
        self._found: Found | None = Found({source.host: "a configured address"})

    async def look(self) -> Found:
        """Return the address on the first call. Later calls wait for ever, because it never changes."""
        found, self._found = self._found, None
        return found or await asyncio.get_running_loop().create_future()

    async def close(self) -> None:
        """Do nothing: the strategy holds no resource."""
