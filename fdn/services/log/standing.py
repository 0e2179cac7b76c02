"""The leader's side of standing requests: long polls that one heartbeat of their sender keeps open together."""

import asyncio
import contextvars
import functools
from collections.abc import Iterable
from typing import Any, Final

__all__ = ("RENEW", "RENEW_S", "STANDING_S", "StandingRequests")

RENEW: Final = "renew"  # lists the numbers of the sender's standing requests; the answer lists the unknown ones
RENEW_S: Final = 8.0
STANDING_S: Final = 3600.0  # for which a leader keeps a standing request
_LEASE_S: Final = 2.5 * RENEW_S


class StandingRequests:
    """Cancels the work on a standing request when its sender gives it up, or falls silent."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._open: dict[str, dict[int, asyncio.Future[Any]]] = {}  # by sender and number
        self._leases: dict[str, asyncio.TimerHandle] = {}

    def add(self, sender: str, number: int, work: "asyncio.Future[Any]") -> None:
        """Watch the work on a request until it is done."""
        self._open.setdefault(sender, {})[number] = work
        work.add_done_callback(functools.partial(self._forget, sender, number))
        if sender not in self._leases:
            self._prolong(sender)

    def renew(self, sender: str, numbers: Iterable[int]) -> list[int]:
        """Keep only these requests of a sender. Return those that it must send again."""
        wanted, held = set(numbers), self._open.get(sender, {})
        for number in sorted(held.keys() - wanted):
            held[number].cancel()
        if held:
            self._prolong(sender)
        return sorted(wanted - held.keys())

    def _prolong(self, sender: str) -> None:
        if (former := self._leases.get(sender)) is not None:
            former.cancel()
        self._leases[sender] = self._loop.call_later(_LEASE_S, self.renew, sender, (), context=contextvars.Context())

    def _forget(self, sender: str, number: int, work: object) -> None:
        held = self._open.get(sender, {})
        if held.get(number) is work:
            del held[number]
            if not held:
                del self._open[sender]
                self._leases.pop(sender).cancel()
