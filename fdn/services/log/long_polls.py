"""The leader's side of long polls. One periodic renewal from a sender keeps all of its long polls open.

`fdn.services.log.leader_requests` is the sender's side.
"""

import asyncio
import contextvars
import functools
from collections.abc import Iterable
from typing import Any, Final

__all__ = ("LONG_POLL_S", "RENEW", "RENEW_S", "LeaderLongPolls")

RENEW: Final = "renew"  # the request that lists a sender's long polls; the reply lists the unknown ones
RENEW_S: Final = 8.0
LONG_POLL_S: Final = 3600.0  # how long a leader keeps a long poll open
_LEASE_S: Final = 2.5 * RENEW_S


class LeaderLongPolls:
    """Cancels the work on a long poll when its sender no longer lists it, or stops renewing."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._open: dict[str, dict[int, asyncio.Future[Any]]] = {}  # by sender and number
        self._leases: dict[str, asyncio.TimerHandle] = {}

    def add(self, sender: str, number: int, work: "asyncio.Future[Any]") -> None:
        """Track the work on a long poll until it is done."""
        self._open.setdefault(sender, {})[number] = work
        work.add_done_callback(functools.partial(self._forget, sender, number))
        if sender not in self._leases:
            self._extend_lease(sender)

    def renew(self, sender: str, numbers: Iterable[int]) -> list[int]:
        """Keep only these long polls of a sender, and cancel its others. Return those that it must send again."""
        wanted, held = set(numbers), self._open.get(sender, {})
        for number in sorted(held.keys() - wanted):
            held[number].cancel()
        if held:
            self._extend_lease(sender)
        return sorted(wanted - held.keys())

    def _extend_lease(self, sender: str) -> None:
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
