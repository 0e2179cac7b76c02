"""The client's implementation of `ClaimTicket`: one claim on a lock or queue, driven by system requests.

`fdn.coordination.locks.claims` holds the logic that nodes and clients share: waiting for the claim, and holding it.

Invariants:

- A session has one claim at a time. So closing that session ends the claim, even if the outcome of a request is
  unknown. The session serves another claim only after a reply has proved that this claim is gone.
- The requests that enter and leave the wait queue have fixed sequence numbers, after those of the session's earlier
  claims. Consensus deduplicates them, so the port may retry them at another node.

The client ends a claim in one of three ways:

- `release` leaves the wait queue, and passes the session on. If that fails or is cancelled, a `ClaimCleanup` repeats it
  in the background with the first `done`, and closes the session. `release_in_background` starts that cleanup directly.
- `withdraw` ends a wait. It uses a `ClaimCleanup` if the claim may exist, and otherwise only passes the session on.
- Closing the client runs `_abandon` for a claim that still waits for a queue item. `hand_over` then refuses the hold.

`close` waits for a release or a withdrawal that has begun: see `EndingClaims`.
"""

import contextlib
import contextvars
import functools
from typing import TYPE_CHECKING, Any, Final

from fdn.client.claim_cleanup import ClaimCleanup
from fdn.client.client_operations import Steps
from fdn.client.ending_claims import EndingClaims
from fdn.client.session_lease import SHORT_HOLD_S, ClientLease
from fdn.coordination.job_queue.dead_letter_queue import CONFIRMS_ITEMS
from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket, InterruptibleSleep, lost_hold_error
from fdn.coordination.locks.lease import Lease, LeaseState
from fdn.errors import UNANSWERED, Conflict, Error, Overloaded, Unreachable
from fdn.system_requests.retry import with_retries

if TYPE_CHECKING:
    from fdn.client.claim_service import ClientClaimService

__all__ = ("ClientTicket",)

_ENTER: Final = 1  # the sequence numbers of a claim's requests, counted from `ClientLease.acknowledged`
_LEAVE: Final = 2
_WITHDRAW: Final = 3
_LATE_WITHDRAWAL_S: Final = 0.5  # the caller's wait for a withdrawal in an outage; it then goes on in the background


