"""One discovery round, to show an operator what a node would find."""

import asyncio
import random
from collections.abc import Sequence

from fdn._dataclass import dataclass
from fdn.discovery.strategies import make_strategy
from fdn.discovery.strategy import Found, LookFailed, Strategy, Surroundings
from fdn.values.sources import Source

__all__ = ("Look", "look_once")


@dataclass(frozen=True, slots=True)
class Look:
    """One source's result, or the reason why its lookup failed."""

    source: str
    found: Found
    failure: str = ""


async def look_once(sources: Sequence[Source], cluster: str, timeout_s: float) -> list[Look]:
    """Query every source once, concurrently.

    Raises:
        ConfigError: A source needs a library that is not installed.
    """
    around = Surroundings(cluster, "", random.Random())
    strategies = {source.text: make_strategy(source, around) for source in sources}

    async def look(source: str, strategy: Strategy) -> Look:
        try:
            async with asyncio.timeout(timeout_s):
                found = await strategy.look()
            return Look(source, found, found.fault)
        except LookFailed as error:
            return Look(source, Found({}), str(error))
        except TimeoutError:
            return Look(source, Found({}), f"no answer within {timeout_s:g} s")
        finally:
            await strategy.close()

    return await asyncio.gather(*(look(*each) for each in strategies.items()))
