"""The client's implementation of `ClaimTicket`: one claim on a lock or queue, driven by system requests.

`fdn.coordination.locks.claims` holds the logic that nodes and clients share: waiting for the claim, and holding it.

Invariants:

- Each claim has a session of its own. So closing that session ends the claim, even if the outcome of a request is
  unknown.
- The requests that enter and leave the wait queue have fixed sequence numbers in that session. Consensus deduplicates
  them, so the port may retry them at another node.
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

_ENTER: Final = 1  # the sequence numbers of a session's requests
_LEAVE: Final = 2
_WITHDRAW: Final = 3


class ClientTicket(ClaimTicket):
    """One claim of a client, with the lease of its session.

    Args:
        limit_s: The time limit for entering the wait queue.
        has_delay: Whether the lease has a lock delay, during which the claim outlives its session.
    """

    lease: ClientLease
    _was_held: bool | None = None
    _may_exist = False  # whether the cluster may have this claim in its wait queue
    _done: bool | None = None  # the `done` argument of the first release; None before it
    _left_as_holder = False
    _is_abandoned = False  # whether the client was closed while the claim waited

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
        if wanted.kind == "queue":  # `close` must withdraw the claim, so that no item goes to a closed client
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
            self.lease.change(Lease.ended)  # only locally, because a request would reopen the client
            if self._may_exist:
                self._leftover().note()
            raise Unreachable(f"this client was closed while it waited for {self.wanted}", closed=True)
        if self.is_released:  # another task or thread has released it through a `ClientClaim`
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
                    # a release lowers the load, so it must get through
                    when=lambda error: isinstance(error, Overloaded),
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
        return contextlib.nullcontext(self.lease.sleep)  # `_pause` already watches for the claim's end all the time

    def _take(self, claim: dict[str, Any] | None) -> bool:
        """Copy the claim's state from a reply. Return whether the claim exists."""
        if claim is not None:
            self.number = claim["claim"]
            self.value = claim["value"]
            self.attempt = claim.get("attempt", 0)
            self.token = claim["token"]
        return claim is not None

    async def _numbered(self, verb: str, sequence: int, timeout: float | None, **fields: Any) -> Any:
        """Send a deduplicated request in the claim's session.

        Return None if the session has ended, and the claim with it.
        """
        try:
            return await self._ask(
                verb, "deduplicated", timeout, session=self.lease.session, sequence=sequence, **fields
            )
        except Conflict as conflict:
            # the wait queue has refused the request; any other conflict means that the session has ended
            if "reason" in conflict.facts:
                raise
        self.lease.change(Lease.ended)
        return None

    async def _leave_line(self, done: bool, timeout: float | None) -> bool:
        """Leave the wait queue, and return whether the claim was still held."""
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
        """Hand the claim to the background cleanup, which retries until the cluster confirms the claim's end."""
        leftover = self._leftover()
        leftover.note()
        leftover.repeat()

    def _ending(self, timeout_s: float) -> Steps[None]:
        """End the claim and its session.

        The requests carry the session's sequence numbers, so they cannot affect a claim in a cluster that was
        bootstrapped anew.
        """
        ask = functools.partial(self._ask_to_end, timeout_s)
        if self._done is not None:
            self._left_as_holder |= bool((yield from ask("leave", sequence=_LEAVE, done=self._done)))
        elif self.wanted.kind == "queue":
            yield from ask("withdraw", sequence=_WITHDRAW)  # this does not count as a delivery attempt of the item
        yield from self.lease.ending("fdn.session.close", timeout_s)
        yield from self._ending_delay(timeout_s)
        self._may_exist = False

    def _ending_delay(self, timeout_s: float) -> Steps[None]:
        """End the lock delay of a claim whose session has ended.

        The delay protects an owner that may still be working under the lock, and this owner is not.
        """
        ask = functools.partial(self._ask_to_end, timeout_s)
        # A live claim with this number would belong to another owner, in a cluster that was bootstrapped anew.
        if self._has_delay and self.number and (yield from ask("wait", wait_s=0.0)) is None:
            yield from ask("leave")

    def _ask_to_end(self, timeout_s: float, verb: str, **fields: Any) -> Steps[Any]:
        line = {"kind": self.wanted.kind, "name": self.wanted.name, "claim": self.number}
        return self.lease.ending(f"fdn.line.{verb}", timeout_s, **line, **fields)

    def _abandoning(self) -> Steps[None]:
        """Return the steps that end a claim that still waits when its client is closed."""
        self._is_abandoned = True
        return self._ending(min(self._limit_s, self._client.timeout))

    def _is_wanted(self) -> bool:
        """Return whether the lease should still be renewed."""
        is_closed = self._service.is_ending() and not self._service.outlives_close
        return self.state is not LeaseState.EXPIRED and not is_closed

    async def _pause(self, seconds: float) -> bool:
        """Wait between two renewals, and return whether the claim still exists.

        A holder uses that time to long-poll for its revocation.
        """
        if self.token:
            return await self.poll("gone", seconds)
        await self.lease.sleep(seconds, lambda: self.token)
        return True
