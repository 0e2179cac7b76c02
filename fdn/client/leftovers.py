"""Background cleanup of the claims that a client has abandoned, until the cluster confirms their end.

A claim is abandoned when its wait is cancelled or times out, or when its release fails. It may then still be in its
wait queue.

Invariants:

- A cleanup is retried until it gets a reply. Waiting for the TTL cannot replace the reply, because a new leader
  restarts each lease.
- A new claim enters a wait queue only after the client's abandoned claims have left it. So an acquisition that the
  program retries never counts twice.
- Only a claim that has tried to enter needs a cleanup. So an outage adds no more cleanups than there were claims when
  it began.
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
_GOODBYE_S: Final = 1.0  # the timeout of the last attempt, which `close` makes
_Lines = dict[tuple[str, str], dict["LeftoverClaim", None]]


class LeftoverClaim:
    """The cleanup of one abandoned claim. Its steps run under a blocking client's lock.

    Args:
        ending: Ends the claim within the given seconds, or raises the outage's error. It must be idempotent.
    """

    def __init__(self, port: ClientPort, wanted: ClaimWanted, ending: Callable[[float], Steps[None]]) -> None:
        self._port = port
        self._verbs = port.client._verbs
        self._line = (wanted.kind, wanted.name)
        self._lines = _lines_of(port)
        self._ending = ending
        self._ended = Signal()
        self._is_over = False
        self._is_tended = False  # whether a task or thread is making attempts

    @staticmethod
    async def outwait(port: ClientPort, wanted: ClaimWanted, limit_s: float) -> float:
        """Wait for the client's pending cleanups in the wait queue of `wanted`. Return the rest of `limit_s`.

        Raises:
            DeadlineExceeded: A cleanup has not finished within `limit_s`.
        """
        ends_at = port.steady() + limit_s
        leftovers = list(_lines_of(port).get((wanted.kind, wanted.name), ()))
        for leftover in leftovers:
            leftover.repeat()  # restarts the retries, in case a `close` of the client has stopped them
        for leftover in reversed(leftovers):
            if not leftover._is_over and not await port.client._finish(leftover._waiting(ends_at)):
                raise DeadlineExceeded(
                    f"{wanted} was not acquired in time: the cluster has not confirmed the end of an earlier wait",
                    hint="try again, or pass a longer timeout=",
                )
        return ends_at - port.steady() if leftovers else limit_s

    def note(self) -> None:
        """Register the cleanup, so that new claims on its wait queue wait for it, and `close` makes an attempt."""
        if self._port.blocks:
            self._port.client._now(self._add)
        else:  # the asyncio client needs no lock
            self._add()

    async def clean_up(self, timeout_s: float) -> None:
        """Make the first attempt. After a failure or an interruption, retry in the background."""
        self._is_tended = True
        self.note()
        try:
            with contextlib.suppress(Error):
                await self._port.client._finish(self.attempt(timeout_s))
        finally:
            self._is_tended = False
            self.repeat()

    def repeat(self) -> None:
        """Retry in the background, until an attempt succeeds or the client is closed."""
        if not (self._is_over or self._is_tended or self._port.is_closed()):
            self._is_tended = True
            # in an empty context, because the retries outlive their caller's deadline and trace
            contextvars.Context().run(self._port.spawn, self._insist)

    def attempt(self, timeout_s: float) -> Steps[None]:
        """End the claim, unregister the cleanup, and wake the new claims that wait for it."""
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
    """Return the client's pending cleanups, by the kind and name of their wait queue."""
    return port.kept(LeftoverClaim, lambda _: {})
