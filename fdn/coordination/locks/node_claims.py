"""The node's implementation of `ClaimService` and `ClaimTicket`: how its claims reach consensus.

Claims with the same `ttl` and lock delay share a lease, which outlives each of them. An abandoned claim would therefore
never expire. So an operation that adds or removes a claim must complete even without a waiting caller. A claim that is
granted too late is released when its reply arrives.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fdn.background import start_task
from fdn.consensus.claims import UNSEEN, Claim, ClaimKind, Enter, Leave, LineOperation, Tell
from fdn.coordination.job_queue.failed_items import CHECK_S
from fdn.coordination.job_queue.queue_takers import QueueTakers
from fdn.coordination.locks.claims import ClaimService
from fdn.coordination.locks.leak_watch import watch_for_leak
from fdn.coordination.locks.lease import HeldLease, LeaseState
from fdn.coordination.locks.ticket import ClaimTicket, ClaimWanted, Pause
from fdn.coordination.requests.bridge import Bridge
from fdn.coordination.requests.messages import Answer, LineFor, LineIs, LineShown, QuestionKind, Until
from fdn.coordination.requests.time_limit import before_deadline
from fdn.errors import Conflict, Error, Overloaded
from fdn.port import Port
from fdn.scopes.context import current_scope
from fdn.values.entropy import wall_ms

__all__ = ("NodeClaimService",)

_QUEUES_MAX: Final = 4096  # the number of job queues whose last check for retries is remembered
# The timeout of an operation that must complete without a waiting caller. The lease ends long before.
_SETTLE_S: Final = 3600.0
_REFUSED_PAUSE_S: Final = 0.1  # before the retry of a release that an overloaded node has refused
_WATCHED: Final = frozenset({"lock", "semaphore", "queue"})  # checked for leaks; leadership is meant to last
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

    def __init__(self, port: Port, bridge: Bridge, check: Callable[[], None], ttl_s: float, hold_warn_s: float) -> None:
        super().__init__(port)
        self.bridge = bridge
        self.hold_warn_s = hold_warn_s
        self.timeout_s = port.timeout_s
        self.takers = QueueTakers()
        self.asked_ms = 0  # the time of the latest claim; strictly increasing
        # By wait queue: one future for each abandoned claim, which resolves when that claim is gone.
        self.leftovers: dict[tuple[ClaimKind, str], set[asyncio.Future[None]]] = {}
        self._check = check
        self._ttl_s = ttl_s
        self._leases: dict[tuple[float, float], HeldLease] = {}
        self._checked_at: dict[str, float] = {}  # by job queue

    def ends_at(self, timeout: float | None) -> float:
        """Return the end of a wait, which also ends with the deadline of the running code."""
        self._check()
        ends_at = super().ends_at(before_deadline(self.timeout_s if timeout is None else timeout))
        scope = current_scope()
        return min(ends_at, scope.deadline_at) if scope is not None and scope.deadline_at else ends_at

    async def _open(self, wanted: ClaimWanted, ttl: float | None, delay: float, ends_at: float) -> ClaimTicket | None:
        if wanted.kind == "queue" and self.is_ending():
            return None
        terms = (self._ttl_s if ttl is None else ttl, delay)
        lease = self._leases.get(terms)
        if lease is None or lease.state is not LeaseState.SAFE:
            lease = self._leases[terms] = await self.bridge.take_lease(*terms, ends_at - self.port.steady())
        return (_ItemTicket if wanted.kind == "queue" else _NodeTicket)(self, wanted, lease)

    def is_ending(self) -> bool:
        return not self.takers.may_take()

    async def do(self, operation: LineOperation, timeout: float | None = None) -> Any:
        return (await self.bridge.do(operation, self.ends_at(timeout) - self.port.steady())).result

    async def postpone(self, name: str, value: bytes) -> None:
        await self.bridge.postpone(name, value, self.ends_at(None) - self.port.steady())

    async def look(self, kind: str, name: str = "", timeout: float | None = None) -> tuple[LineShown, ...]:
        patience_s = timeout or self.ends_at(None) - self.port.steady()
        return (await self._ask(LineFor(_KINDS[kind], name), patience_s)).lines

    async def poll_line(self, wanted: ClaimWanted, until: str, number: int, wait_s: float) -> LineIs:
        if until == "changed":  # an observer ends with its node, but a holder may wait while its node stops
            self._check()
        question = LineFor(_KINDS[wanted.kind], wanted.name, Until[until.upper()], number, wait_s)
        return await self._ask(question, wait_s and wait_s + self.timeout_s)

    async def check_retries(self, name: str, wait_s: float = 0.0) -> None:
        """Start the retry of a job queue's failed items if it is due, and wait up to `wait_s` for it."""
        now = self.port.steady()
        if now >= self._checked_at.get(name, now - CHECK_S) + CHECK_S / 2:
            if len(self._checked_at) >= _QUEUES_MAX:
                self._checked_at.clear()
            self._checked_at[name] = now
            await self.bridge.check_retries(name, wait_s)

    async def _ask(self, question: LineFor, patience_s: float) -> LineIs:
        answer = await self.bridge.ask(QuestionKind.LINE, _encode(question), before_deadline(patience_s, 0.5))
        assert isinstance(answer.result, LineIs)
        return answer.result


