"""The node's implementation of `ClaimService` and `ClaimTicket`: how its claims reach consensus.

A *claim* is a place in the wait queue of a lock or similar primitive, and its *ticket* is the owner's state of it. A
claim's token is 0 while it waits, positive while it holds, and negative during a lock delay.

Claims with the same `ttl` and lock delay share a lease, which outlives each of them. An abandoned claim would therefore
never expire. So an operation that adds or removes a claim must complete even without a waiting caller. A claim that is
granted too late is released when its reply arrives.

A ticket adds 1 to `lease.users`, which keeps the lease renewed. Either `withdraw` or the first `_release` subtracts it;
`ClaimService.acquire_claim` withdraws every ticket that it does not return in a hold.

A claim that nobody awaits, but that may still exist, is a *leftover*. The node's new claims on that wait queue wait for
it, so that they never queue behind it. Each leftover ends in `_on_removed`:

- The caller gave up during `AddClaim`: `_undo` awaits the result, and calls `_abandon` if a claim was made.
- The caller gave up later: `_abandon` sends `RemoveClaim`.
- A release was not awaited to its end: its `RemoveClaim` continues.
"""

import asyncio
import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fdn.consensus.claims import UNSEEN, AddClaim, Claim, ClaimKind, ClaimOperation, RemoveClaim, SetClaimValue
from fdn.coordination.job_queue.dead_letter_queue import RETRY_CHECK_S
from fdn.coordination.job_queue.queue_consumers import QueueConsumers
from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket, InterruptibleSleep
from fdn.coordination.locks.claims import ClaimService
from fdn.coordination.locks.leak_watch import watch_for_leak
from fdn.coordination.locks.lease import HeldLease, LeaseState
from fdn.coordination.requests.loop_bridge import ConsensusBridge
from fdn.coordination.requests.messages import (
    ConsensusReply,
    ConsensusRequestKind,
    LineShown,
    WaitCondition,
    WaitQueueReply,
    WaitQueueRequest,
)
from fdn.coordination.requests.time_limit import before_deadline
from fdn.errors import Conflict, Error, Overloaded
from fdn.scopes.background import start_task
from fdn.scopes.context import current_scope
from fdn.system_requests.typed import Port
from fdn.values.entropy import wall_ms

__all__ = ("NodeClaimService",)

_QUEUES_MAX: Final = 4096  # the number of job queues whose last check for retries is remembered
# The timeout of an operation that must complete without a waiting caller. The lease ends long before.
_BACKGROUND_TIMEOUT_S: Final = 3600.0
_REFUSED_BACKOFF_S: Final = 0.1  # before the retry of a release that an overloaded node has refused
_LEAK_CHECKED_KINDS: Final = frozenset({"lock", "semaphore", "queue"})  # checked for leaks; leadership is meant to last
_KINDS: Final = {kind.value: kind for kind in ClaimKind}
_encode = msgspec.msgpack.Encoder().encode


