"""Barriers: a barrier blocks its participants until all of them have arrived.

A round can count a participant whose wait is just failing, or whose lease ends before it learns of the round. The other
participants then pass. If this participant entered again, it would stay one round behind them. So before each further
entry it asks the cluster whether its last claim was admitted, and if so it passes that round.
"""

import functools
from typing import Final

from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket
from fdn.coordination.locks.claimable import Claimable
from fdn.coordination.locks.claims import ClaimService, Hold
from fdn.errors import Conflict, DeadlineExceeded, Error
from fdn.system_requests.retry import with_retries
from fdn.values.durations import Duration, to_seconds

__all__ = ("Barrier",)

_WITHDRAWAL_S: Final = 0.5  # how long a wait that has timed out awaits the end of its claim
_FAILED_MAX: Final = 4096  # the failed waits that one node or client remembers for their retry


class Barrier(Claimable):
    """A reusable barrier that blocks until `parties` participants have arrived.

    ```python
    barrier = node.barrier("phase", 3, party="worker-1")
    await barrier.wait()              # until three are there
    async with barrier as meeting:    # also waits for all participants at the end of the block
        ...
    ```

    Each round has an increasing number, its `token`. A returning participant waits until the previous round is empty. A
    waiting participant does not count while it is disconnected or dead, and keeps its place for `ttl`. A participant
    that dies inside counts as having left after `ttl`.
    """

    _KIND = "barrier"

    async def wait(self, *, timeout: Duration | None = None) -> int:
        """Wait until all participants have arrived, and return the number of the round.

        If a round has counted a wait that failed, the participant's next wait within `ttl` returns that round.

        Args:
            timeout: The longest wait. None uses the barrier's timeout, which is the node's or client's by default.

        Raises:
            DeadlineExceeded: Participants were missing after `timeout`. The caller stops counting as arrived.
        """
        limit_s = self._timeout if timeout is None else to_seconds("timeout", timeout)
        arrival = _Arrival(self._claim_service, self._spec)
        try:
            hold = await arrival.acquire(self._ttl, limit_s)
        except Conflict, DeadlineExceeded:
            if token := await arrival.settle():
                return token
            raise
        assert hold is not None
        try:
            await hold.release()
        except Error:
            pass  # the claim is released later; the other participants have gone on, so this one does too
        except BaseException:
            arrival.note_failed()
            raise
        return hold.token

    async def _acquire(self, spec: ClaimSpec, timeout: float | None) -> Hold | None:
        hold = await _Arrival(self._claim_service, spec).acquire(self._ttl, timeout)
        if hold is not None:
            hold._on_exit = self.end
        return hold

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """Leave the barrier. Without `error`, wait until all participants have left.

        Raises:
            DeadlineExceeded: Participants were still inside after the barrier's timeout.
        """
        await super().end(hold, error)
        if error is None:
            await self._claim_service.wait_left(self._spec, hold.token, self._timeout)


class _Arrival:
    """One wait at a barrier. It continues a failed wait of the same participant, if its node or client has one."""

    def __init__(self, service: ClaimService, spec: ClaimSpec) -> None:
        self._service = service
        self._spec = spec
        # By the last ticket of a failed wait: the time until which a wait counts as its retry.
        self._failed: dict[ClaimTicket, float] = service.port.cached_handle(_Arrival, lambda _: {})
        self._closes = service.closes()  # after a further close, a request would reopen the client
        self._last: ClaimTicket | None = None
        self._round = 0  # the round that has counted an ended claim, once `_before_entry` has found it

    async def acquire(self, ttl: float | None, timeout: float | None) -> Hold | None:
        """Wait for admission. Raise `Conflict` if a round has counted a claim that has ended."""
        self._last = self._take_failed()
        try:
            return await self._service.acquire_claim(self._spec, ttl, 0.0, timeout, self._before_entry)
        except BaseException:
            self.note_failed()
            raise

    async def settle(self) -> int:
        """After a failed `acquire`, return the round that has counted the wait. Return 0 for none, or if unknown."""
        if self._last is None or self._service.closes() != self._closes or self._failed.pop(self._last, None) is None:
            return self._round
        try:
            return await self._round_of(self._last, self._service.ends_at(_WITHDRAWAL_S))
        except BaseException as error:
            self.note_failed()
            if not isinstance(error, Error):
                raise
        return 0

    async def _before_entry(self, ticket: ClaimTicket, ends_at: float) -> None:
        if self._last is not None and (token := await self._round_of(self._last, ends_at)):
            self._round = token
            raise Conflict(
                f"{self._spec} has counted this participant in round {token}, but its claim has ended",
                hint="the other participants have passed; go on with the next round, or pass a longer ttl= or timeout=",
                reason="lost",
            )
        self._last = ticket

    async def _round_of(self, ticket: ClaimTicket, ends_at: float) -> int:
        """Return the round that has admitted a withdrawn claim, or 0."""
        if not ticket.token:
            await ticket.wait_withdrawn(ends_at)
            if ticket.number:
                port = self._service.port
                # The claim has ended, so the first reply is final.
                poll = functools.partial(ticket.poll, "held", _WITHDRAWAL_S)
                await with_retries(poll, when=port.may_recover, limit_s=ends_at - port.steady(), clock=port)
        return ticket.token

    def note_failed(self) -> None:
        """Remember the last claim, for the retry of this wait."""
        if self._last is None or self._round:
            return
        self._failed[self._last] = self._service.port.steady() + self._last.lease.lease.ttl_s
        for oldest in list(self._failed)[:-_FAILED_MAX]:
            self._failed.pop(oldest, None)

    def _take_failed(self) -> ClaimTicket | None:
        """Return the ticket of this participant's failed wait, and forget old tickets. One thread pops each ticket."""
        now = self._service.port.steady()
        for ticket, until in self._failed.copy().items():
            is_own = (ticket.spec.name, ticket.spec.party) == (self._spec.name, self._spec.party)
            if until < now:
                self._failed.pop(ticket, None)
            elif is_own and self._failed.pop(ticket, None) is not None:
                return ticket
        return None
