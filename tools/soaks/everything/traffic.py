"""The traffic of `fdn soak`, with actor calls, releases and churn. A user's cluster would keep traces of these."""

import asyncio
import collections
import contextlib
import math
from collections.abc import Callable
from typing import Final

import fdn
from fdn.soak.traffic import RATES, SoakTraffic
from tools.soaks.everything.app import LEDGER, PREFIX, Endurance, Tally

__all__ = ("ClientTraffic",)

_RATES: Final = RATES | {"actor": 4.0, "config": 0.05}
_CHURN_RATES: Final = {"visit": 0.5, "new_subject": 1.0, "new_lock": 0.5, "large_value": 0.5}  # at most, at any scale
_LARGE_BYTES: Final = 200_000
_LEASE_S: Final = 10.0
_ACTORS: Final = 100  # at the scale 1
_GIVE_UP_S: Final = 240.0  # below the time for which tasks are kept


class ClientTraffic(SoakTraffic):
    """Every kind of traffic from one client.

    Args:
        client: A client with the soak's time limit.
        new_client: Makes a short-lived client.
        scale: The factor for each rate.
        window: The number of unanswered requests at which the schedule waits.
    """

    def __init__(
        self, client: fdn.Client, new_client: Callable[[], fdn.Client], scale: float, window: float = math.inf
    ) -> None:
        churn = {kind: rate / max(1.0, scale) for kind, rate in _CHURN_RATES.items()}
        super().__init__(client, PREFIX, LEDGER, _RATES | churn, window)
        self.scale = scale
        self._new_client = new_client
        self._counts = collections.Counter[int]()
        self._free_actors = asyncio.Queue[int]()
        self._releasing = asyncio.Lock()
        self._rewriting = asyncio.Lock()
        self._serial_kinds = {"config": self._releasing, "large_value": self._rewriting} if window < math.inf else {}
        for key in range(round(_ACTORS * max(1.0, scale))):
            self._free_actors.put_nowait(key)

    def _skip(self, kind: str) -> None:
        """Count nothing: the window makes the rate follow the machine."""

    async def _operate(self, kind: str, number: int) -> None:
        # These kinds run one at a time, and wait outside the window. A saturated cluster would let their queue grow.
        if kind in self._serial_kinds and self._serial_kinds[kind].locked():
            return
        with contextlib.suppress(TimeoutError):  # the ledger has the operation as unfinished
            async with asyncio.timeout(_GIVE_UP_S):
                await super()._operate(kind, number)

    async def _actor(self, number: int) -> None:
        key = await self._free_actors.get()
        value = await self._measured("actor", lambda: self._client.actor(Tally, key, id=str(number)).add())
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
            await self._measured("config", lambda: self._client.config(Endurance).set(step=number, why="soak"))
        LEDGER.promise(f"config/{number}", "served")
        await self._retry(is_served)
        LEDGER.effect(f"config/{number}", "served")

    # -- churn: every operation has a new client, a new name or a new large value

    async def _visit(self, number: int) -> None:
        """Let a new client write a key, and read it through the lasting client."""
        key, value = f"{PREFIX}/visit/{number}", str(number).encode()

        async def visit() -> None:
            async with self._new_client() as client:
                await client.kv.put(key, value)

        await self._measured("visit", visit)
        await self._check(f"visit/{number}", key, value)
        await self._retry(lambda: self._client.kv.delete(key))

    async def _new_subject(self, number: int) -> None:
        """Publish to a subscriber of a new subject. Such an event may be lost in a fault, so no promise names it."""
        subject = f"churn.s{number}"

        async def ignore(event: object) -> None:
            return

        async def publish() -> None:
            async with await self._client.subscribe(subject, ignore):
                await self._client.publish(subject, number)
                await self._client.publish(f"{PREFIX}.s{number}", number, id=subject)

        await self._measured("new_subject", publish)

    async def _new_lock(self, number: int) -> None:
        async def hold() -> None:
            async with self._client.lock(f"{PREFIX}/new/{number}", ttl=_LEASE_S):
                pass

        await self._measured("new_lock", hold)

    async def _large_value(self, number: int) -> None:
        value = str(number).encode().ljust(_LARGE_BYTES)
        key = f"{PREFIX}/large"
        async with self._rewriting:
            await self._measured("large_value", lambda: self._client.kv.put(key, value))
            await self._check(f"large_value/{number}", key, value)

    async def _check(self, name: str, key: str, value: bytes) -> None:
        row = await self._retry(lambda: self._client.kv.get(key))
        LEDGER.promise(name, "stored")
        if row is not None and row.value == value:
            LEDGER.effect(name, "stored")