class NodeClaimService(ClaimService):
    """The claims of one node. It belongs to the node's loop.

    Args:
        check: Raises if the node cannot be used now, or on this thread.
        ttl_s: The default length of a lease.
        hold_warn_s: Seconds after which an unreleased hold is logged; 0 for never.
    """

    WAIT_S = 10.0

    def __init__(
        self, port: Port, bridge: ConsensusBridge, check: Callable[[], None], ttl_s: float, hold_warn_s: float
    ) -> None:
        super().__init__(port)
        self.bridge = bridge
        self.hold_warn_s = hold_warn_s
        self.timeout_s = port.timeout_s
        self.consumers = QueueConsumers()
        self.requested_ms = 0  # the time of the latest claim; strictly increasing
        # By wait queue: one future for each abandoned claim, which resolves when that claim is gone.
        self.leftovers: dict[tuple[ClaimKind, str], set[asyncio.Future[None]]] = {}
        self._check = check
        self._ttl_s = ttl_s
        # By TTL and lock delay. This cache saves a request to the control plane's `LeaseKeeper`.
        self._leases: dict[tuple[float, float], HeldLease] = {}
        self._checked_at: dict[str, float] = {}  # by job queue

    def ends_at(self, timeout: float | None) -> float:
        """Return the end of a wait, which also ends with the deadline of the running code."""
        self._check()
        ends_at = super().ends_at(before_deadline(self.timeout_s if timeout is None else timeout))
        scope = current_scope()
        return min(ends_at, scope.deadline_at) if scope is not None and scope.deadline_at else ends_at

    async def _new_ticket(self, spec: ClaimSpec, ttl: float | None, delay: float, ends_at: float) -> ClaimTicket | None:
        if spec.kind == "queue" and self.is_ending():
            return None
        terms = (self._ttl_s if ttl is None else ttl, delay)
        lease = self._leases.get(terms)
        if lease is None or lease.state is not LeaseState.SAFE:
            lease = self._leases[terms] = await self.bridge.take_lease(*terms, ends_at - self.port.steady())
        return (_ItemTicket if spec.kind == "queue" else _NodeTicket)(self, spec, lease)

    def is_ending(self) -> bool:
        return not self.consumers.may_take()

    async def execute(self, operation: ClaimOperation, timeout: float | None = None) -> Any:
        return (await self.bridge.execute(operation, self.ends_at(timeout) - self.port.steady())).result

    async def postpone(self, name: str, value: bytes) -> None:
        await self.bridge.postpone(name, value, self.ends_at(None) - self.port.steady())

    async def inspect(self, kind: str, name: str = "", timeout: float | None = None) -> tuple[LineShown, ...]:
        limit_s = timeout or self.ends_at(None) - self.port.steady()
        return (await self._request(WaitQueueRequest(_KINDS[kind], name), limit_s)).lines

    async def poll_queue(self, spec: ClaimSpec, until: str, number: int, wait_s: float) -> WaitQueueReply:
        if until == "changed":  # an observer ends with its node, but a holder may wait while its node stops
            self._check()
        request = WaitQueueRequest(_KINDS[spec.kind], spec.name, WaitCondition[until.upper()], number, wait_s)
        # A long poll gets the usual timeout on top of its wait.
        return await self._request(request, wait_s and wait_s + self.timeout_s)

    async def check_retries(self, name: str, wait_s: float = 0.0) -> None:
        """Start the retry of a job queue's failed items if it is due, and wait up to `wait_s` for it."""
        now = self.port.steady()
        if now >= self._checked_at.get(name, now - RETRY_CHECK_S) + RETRY_CHECK_S / 2:
            if len(self._checked_at) >= _QUEUES_MAX:
                self._checked_at.clear()
            self._checked_at[name] = now
            await self.bridge.check_retries(name, wait_s)

    async def _request(self, request: WaitQueueRequest, limit_s: float) -> WaitQueueReply:
        reply = await self.bridge.send_request(
            # `LINE` is a request about a wait queue. 0.5 keeps only half of the reserve before the deadline, as the
            # wait is shortened already.
            ConsensusRequestKind.LINE,
            _encode(request),
            before_deadline(limit_s, 0.5),
        )
        assert isinstance(reply.result, WaitQueueReply)
        return reply.result