class _NodeTicket(ClaimTicket):
    """A claim of this node. Its operations go through `Bridge`, and continue after their caller has given up."""

    _left: "asyncio.Future[Answer]"  # the reply to the release, once that has begun
    _leftover: "asyncio.Future[None] | None" = None  # set while an abandoned claim may still exist
    _has_left = False
    _end_watch: Callable[[], object] = bool

    def __init__(self, service: NodeClaimService, wanted: ClaimWanted, lease: HeldLease) -> None:
        super().__init__(wanted, lease)
        self._service = service
        self._line = (_KINDS[wanted.kind], wanted.name)
        lease.users += 1

    async def join(self, ends_at: float) -> bool:
        if leftovers := self._service.leftovers.get(self._line):
            _, pending = await asyncio.wait(leftovers, timeout=max(0.0, ends_at - self._service.port.steady()))
            if pending:
                raise await self._service.bridge.why_late(maybe=False)
        self._service.asked_ms = max(self._service.asked_ms + 1, wall_ms())  # `again` finds the claim by this time
        fields = self.wanted._asdict() | {"kind": self._line[0]}
        operation = Enter(**fields, asked_ms=self._service.asked_ms, session=self.lease.session)
        while True:
            entered = self._settle(operation)
            try:
                return self._take(await self._within(entered, ends_at))
            except Conflict as error:
                if error.facts.get("reason") == "fenced":
                    self.lease.lease = self.lease.lease.ended()
                    return False
                if not _is_forgotten(error):
                    raise
                operation = msgspec.structs.replace(operation, again=True)
            except BaseException:
                self._note_leftover()
                entered.add_done_callback(functools.partial(self._undo, operation))
                raise

    async def poll(self, until: str, wait_s: float) -> bool:
        return self._take((await self._service.poll_line(self.wanted, until, self.number, wait_s)).claim)

    async def tell(self, value: bytes) -> bool:
        if not (exists := await self._service.do(Tell(*self._line, self.number, value)) is not None):
            self._set_over()
        return exists

    def hand_over(self, hold: object) -> bool:
        if self.wanted.kind in _WATCHED:
            self._end_watch = watch_for_leak(hold, self.wanted, self.lease, self._service.hold_warn_s)
        return True

    async def withdraw(self) -> None:
        self.lease.users -= 1
        self._give_back()

    async def release(self, done: bool) -> bool:
        ends_at = self._service.port.steady() + before_deadline(self._service.timeout_s)
        try:
            left = await self._within(self._release(done), ends_at)
        except BaseException:
            self._note_leftover()
            raise
        return left is not None and left.token > 0

    def leave(self) -> None:
        self._release(done=False)
        self._note_leftover()

    def _release(self, done: bool) -> "asyncio.Future[Answer]":
        if not self.is_released:
            self.is_released = True
            self._set_over()
            self.lease.users -= 1
            self._left = self._settle(Leave(*self._line, self.number, done))
        return self._left

    @contextlib.contextmanager
    def watched(self) -> Iterator[Pause]:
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

    def _take(self, claim: Claim | None) -> bool:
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

    def _give_back(self) -> None:
        """Abandon a claim that its caller never held, and remove it in the background."""
        if self.number and not self.is_over:
            self.is_over = True
            self._note_leftover()
            self._settle(Leave(*self._line, self.number, False, self._service.bridge.is_confirmed))

    def _note_leftover(self) -> None:
        """Block the node's new claims on this wait queue until `_on_left`."""
        if self._leftover is None and not self._has_left:
            self._leftover = asyncio.get_running_loop().create_future()
            self._service.leftovers.setdefault(self._line, set()).add(self._leftover)

    def _on_left(self) -> None:
        """Record that the claim is gone, and unblock the new claims that wait for that."""
        self._has_left = True
        if (leftover := self._leftover) is not None:
            self._leftover = None
            leftover.set_result(None)
            others = self._service.leftovers[self._line]
            others.remove(leftover)
            if not others:
                del self._service.leftovers[self._line]

    def _settle(self, operation: LineOperation) -> "asyncio.Future[Answer]":
        """Execute an operation to completion, even if its caller stops waiting."""
        answered = self._service.bridge.do(operation, _SETTLE_S)
        answered.add_done_callback(functools.partial(self._on_settled, operation))
        return answered

    def _on_settled(self, operation: LineOperation, answered: "asyncio.Future[Answer]") -> None:
        """Retry a removal that was refused or has an unknown outcome, and else record that the claim is gone."""
        error = None if answered.cancelled() else answered.exception()  # a waiting caller has already got the error
        if not isinstance(operation, Leave):
            return
        if _is_forgotten(error):
            self._settle(operation)  # a removal is idempotent
        elif isinstance(error, Overloaded):  # other claims keep the lease alive, so this claim would never expire
            answered.get_loop().call_later(_REFUSED_PAUSE_S, self._settle, operation)
        else:
            self._on_left()

    def _undo(self, operation: Enter, entered: "asyncio.Future[Any]") -> None:
        """Remove a claim that may have been created after its caller stopped waiting."""
        if entered.cancelled():
            self._on_left()
        elif _is_forgotten(entered.exception()):
            again = self._settle(msgspec.structs.replace(operation, again=True))
            again.add_done_callback(functools.partial(self._undo, operation))
        elif entered.exception() or entered.result().result is None:
            self._on_left()
        else:
            self._take(entered.result().result)
            self._give_back()

    async def _within(self, answered: "asyncio.Future[Any]", ends_at: float) -> Claim | None:
        """Return the operation's result, or raise a timeout error at `ends_at`. The operation is never cancelled."""
        if not answered.done():
            await self._service.bridge.wait(answered, ends_at)
        if not answered.done():
            raise await self._service.bridge.why_late()  # the operation continues without its caller
        claim: Claim | None = answered.result().result
        return claim


