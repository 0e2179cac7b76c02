"""The source `tcp://HOST:PORT`: a node at a known address."""

import asyncio
from typing import ClassVar

from fdn.discovery.strategy import DiscoveryContext, LookupResult
from fdn.values.discovery_sources import Source

__all__ = ("Static",)


class Static:
    """The discovery strategy for one fixed address."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._found: LookupResult | None = LookupResult({source.host: "a configured address"})

    async def lookup(self) -> LookupResult:
        """Return the address on the first call. Later calls wait for ever, because it never changes."""
        found, self._found = self._found, None
        return found or await asyncio.get_running_loop().create_future()

    async def close(self) -> None:
        """Do nothing: the strategy holds no resource."""
