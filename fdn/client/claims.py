"""The steps of a client's claim, as system requests. `fdn.coordination.locks.claims` holds the waits and holds.

Each claim has a session of its own, so closing that session ends the claim, whatever became of its requests.
The requests that enter and leave the line have numbers in that session, so the port may repeat them at another node.
"""

import contextlib
import functools
from typing import TYPE_CHECKING, Any, Final

from fdn.client.lease import ClientLease
from fdn.client.leftovers import LeftoverClaim
from fdn.client.verbs import Steps
from fdn.coordination.job_queue.failed_items import CONFIRMS_ITEMS
from fdn.coordination.locks.lease import Lease, LeaseState
from fdn.coordination.locks.ticket import ClaimTicket, ClaimWanted, Pause, lost
from fdn.errors import Conflict, Error, Overloaded, Unreachable
from fdn.repetition import repeat

if TYPE_CHECKING:
    from fdn.client.claim_service import ClientClaimService

__all__ = ("ClientTicket",)

_ENTER: Final = 1  # the numbers of a session's requests
_LEAVE: Final = 2
_WITHDRAW: Final = 3


class ClientTicket(ClaimTicket):
    """A claim on a client's session.

    Args:
        limit_s: The time limit for entering the line.
        has_delay: Whether the lease has a lock delay, in which the claim outlives its session.
    """

    lease: ClientLease
    _was_held: bool | None = None
    _may_exist = False  # the line may have this claim
    _done: bool | None = None  # the argument of the first release
    _left_as_holder = False
    _is_abandoned = False  # the client was closed while the claim waited

    def __init__(
        self, service: "ClientClaimService", wanted: ClaimWanted, lease: ClientLease, limit_s: float, has_delay: bool
    ) -> None:
        super().__init__(wanted, lease)
        self._service = service
        self._client = service.port.client
        self._limit_s = limit_s
        self._has_delay = has_delay
        self._ask = functools.partial(service.ask, kind=wanted.kind, name=wanted.name)
        lease.keep(self._is_wanted, self._pause)

    async def join(self, ends_at: float) -> bool:
        wanted = self.wanted
        limit_s = await LeftoverClaim.outwait(self._service.port, wanted, self._limit_s)
        if wanted.kind == "queue":  # no item may go to the claim of a closed client
            self._client._verbs.farewells[self] = self._abandoning
            if not wanted.party and not wanted.value:
                wanted = wanted._replace(party=CONFIRMS_ITEMS)
        self._may_exist = True
        exists = self._may_exist = self._take(await self._numbered("enter", _ENTER, limit_s, **wanted._asdict()))
        self.is_unseen = exists and not self.token and wanted.party == CONFIRMS_ITEMS
        return exists

    async def poll(self, until: str, wait_s: float) -> bool:
        limit_s = wait_s + self._client.timeout
        return self._take(await self._ask("wait", "read", limit_s, claim=self.number, until=until, wait_s=wait_s))

    async def tell(self, value: bytes) -> bool:
        if not (exists := await self._ask("tell", "idempotent", claim=self.number, value=value)):
            self.lease.change(Lease.ended)
        return bool(exists)

    def hand_over(self, hold: object) -> bool:
        self._client._verbs.farewells.pop(self, None)
        self.lease.change()
        return not self._is_abandoned

    async def withdraw(self) -> None:
        self._client._verbs.farewells.pop(self, None)
        if self._is_abandoned or (self.wanted.kind == "queue" and self._service.is_ending()):
            self.lease.change(Lease.ended)  # a request would reopen the client
            if self._may_exist:
                self._leftover().note()
            raise Unreachable(f"this client was closed while it waited for {self.wanted}", closed=True)
        if self.is_released:  # by another task or thread, through a `ClientClaim`
            raise lost(self.wanted)
        timeout_s = min(self._limit_s, self._client.timeout)
        if self._may_exist:
            await self._leftover().clean_up(timeout_s)
        else:
            await self._close_session(timeout_s)

    async def release(self, done: bool, timeout: float | None = None) -> bool:
        if self._was_held is None:
            self.is_released = True
            self._done = done if self._done is None else self._done
            self.lease.change(Lease.ended)
            try:
                was_held = await repeat(
                    lambda: self._leave_line(done, timeout),
                    when=lambda error: isinstance(error, Overloaded),  # a release takes load away, so it must pass
                    limit_s=timeout or self._client.timeout,
                    clock=self._service.port,
                )
            except BaseException:
                self._clean_up_later()
                raise
            self._was_held = was_held or self._left_as_holder
            await self._close_session(timeout or self._client.timeout)
        return self._was_held

    def leave(self) -> None:
        if not self.is_released:
            self.is_released = self.is_over = True
            self._done = False
            self._clean_up_later()

    def watched(self) -> contextlib.AbstractContextManager[Pause]:
        return contextlib.nullcontext(self.lease.sleep)  # `_pause` watches all the time

    def _take(self, claim: dict[str, Any] | None) -> bool:
        if claim is not None:
            self.number = claim["claim"]
            self.value = claim["value"]
            self.attempt = claim.get("attempt", 0)
            self.token = claim["token"]
        return claim is not None

    async def _numbered(self, verb: str, sequence: int, timeout: float | None, **fields: Any) -> Any:
        """Send a request of the claim's session. Return None if the session has ended, and the claim with it."""
        try:
            return await self._ask(
                verb, "deduplicated", timeout, session=self.lease.session, sequence=sequence, **fields
            )
        except Conflict as conflict:
            if "reason" in conflict.facts:  # the line has refused the request
                raise
        self.lease.change(Lease.ended)
        return None

    async def _leave_line(self, done: bool, timeout: float | None) -> bool:
        was_held = await self._numbered("leave", _LEAVE, timeout, claim=self.number, done=done)
        if was_held is None:
            await self._client._finish(self._ending_delay(timeout or self._client.timeout))
        return bool(was_held)

    async def _close_session(self, timeout_s: float) -> None:
        """Close a session that has no claim. After a failure, it expires by itself."""
        with contextlib.suppress(Error):
            await self._client._finish(self.lease.ending("fdn.session.close", timeout_s))

    def _leftover(self) -> LeftoverClaim:
        return LeftoverClaim(self._service.port, self.wanted, self._ending)

    def _clean_up_later(self) -> None:
        leftover = self._leftover()
        leftover.note()
        leftover.repeat()

    def _ending(self, timeout_s: float) -> Steps[None]:
        """End the claim and its session. The requests have numbers, so they cannot hit a claim of a later cluster."""
        ask = functools.partial(self._ask_to_end, timeout_s)
        if self._done is not None:
            self._left_as_holder |= bool((yield from ask("leave", sequence=_LEAVE, done=self._done)))
        elif self.wanted.kind == "queue":
            yield from ask("withdraw", sequence=_WITHDRAW)  # this costs the item no try
        yield from self.lease.ending("fdn.session.close", timeout_s)
        yield from self._ending_delay(timeout_s)
        self._may_exist = False

    def _ending_delay(self, timeout_s: float) -> Steps[None]:
        """End the lock delay of a claim whose session has ended, because its owner does not work under it."""
        ask = functools.partial(self._ask_to_end, timeout_s)
        # A living claim with this number belongs to another owner, in a cluster that has begun anew.
        if self._has_delay and self.number and (yield from ask("wait", wait_s=0.0)) is None:
            yield from ask("leave")

    def _ask_to_end(self, timeout_s: float, verb: str, **fields: Any) -> Steps[Any]:
        line = {"kind": self.wanted.kind, "name": self.wanted.name, "claim": self.number}
        return self.lease.ending(f"fdn.line.{verb}", timeout_s, **line, **fields)

    def _abandoning(self) -> Steps[None]:
        self._is_abandoned = True
        return self._ending(min(self._limit_s, self._client.timeout))

    def _is_wanted(self) -> bool:
        is_closed = self._service.is_ending() and not self._service.outlives_close
        return self.state is not LeaseState.EXPIRED and not is_closed

    async def _pause(self, seconds: float) -> bool:
        """Pass the time between two renewals. A holder meanwhile watches for its revocation."""
        if self.token:
            return await self.poll("gone", seconds)
        await self.lease.sleep(seconds, lambda: self.token)
        return True