class _ItemTicket(_NodeTicket):
    """A claim on a queue's item. A drain withdraws it while it waits, and waits for it while it holds."""

    async def join(self, ends_at: float) -> bool:
        service = self._service
        patience_s = 0.0 if self.wanted.waits else max(0.0, ends_at - service.port.steady()) / 4
        await service.check_retries(self.wanted.name, patience_s)
        if self.wanted.waits and service.bridge.is_confirmed:
            self.wanted = self.wanted._replace(value=UNSEEN)
        if not await super().join(ends_at) or service.is_ending():
            return False
        if service.takers.is_worker():
            service.takers.waiting[self.number] = self._give_back
        return True

    async def poll(self, until: str, wait_s: float) -> bool:
        if until == "held":
            await self._service.check_retries(self.wanted.name)
        return await super().poll(until, wait_s)

    def hand_over(self, hold: object) -> bool:
        self._service.takers.waiting.pop(self.number, None)
        if self._service.is_ending():
            return False
        self.note_worker()
        return super().hand_over(hold)

    async def withdraw(self) -> None:
        self._service.takers.waiting.pop(self.number, None)
        await super().withdraw()

    def _release(self, done: bool) -> "asyncio.Future[Answer]":
        left = super()._release(done)
        left.add_done_callback(lambda _: self._service.takers.on_over(self))
        return left

    def note_worker(self) -> None:
        if not self.is_over:
            self._service.takers.on_held(self)


def _is_forgotten(error: BaseException | None) -> bool:
    """Return whether the requesting session has ended, so that the operation's outcome is unknown."""
    return isinstance(error, Conflict) and bool(error.facts.get("maybe_carried_out"))
