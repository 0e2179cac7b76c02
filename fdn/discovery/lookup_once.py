"""One discovery round, to show an operator what a node would find."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass

from fdn.discovery.strategies import make_strategy
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult, Strategy
from fdn.values.discovery_sources import Source

__all__ = ("SourceLookup", "lookup_once")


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
