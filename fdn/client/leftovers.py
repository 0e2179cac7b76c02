"""The claims that a client has given up, until the cluster confirms their end.

Invariants:

- A clean-up is repeated until it is answered. No time limit can replace the answer: a new leader restarts each lease.
- A new claim enters a line only after the client's leftovers have left it. So a retry never counts twice.
- A claim becomes a leftover only after it has entered, so an outage adds no more leftovers than it found claims.
"""

import contextlib
import contextvars
import functools
from collections.abc import Callable
from typing import Final

from fdn.client.port import ClientPort
from fdn.client.signals import Signal
from fdn.client.verbs import Steps
from fdn.coordination.locks.ticket import ClaimWanted
from fdn.errors import DeadlineExceeded, Error
from fdn.repetition import repeat
from fdn.values.backoff import Backoff

__all__ = ("LeftoverClaim",)

_BACKOFF: Final = Backoff(0.05, 0.25)
_GOODBYE_S: Final = 1.0  # for the last attempt of a client that closes
_Lines = dict[tuple[str, str], dict["LeftoverClaim", None]]


class LeftoverClaim:
    """The clean-up of one claim. The steps run under a blocking client's lock.

    Args:
        ending: Ends the claim within the given seconds, or raises the outage. It must be harmless to run twice.
    """

    def __init__(self, port: ClientPort, wanted: ClaimWanted, ending: Callable[[float], Steps[None]]) -> None:
        self._port = port
        self._verbs = port.client._verbs
        self._line = (wanted.kind, wanted.name)
        self._lines = _lines_of(port)
        self._ending = ending
        self._ended = Signal()
        self._is_over = False
        self._is_tended = False  # a task or thread works on it

    @staticmethod
    async def outwait(port: ClientPort, wanted: ClaimWanted, limit_s: float) -> float:
        """Wait until the client's present leftovers have left a line. Return the rest of `limit_s`."""
        ends_at = port.steady() + limit_s
        leftovers = list(_lines_of(port).get((wanted.kind, wanted.name), ()))
        for leftover in leftovers:
            leftover.repeat()  # closing the client has stopped the repetitions
        for leftover in reversed(leftovers):
            if not leftover._is_over and not await port.client._finish(leftover._waiting(ends_at)):
                raise DeadlineExceeded(
                    f"{wanted} was not acquired in time: the cluster has not confirmed the end of an earlier wait",
                    hint="try again, or pass a longer timeout=",
                )
        return ends_at - port.steady() if leftovers else limit_s

    def note(self) -> None:
        """Hold new claims on the line back, and let `close` make an attempt."""
        if self._port.blocks:
            self._port.client._now(self._add)
        else:  # the asyncio client needs no lock
            self._add()

    async def clean_up(self, timeout_s: float) -> None:
        """Make the first attempt. After a failure or an interruption, go on in the background."""
        self._is_tended = True
        self.note()
        try:
            with contextlib.suppress(Error):
                await self._port.client._finish(self.attempt(timeout_s))
        finally:
            self._is_tended = False
            self.repeat()

    def repeat(self) -> None:
        """Make attempts in the background, until one succeeds or the client is closed."""
        if not (self._is_over or self._is_tended or self._port.is_closed()):
            self._is_tended = True
            contextvars.Context().run(self._port.spawn, self._insist)  # it outlives its caller's deadline and trace

    def attempt(self, timeout_s: float) -> Steps[None]:
        """End the claim, and let the waiting claims enter."""
        if self._is_over:
            return
        yield from self._ending(timeout_s)
        self._is_over = True
        self._verbs.farewells.pop(self, None)
        others = self._lines.get(self._line, {})
        others.pop(self, None)
        if not others:
            self._lines.pop(self._line, None)
        self._ended.fire()

    def _add(self) -> None:
        if not self._is_over:
            self._lines.setdefault(self._line, {})[self] = None
            self._verbs.farewells[self] = functools.partial(self.attempt, _GOODBYE_S)

    async def _insist(self) -> None:
        port = self._port

        def goes_on(error: Error) -> bool:
            return port.may_recover(error) and not port.is_closed()

        try:
            with contextlib.suppress(Error):
                if not port.is_closed():
                    await repeat(
                        lambda: port.client._finish(self.attempt(port.timeout_s)), _BACKOFF, when=goes_on, clock=port
                    )
        finally:
            self._is_tended = False

    def _waiting(self, ends_at: float) -> Steps[bool]:
        if not self._is_over:
            yield from self._verbs.sleep(ends_at - self._port.steady(), self._ended)
        self._verbs._check_open()
        return self._is_over


def _lines_of(port: ClientPort) -> _Lines:
    return port.kept(LeftoverClaim, lambda _: {})
