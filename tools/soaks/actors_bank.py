"""The bank of `soak actors`: random transfers between accounts, many of them refused. The sum must stay constant."""

import asyncio
import collections
import itertools
import random
import time
from typing import Any, Final

import fdn
from tools.soaks.actors_app import OPENING_CENTS, Account, deliver

__all__ = ("BankSoak",)

_ACCOUNTS: Final = 20
_CALLERS: Final = 4
_PAUSE_S: Final = 0.05
_DELIVERY_S: Final = 120.0


class BankSoak:
    """Keeps its own record of each transfer's answer, and compares it with the accounts at the end."""

    def __init__(self, client: fdn.Client, seed: int) -> None:
        self._client, self._rng, self._numbers = client, random.Random(seed), itertools.count()
        self._answers: dict[str, set[str]] = {"accepted": set(), "refused": set(), "unknown": set()}
        self._is_over = False
        self._traffic = asyncio.gather(*(self._transfer() for _ in range(_CALLERS)))

    async def finish(self) -> dict[str, Any]:
        """End the transfers, wait for their credits, and return the figures."""
        self._is_over = True
        await self._traffic
        ends_at = time.monotonic() + _DELIVERY_S
        while True:
            books = [await self._client.actor(Account, key).books() for key in range(_ACCOUNTS)]
            debited = collections.Counter(it for each in books for it in each.debited)
            credited = {it for each in books for it in each.credited}
            if credited >= debited.keys() or time.monotonic() > ends_at:
                break
            await asyncio.sleep(1.0)
        states = [(await self._client.actors.show(Account, key)).state or {} for key in range(_ACCOUNTS)]
        return {
            **{f"transfers_{answer}": len(found) for answer, found in self._answers.items()},
            "sum_changed_cents": abs(sum(it.cents for it in books) - _ACCOUNTS * OPENING_CENTS),
            "transfers_lost": len((self._answers["accepted"] | debited.keys()) - credited),
            "transfers_doubled": debited.total() - len(debited),
            "transfers_failed": len(await self._client.tasks.list(deliver, state="failed")),
            "refused_but_booked": len(self._answers["refused"] & debited.keys()),
            "new_field_after_roll_back": sum(it.get("transfers", 0) for it in states),
        }

    async def _transfer(self) -> None:
        while not self._is_over:
            source, target = self._rng.sample(range(_ACCOUNTS), 2)
            reference, cents = f"t{(number := next(self._numbers))}", self._rng.randint(1, OPENING_CENTS)
            account = self._client.actor(Account, source, id=reference if number % 2 else "")
            try:
                await account.transfer(reference, str(target), cents)
                answer = "accepted"
            except fdn.Error as error:
                answer = "refused" if getattr(error, "remote_type", "") == "ValueError" else "unknown"
            self._answers[answer].add(reference)
            await asyncio.sleep(_PAUSE_S)
