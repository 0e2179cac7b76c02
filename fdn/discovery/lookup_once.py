"""One discovery round, for an operator, or for a node that has not joined yet."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass

from fdn.discovery.strategies import make_strategy, sources_of
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult, Strategy
from fdn.settings import Settings
from fdn.values.discovery_sources import Source

__all__ = ("SourceLookup", "discovered_addresses", "lookup_once")


@dataclass(frozen=True, slots=True)
class SourceLookup:
    """One source's result, or the reason why its lookup failed."""

    source: str
    found: LookupResult
    failure: str = ""


async def lookup_once(sources: Sequence[Source], cluster: str, timeout_s: float) -> list[SourceLookup]:
    """Query every source once, concurrently.

    Raises:
        ConfigError: A source needs a library that is not installed.
    """
    context = DiscoveryContext(cluster, "", random.Random())
    strategies = {source.text: make_strategy(source, context) for source in sources}

    async def look(source: str, strategy: Strategy) -> SourceLookup:
        try:
            async with asyncio.timeout(timeout_s):
                found = await strategy.lookup()
            return SourceLookup(source, found, found.fault)
        except LookFailed as error:
            return SourceLookup(source, LookupResult({}), str(error))
        except TimeoutError:
            return SourceLookup(source, LookupResult({}), f"no answer within {timeout_s:g} s")
        finally:
            await strategy.close()

    return await asyncio.gather(*(look(*each) for each in strategies.items()))


async def discovered_addresses(settings: Settings) -> list[str]:
    """Return the base addresses that the sources of `settings` list within `join_timeout_s`."""
    lookups = await lookup_once(sources_of(settings.discovery)[0], settings.cluster, settings.join_timeout_s)
    return [address for lookup in lookups for address in lookup.found.nodes]
