"""The traffic of `fdn soak`, with actor calls and releases. A user's cluster would keep traces of these two."""

import asyncio
import collections
import contextlib
import math
from typing import Final

import fdn
from fdn.soak.traffic import RATES, SoakTraffic
from tools.soaks.everything.app import LEDGER, PREFIX, Endurance, Tally

__all__ = ("ClientTraffic",)

_RATES: Final = RATES | {"actor": 4.0, "config": 0.05}
_ACTORS: Final = 100  # at the scale 1
_GIVE_UP_S: Final = 240.0  # below the time for which tasks are kept


class ClientTraffic(SoakTraffic):
    """Every kind of traffic from one client.

    Args:
        client: A client with the soak's time limit.
        scale: The factor for each rate.
        window: The number of unanswered requests at which the schedule waits.
    """

    def __init__(self, client: fdn.Client, scale: float, window: float = math.inf) -> None:
        super().__init__(client, PREFIX, LEDGER, _RATES, window)
        self.scale = scale
        self._counts = collections.Counter[int]()
        self._free_actors = asyncio.Queue[int]()
        self._releasing = asyncio.Lock()
        for key in range(round(_ACTORS * max(1.0, scale))):
            self._free_actors.put_nowait(key)

    def _skip(self, kind: str) -> None:
        """Count nothing: the window makes the rate follow the machine."""

    async def _operate(self, kind: str, number: int) -> None:
        with contextlib.suppress(TimeoutError):  # the ledger has the operation as unfinished
            async with asyncio.timeout(_GIVE_UP_S):
                await super()._operate(kind, number)

    async def _actor(self, number: int) -> None:
        key = await self._free_actors.get()
        value = await self._first("actor", lambda: self._client.actor(Tally, key, id=str(number)).add())
        expected, self._counts[key] = self._counts[key] + 1, value
        LEDGER.promise(f"actor/{number}", expected)
        if value >= expected:
            LEDGER.effect(f"actor/{number}", value)
        self._free_actors.put_nowait(key)

    async def _config(self, number: int) -> None:
        async def is_served() -> None:
            if await self._client.call("step", retry=3) < number:
                raise fdn.Unreachable("the release has not arrived")

        async with self._releasing:
            await self._first("config", lambda: self._client.config(Endurance).set(step=number, why="soak"))
        LEDGER.promise(f"config/{number}", "served")
        await self._insist(is_served)
        LEDGER.effect(f"config/{number}", "served")