class _NodeTicket(ClaimTicket):
    """A claim of this node.

    Its operations go through `ConsensusBridge`, and continue after their caller has given up.
    """

    _release_reply: "asyncio.Future[ConsensusReply]"  # the reply to the release, once that has begun
    _leftover: "asyncio.Future[None] | None" = None  # set while an abandoned claim may still exist
    _is_removed = False
    # Stops the check for a leaked hold. `bool` is a function that does nothing.
    _end_watch: Callable[[], object] = bool

    def __init__(self, service: NodeClaimService, spec: ClaimSpec, lease: HeldLease) -> None:
        super().__init__(spec, lease)
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._queue_key = (_KINDS[spec.kind], spec.name)
        lease.users += 1

    async def wait_withdrawn(self, ends_at: float) -> None:
        if leftovers := self._service.leftovers.get(self._queue_key):
            _, pending = await asyncio.wait(leftovers, timeout=max(0.0, ends_at - self._service.port.steady()))
            if pending:
                raise await self._service.bridge.timeout_error(maybe_applied=False)

    async def enqueue(self, ends_at: float) -> bool:
        await self.wait_withdrawn(ends_at)
        # A retry (`AddClaim.again`) recognises its claim by this time, so each claim needs a different one.
        self._service.requested_ms = max(self._service.requested_ms + 1, wall_ms())
        fields = {**self.spec._asdict(), "kind": self._queue_key[0]}
        operation = AddClaim(**fields, asked_ms=self._service.requested_ms, session=self.lease.session)
        while True:
            added = self._execute(operation)
            try:
                return self._update_from(await self._result_by(added, ends_at))
            except Conflict as error:
                # The state machine has refused the claim's session, so end the lease. The caller then takes a new one.
                if error.facts.get("reason") == "fenced":
                    self.lease.lease = self.lease.lease.ended()
                    return False
                if not _is_outcome_unknown(error):
                    raise
                operation = msgspec.structs.replace(operation, again=True)
            except BaseException:
                self._note_leftover()
                added.add_done_callback(functools.partial(self._undo, operation))
                raise

    async def poll(self, until: str, wait_s: float) -> bool:
        return self._update_from((await self._service.poll_queue(self.spec, until, self.number, wait_s)).claim)

    async def set_value(self, value: bytes) -> bool:
        if not (exists := await self._service.execute(SetClaimValue(*self._queue_key, self.number, value)) is not None):
            self._set_over()
        return exists

    def hand_over(self, hold: object) -> bool:
        if self.spec.kind in _LEAK_CHECKED_KINDS:
            self._end_watch()  # a batch repeats the hand-over
            self._end_watch = watch_for_leak(hold, self.spec, self.lease, self._service.hold_warn_s)
        return True

    async def withdraw(self) -> None:
        self.lease.end_use()
        self._abandon()

    async def release(self, done: bool) -> bool:
        ends_at = self._service.port.steady() + before_deadline(self._service.timeout_s)
        try:
            left = await self._result_by(self._release(done), ends_at)
        except BaseException:
            self._note_leftover()
            raise
        return left is not None and left.token > 0

    def release_in_background(self, *, done: bool = False, is_unseen: bool = False) -> None:
        self._release(done, is_unseen)
        self._note_leftover()

    def release_from_finalizer(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the lease has ended with its node
            self._loop.call_soon_threadsafe(self.release_in_background, context=contextvars.Context())

    def _release(self, done: bool, is_unseen: bool = False) -> "asyncio.Future[ConsensusReply]":
        if not self.is_released:
            self.is_released = True
            self._set_over()
            self.lease.end_use()
            self._release_reply = self._execute(RemoveClaim(*self._queue_key, self.number, done, is_unseen))
        return self._release_reply

    @contextlib.contextmanager
    def watched(self) -> Iterator[InterruptibleSleep]:
        async def wait_gone() -> None:
            with contextlib.suppress(Error):  # the node has stopped
                poll = functools.partial(self.poll, "gone")
                await self._service.port.poll(poll, lambda exists: not exists, wait_s=self._service.WAIT_S)
            self._set_over()

        gone = start_task(wait_gone())
        try:
            yield lambda seconds: asyncio.wait([gone], timeout=seconds)
        finally:
            gone.cancel()

    def _update_from(self, claim: Claim | None) -> bool:
        """Copy the state of the claim. Return whether it waits or holds."""
        if claim is None:
            return False
        self.number = claim.number
        self.token = claim.token
        self.value = claim.value
        if claim.item is not None:
            self.value = claim.item.value
            self.attempt = claim.item.attempt
            self.is_unseen = claim.value == UNSEEN
        if claim.token < 0:  # the lease has expired, and the lock delay runs
            self.lease.lease = self.lease.lease.ended()
        return claim.token >= 0

    def _set_over(self) -> None:
        self.is_over = True
        self._end_watch()

    def _abandon(self) -> None:
        """Abandon a claim that its caller never held, and remove it in the background."""
        if self.number and not self.is_over:
            self.is_over = True
            self._note_leftover()
            # An item returns to its queue, and loses no try.
            self._execute(RemoveClaim(*self._queue_key, self.number, done=False, unseen=True))

    def _note_leftover(self) -> None:
        """Block the node's new claims on this wait queue until `_on_removed`."""
        if self._leftover is None and not self._is_removed:
            self._leftover = asyncio.get_running_loop().create_future()
            self._service.leftovers.setdefault(self._queue_key, set()).add(self._leftover)

    def _on_removed(self) -> None:
        """Record that the claim is gone, and unblock the new claims that wait for that."""
        self._is_removed = True
        if (leftover := self._leftover) is not None:
            self._leftover = None
            leftover.set_result(None)
            others = self._service.leftovers[self._queue_key]
            others.remove(leftover)
            if not others:
                del self._service.leftovers[self._queue_key]

    def _execute(self, operation: ClaimOperation) -> "asyncio.Future[ConsensusReply]":
        """Execute an operation to completion, even if its caller stops waiting."""
        future = self._service.bridge.execute(operation, _BACKGROUND_TIMEOUT_S)
        future.add_done_callback(functools.partial(self._on_executed, operation))
        return future

    def _on_executed(self, operation: ClaimOperation, future: "asyncio.Future[ConsensusReply]") -> None:
        """Retry a removal that was refused or has an unknown outcome, and else record that the claim is gone."""
        error = None if future.cancelled() else future.exception()  # a waiting caller has already got the error
        if not isinstance(operation, RemoveClaim):
            return
        if _is_outcome_unknown(error):
            self._execute(operation)  # a removal is idempotent
        elif isinstance(error, Overloaded):  # other claims keep the lease alive, so this claim would never expire
            future.get_loop().call_later(_REFUSED_BACKOFF_S, self._execute, operation)
        else:
            self._on_removed()

    def _undo(self, operation: AddClaim, added: "asyncio.Future[Any]") -> None:
        """Remove a claim that may have been created after its caller stopped waiting."""
        if added.cancelled():
            self._on_removed()
        elif _is_outcome_unknown(added.exception()):
            retry = self._execute(msgspec.structs.replace(operation, again=True))
            retry.add_done_callback(functools.partial(self._undo, operation))
        elif added.exception() or added.result().result is None:
            self._on_removed()
        else:
            self._update_from(added.result().result)
            self._abandon()

    async def _result_by(self, future: "asyncio.Future[Any]", ends_at: float) -> Claim | None:
        """Return the operation's result, or raise a timeout error at `ends_at`. The operation is never cancelled."""
        if not future.done():
            await self._service.bridge.wait(future, ends_at)
        if not future.done():
            raise await self._service.bridge.timeout_error()  # the operation continues without its caller
        claim: Claim | None = future.result().result
        return claim


class _ItemTicket(_NodeTicket):
    """A claim on a queue's item. A drain withdraws it while it waits, and waits for it while it holds."""

    async def enqueue(self, ends_at: float) -> bool:
        service = self._service
        # A claim that does not wait first gives a due retry up to a quarter of its time, so that it finds the returned
        # items.
        limit_s = 0.0 if self.spec.waits else max(0.0, ends_at - service.port.steady()) / 4
        await service.check_retries(self.spec.name, limit_s)
        if self.spec.waits:
            # Until the worker confirms its item, the delivery does not count as a try.
            self.spec = self.spec._replace(value=UNSEEN)
        if not await super().enqueue(ends_at) or service.is_ending():
            return False
        if service.consumers.is_worker():
            # A drain calls this function to withdraw the waiting claim.
            service.consumers.waiting[self.number] = self._abandon
        return True

    async def poll(self, until: str, wait_s: float) -> bool:
        if until == "held":
            await self._service.check_retries(self.spec.name)
        return await super().poll(until, wait_s)

    def hand_over(self, hold: object) -> bool:
        self._service.consumers.waiting.pop(self.number, None)
        if self._service.is_ending():
            return False
        self.note_worker()
        return super().hand_over(hold)

    async def withdraw(self) -> None:
        self._service.consumers.waiting.pop(self.number, None)
        await super().withdraw()

    def _release(self, done: bool, is_unseen: bool = False) -> "asyncio.Future[ConsensusReply]":
        left = super()._release(done, is_unseen)
        left.add_done_callback(lambda _: self._service.consumers.on_released(self))
        return left

    def note_worker(self) -> None:
        if not self.is_over:
            self._service.consumers.on_held(self)


def _is_outcome_unknown(error: BaseException | None) -> bool:
    """Return whether the requesting session has ended, so that the operation's outcome is unknown."""
    return isinstance(error, Conflict) and bool(error.facts.get("maybe_carried_out"))