class ClientTicket(ClaimTicket):
    """One claim of a client, with the lease of its session.

    Args:
        limit_s: The time limit for entering the wait queue.
        has_delay: Whether the lease has a lock delay, during which the claim outlives its session.
    """

    lease: ClientLease
    # The result of `release`; None until a release has finished.
    _was_held: bool | None = None
    _may_exist = False  # whether the cluster may have this claim in its wait queue
    _done: bool | None = None  # the `done` argument of the first release; None withdraws the claim
    # Whether the background cleanup has removed the claim while it was still held.
    _left_as_holder = False
    _was_waiting = False  # whether the claim had no token at the latest wait between two renewals
    _is_abandoned = False  # whether the client was closed while the claim waited

    def __init__(
        self, service: "ClientClaimService", wanted: ClaimSpec, lease: ClientLease, limit_s: float, has_delay: bool
    ) -> None:
        super().__init__(wanted, lease)
        self._service = service
        self._client = service.port.client
        self.taker: object = None  # the task or thread that waits for a queue item
        self._limit_s = limit_s
        self._has_delay = has_delay
        # Takes the last word of an `fdn.line.*` request, its retry safety, and optionally a timeout.
        self._send_request = functools.partial(service.send_request, kind=wanted.kind, name=wanted.name)
        self._ending = service.port.cached_handle(EndingClaims, EndingClaims)
        self.note_worker()
        lease.keep_alive(self._should_renew, self._wait_between_renewals)

    async def enqueue(self, ends_at: float) -> bool:
        wanted = self.spec
        limit_s = await ClaimCleanup.wait_for_pending(self._service.port, wanted, self._limit_s)
        if wanted.kind == "queue":  # `close` must withdraw the claim, so that no item goes to a closed client
            self.keep_back()
            if self._service.is_drained(self.taker):
                raise Unreachable(f"this client was drained while it waited for {self.spec}", closed=True)
            # This `party` promises that the client confirms its item, so an unseen item loses no try.
            if not wanted.party and not wanted.value:
                wanted = wanted._replace(party=CONFIRMS_ITEMS)
        # Set before the request, because the cluster may have the claim even if the request raises.
        self._may_exist = True
        try:
            claim = await self._send_deduplicated("enter", _ENTER, limit_s, **wanted._asdict())
        except UNANSWERED:
            self._limit_s = min(self._limit_s, _LATE_WITHDRAWAL_S)
            raise
        exists = self._may_exist = self._update(claim)
        # A token of 0 means that the claim still waits.
        self.is_unseen = exists and not self.token and wanted.party == CONFIRMS_ITEMS
        return exists

    async def poll(self, until: str, wait_s: float, margin_s: float | None = None) -> bool:
        limit_s = wait_s + (self._client.timeout if margin_s is None else margin_s)
        return self._update(
            await self._send_request("wait", "read", limit_s, claim=self.number, until=until, wait_s=wait_s)
        )

    async def set_value(self, value: bytes) -> bool:
        # `fdn.line.tell` publishes the claim's value.
        if not (exists := await self._send_request("tell", "idempotent", claim=self.number, value=value)):
            self.lease.change(Lease.ended)
        return bool(exists)

    def hand_over(self, hold: object) -> bool:
        self._client._operations.close_hooks.pop(self, None)
        self.taker = None  # a finished task's result must not keep its item alive
        # Without a function, this only wakes the lease's waiters, such as `_wait_between_renewals`.
        self.lease.change()
        return not self._is_abandoned

    async def withdraw(self) -> None:
        self._client._operations.close_hooks.pop(self, None)
        if self._is_abandoned or (self.spec.kind == "queue" and self._service.is_ending()):
            self.lease.change(Lease.ended)  # only locally, because a request would reopen the client
            if self._may_exist and self._service.is_drained(self.taker) and not self._service.is_ending():
                self._clean_up_later()
            elif self._may_exist:
                self._new_cleanup().register()
            raise Unreachable(f"this client was closed while it waited for {self.spec}", closed=True)
        if self.is_released:  # another task or thread has released it through a `ClientClaim`
            raise lost_hold_error(self.spec)
        timeout_s = min(self._limit_s, self._client.timeout)
        with self.ending():
            if self._may_exist:
                await self._new_cleanup().clean_up(timeout_s)
            else:
                await self._end_lease(timeout_s, is_reusable=not self.lease.lease.is_over)

    async def wait_withdrawn(self, ends_at: float) -> None:
        port = self._service.port
        await ClaimCleanup.wait_for_pending(port, self.spec, ends_at - port.steady())

    async def release(self, done: bool, timeout: float | None = None) -> bool:
        if self._was_held is not None:
            return self._was_held
        with self.ending():
            self.is_released = True
            self._done = done if self._done is None else self._done
            was_valid = bool(self.token) and self.state is not LeaseState.EXPIRED
            self.lease.change(Lease.ended)
            try:
                was_held = await with_retries(
                    lambda: self._leave_queue(done, timeout),
                    # a release lowers the load, so it must get through
                    when=lambda error: isinstance(error, Overloaded),
                    limit_s=timeout or self._client.timeout,
                    clock=self._service.port,
                )
            except BaseException:
                self._clean_up_later()
                raise
            is_reusable = bool(was_held)  # a waiter's release may have overtaken its entry
            if was_held is None:
                # A session that expires during a slow release takes the first reply with it. The hold has then lasted
                # until its release. Only a queue's item may have missed its `done`.
                was_held = was_valid and self.lease.has_run_out and self.spec.kind != "queue"
            self._was_held = was_held or self._left_as_holder
            await self._end_lease(timeout or self._client.timeout, is_reusable=is_reusable)
        return self._was_held

    def release_in_background(self, *, done: bool = False, is_unseen: bool = False) -> None:
        self._client._operations.close_hooks.pop(self, None)
        if not self.is_released:
            self.is_released = self.is_over = True
            self._done = None if is_unseen else done
            self._clean_up_later()

    def release_from_finalizer(self) -> None:
        port = self._service.port

        async def release() -> None:
            self.release_in_background()

        def start(_: None) -> None:
            if not port.is_closed():  # a request would reopen the client, whose leases expire by themselves
                contextvars.Context().run(port.spawn, release)  # a blocking client holds its lock here

        self._client._from_finalizer(start, None)

    def watched(self) -> contextlib.AbstractContextManager[InterruptibleSleep]:
        # `_wait_between_renewals` already watches for the claim's end
        return contextlib.nullcontext(self.lease.sleep)

    def keep_back(self) -> None:
        self.taker = self._client._sender_id()
        self._client._operations.close_hooks[self] = self._abandon

    def note_worker(self) -> None:
        self._ending.note_user(self)

    def ending(self) -> contextlib.AbstractContextManager[None]:
        return self._ending.running()

    def _update(self, claim: dict[str, Any] | None) -> bool:
        """Copy the claim's state from a reply. Return whether the claim exists."""
        if claim is not None:
            self.number = claim["claim"]
            self.value = claim["value"]
            self.attempt = claim["attempt"]
            self.token = claim["token"]
        return claim is not None

    def _numbers(self, sequence: int) -> dict[str, int]:
        """Return the fields that number a request. They also let consensus forget the replies of earlier claims."""
        return {"sequence": self.lease.acknowledged + sequence, "acknowledged": self.lease.acknowledged}

    async def _send_deduplicated(self, verb: str, sequence: int, timeout: float | None, **fields: Any) -> Any:
        """Send a deduplicated request in the claim's session.

        Return None if the session has ended, and the claim with it.
        """
        try:
            return await self._send_request(
                verb, "deduplicated", timeout, session=self.lease.session, **self._numbers(sequence), **fields
            )
        except Conflict as conflict:
            # the wait queue has refused the request; any other conflict means that the session has ended
            if "reason" in conflict.facts:
                raise
        self.lease.change(Lease.ended)
        return None

    async def _leave_queue(self, done: bool, timeout: float | None) -> bool | None:
        """Leave the wait queue. Return whether the claim was still held, or None if its session has ended."""
        was_held = await self._send_deduplicated("leave", _LEAVE, timeout, claim=self.number, done=done)
        # The session has ended, but its lock delay may still block the lock.
        if was_held is None:
            await self._client._await_steps(self._end_lock_delay(timeout or self._client.timeout))
            return None
        return bool(was_held)

    async def _end_lease(self, timeout_s: float, *, is_reusable: bool) -> None:
        """Pass the session on, or close it. After a failure, it expires by itself."""
        with contextlib.suppress(Error):
            if not (is_reusable and self._service.port.run_locked(lambda: self.lease.pass_on(_WITHDRAW))):
                await self._client._await_steps(self.lease.send_end_request("fdn.session.close", timeout_s))

    def _new_cleanup(self) -> ClaimCleanup:
        return ClaimCleanup(self._service.port, self.spec, self._end_claim)

    def _clean_up_later(self) -> None:
        """Hand the claim to the background cleanup, which retries until the cluster confirms the claim's end."""
        cleanup = self._new_cleanup()
        cleanup.register()
        cleanup.retry_in_background()

    def _end_claim(self, timeout_s: float) -> Steps[None]:
        """End the claim and its session.

        The requests carry the session's sequence numbers, so they cannot affect a claim in a cluster that was
        bootstrapped anew.
        """
        send = functools.partial(self._send_end_request, timeout_s)
        if self._done is not None:
            self._left_as_holder |= bool((yield from send("leave", **self._numbers(_LEAVE), done=self._done)))
        elif self.spec.kind == "queue":
            yield from send("withdraw", **self._numbers(_WITHDRAW))  # this costs the item no delivery attempt
        elif self.spec.kind == "barrier" and not self.number:
            self.number = (yield from send("withdraw", **self._numbers(_WITHDRAW))) or 0
        yield from self.lease.send_end_request("fdn.session.close", timeout_s)
        yield from self._end_lock_delay(timeout_s)
        self._may_exist = False

    def _end_lock_delay(self, timeout_s: float) -> Steps[None]:
        """End the lock delay of a claim whose session has ended.

        The delay protects an owner that may still be working under the lock, and this owner is not.
        """
        send = functools.partial(self._send_end_request, timeout_s)
        # A live claim with this number would belong to another owner, in a cluster that was bootstrapped anew.
        if self._has_delay and self.number and (yield from send("wait", wait_s=0.0)) is None:
            yield from send("leave")

    def _send_end_request(self, timeout_s: float, method: str, **fields: Any) -> Steps[Any]:
        claim_fields = {"kind": self.spec.kind, "name": self.spec.name, "claim": self.number}
        return self.lease.send_end_request(f"fdn.line.{method}", timeout_s, **claim_fields, **fields)

    def _abandon(self) -> Steps[None]:
        """Return the steps that end a claim that still waits when its client is closed."""
        self._is_abandoned = True
        return self._end_claim(min(self._limit_s, self._client.timeout))

    def _should_renew(self) -> bool:
        """Return whether the lease should still be renewed."""
        is_closed = self._service.is_ending() and not self._service.outlives_close
        return self.state is not LeaseState.EXPIRED and not is_closed

    async def _wait_between_renewals(self, seconds: float) -> bool:
        """Wait between two renewals, and return whether the claim still exists.

        A holder uses that time to long-poll for its revocation. A former waiter first holds for `SHORT_HOLD_S`.
        """
        was_waiting, self._was_waiting = self._was_waiting, not self.token
        if self._was_waiting:  # skip the sleep if the claim has been granted meanwhile
            await self.lease.sleep(seconds, lambda: self.token)
        elif was_waiting:
            await self.lease.sleep(min(seconds, SHORT_HOLD_S))
        else:
            return await self.poll("gone", seconds, self.lease.reply_margin_s())
        return True
