"""Acquires and releases this node's claims: the common code of locks, semaphores, elections, barriers and queues.

A claim belongs to a lease: a session that ends, with all its claims, when this node is silent for too long. A caller
that stops waiting leaves nothing behind: its claim is released as soon as it is answered.
"""

import asyncio
import functools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, Self

import msgspec

from fdn.consensus.claims import UNSEEN, Claim, ClaimKind, Enter, Leave, LineOperation, Tell
from fdn.consensus.machine import Guard
from fdn.coordination.job_queue.failed_items import CHECK_S
from fdn.coordination.job_queue.queue_takers import QueueTakers
from fdn.coordination.locks.leak_watch import watch_for_leak
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.requests.messages import Answer, LineFor, LineIs, LineShown, QuestionKind, Until
from fdn.coordination.requests.time_limit import before_deadline
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NoQuorum
from fdn.handle import Handle
from fdn.scopes.context import current_scope
from fdn.values.entropy import wall_ms

if TYPE_CHECKING:
    from fdn.coordination.locks.lease_keeper import HeldLease
    from fdn.coordination.requests.bridge import Bridge
from fdn.background import as_future
from fdn.values.raw_values import bytes_of

__all__ = ("IDLE_S", "ClaimService", "Hold", "MemberClaimService", "lost", "outlasts")

_log = logging.getLogger("fdn.coordination.claims")
IDLE_S: Final = 3600.0  # after which an idle worker stands in line anew
_QUEUES_MAX: Final = 4096  # whose last check for retries is remembered
_LOOK_S: Final = 10.0  # of one question that waits; then it is asked again
_SETTLE_S: Final = 3600.0  # for an operation that must complete without a waiting caller; the lease ends long before
_EXPLAIN_S: Final = 0.5  # to find the holders for the error of a failed wait
_AGAIN_S: Final = 0.2
_TICK_S: Final = 0.001  # less time than that is none
_WATCHED: Final = frozenset({ClaimKind.LOCK, ClaimKind.SEMAPHORE, ClaimKind.QUEUE})  # leadership is meant to last
_encode = msgspec.msgpack.Encoder().encode


class Hold(Handle):
    """An acquired lock, permit, leadership, barrier place or queue item. `async with hold:` releases it.

    A hold is a lease with a fencing token. A process that pauses beyond its lease can resume while another process
    holds the lock. Protect writes with `kv.put(..., guard=hold)`, or make your database reject tokens below the highest
    that it has seen.

    Attributes:
        name: The name of the lock, semaphore, election, barrier or queue.
        token: The fencing token. It exceeds the token of every earlier holder that this holder excludes.
        value: The queue item, or the value that the holder has published.
        attempt: The number of deliveries of a queue item, including this delivery.
    """

    _on_exit: "Callable[[Hold, BaseException | None], Awaitable[None]]"  # set by the `Claimable` that acquired it

    def __init__(
        self, claim_service: "MemberClaimService", kind: ClaimKind, name: str, claim: Claim, lease: "HeldLease"
    ) -> None:
        self.name = name
        self.token: int = claim.token
        self.value: bytes = claim.value if claim.item is None else claim.item.value
        self.attempt: int = 0 if claim.item is None else claim.item.attempt
        self._claim_service = claim_service
        self._kind = kind
        self._claim = claim.number
        self._lease = lease
        self._is_over = False
        self._left: asyncio.Future[Answer] | None = None  # once it was released
        self._end_watch = claim_service.watch_hold(self, kind, lease)
        self._note_worker()

    async def __aenter__(self) -> Self:
        if self._is_released():
            raise BadRequest(f"{self._kind} {self.name!r} was released already", hint="acquire it again")
        self._note_worker()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._on_exit(self, error)

    def __repr__(self) -> str:
        return f"<{self._kind} {self.name!r} token={self.token} {self.state}>"

    @property
    def state(self) -> LeaseState:
        """`safe`, `jeopardy` (renewals get no answer: finish or stop) or `expired` (lost or released)."""
        return LeaseState.EXPIRED if self._is_over else self._lease.state

    @property
    def guard(self) -> Guard:
        """The fencing condition that `kv.put(..., guard=hold)` sends with a write.

        The guard of a shared lock stays valid until the last of its readers has left.
        """
        return Guard(self._kind, self.name, self.token)

    async def states(self) -> AsyncIterator[LeaseState]:
        """Yield the current state and each change, up to `expired`.

        `expired` precedes the next holder's acquisition, unless an operator forces the release or this process is
        paused.
        """
        gone = as_future(self._claim_service.wait_gone(self._kind, self.name, self._claim))
        told = None
        try:
            while told is not LeaseState.EXPIRED:
                if gone.done():
                    self._set_over()
                if self.state is not told:
                    told = self.state
                    yield told
                else:
                    await asyncio.wait([gone], timeout=self._lease.next_change_s())
        finally:
            gone.cancel()

    async def wait_lost(self) -> None:
        """Wait until the hold is lost or released."""
        async for _ in self.states():
            pass

    async def release(self, *, done: bool = True) -> bool:
        """Release the hold. Repeated calls return the first result.

        After an error, the hold ends at the latest when its lease expires.

        Args:
            done: Pass False to return an item to its queue.

        Returns:
            False if the hold was already lost, so that another holder may have acted.

        Raises:
            NoQuorum: No majority of the voters is reachable.
            DeadlineExceeded: No answer came in time.
            Conflict: The session expired, so the outcome is unknown.
        """
        left = await self._claim_service.wait_answer(self._leave(done))
        return left is not None and left.token > 0

    async def proclaim(self, value: bytes | str) -> None:
        """Change the value that this holder publishes.

        Raises:
            Conflict: The hold is lost.
        """
        said = bytes_of(value)
        if await self._claim_service.do(Tell(self._kind, self.name, self._claim, said)) is None:
            self._set_over()
            raise lost(self._kind, self.name)
        self.value = said

    async def aclose(self) -> None:
        """Release the hold. An unreleased item returns to its queue."""
        await self.release(done=False)

    def _note_worker(self) -> None:
        if self._kind is ClaimKind.QUEUE and not self._is_over:
            self._claim_service.takers.on_held(self)

    def _is_released(self) -> bool:
        return self._left is not None

    def _leave(self, done: bool) -> "asyncio.Future[Answer]":
        if self._left is None:
            self._set_over()
            self._lease.users -= 1
            self._left = self._claim_service.leave(self._kind, self.name, self._claim, done=done)
            self._left.add_done_callback(lambda _: self._claim_service.takers.on_over(self))
        return self._left

    def _set_over(self) -> None:
        self._is_over = True
        self._end_watch()


class ClaimService(Protocol):
    """What locks, semaphores, elections, barriers and queues need. Members and clients implement it."""

    async def enter(
        self, wanted: Enter, *, ttl: float | None = None, delay: float = 0.0, timeout: float | None = None
    ) -> Hold | None: ...

    async def do(self, operation: LineOperation, timeout: float | None = None) -> Any: ...

    async def postpone(self, name: str, value: bytes) -> None: ...

    async def next_item(self, wanted: Enter, ttl: float | None) -> Hold | None: ...

    async def look(self, kind: ClaimKind, name: str = "") -> tuple[LineShown, ...]: ...

    def watch(self, kind: ClaimKind, name: str) -> AsyncIterator[LineShown | None]: ...

    async def wait_left(self, kind: ClaimKind, name: str, token: int, *, timeout: float | None = None) -> None: ...


class MemberClaimService:
    """A member's `ClaimService`. It belongs to the loop of its node.

    Args:
        bridge: To consensus.
        check: Raises if the node cannot be used now, or here.
        timeout_s: The default timeout.
        ttl_s: Default length of a lease.
        hold_warn_s: Seconds after which an unreleased hold is logged; 0 for never.
    """

    def __init__(
        self,
        bridge: "Bridge",
        check: Callable[[], None],
        timeout_s: float,
        ttl_s: float,
        hold_warn_s: float = 0.0,
    ) -> None:
        self._bridge = bridge
        self._check = check
        self._timeout_s = timeout_s
        self._ttl_s = ttl_s
        self._hold_warn_s = hold_warn_s
        self._leases: dict[tuple[float, float], HeldLease] = {}
        self._settling: set[asyncio.Future[Any]] = set()
        self._asked_ms = 0
        self._checked_at: dict[str, float] = {}  # by queue
        self.takers = QueueTakers()

    async def enter(
        self,
        wanted: Enter,
        *,
        ttl: float | None = None,
        delay: float = 0.0,
        timeout: float | None = None,
        until_drain: bool = False,
    ) -> Hold | None:
        """Wait until the claim is admitted. Return None if it must not wait and cannot hold at once.

        Args:
            wanted: The claim to make.
            ttl: Seconds that this node may be silent before it loses what it holds; None takes
                `consensus.session_ttl_s`.
            delay: The lock delay: seconds for which the lock stays unavailable after the lease expires.
            timeout: Seconds to wait; None takes `calls.timeout_s`.
            until_drain: Return None when the node drains. Otherwise a queue of a draining node seems empty.

        Raises:
            DeadlineExceeded: The wait timed out. The error names the holders.
            NoQuorum: No majority can be reached.
            Conflict: Others use it in another way.
        """
        self._check()
        ends_at = self._ends_at(timeout)
        ttl = self._ttl_s if ttl is None else ttl
        is_queue = wanted.kind is ClaimKind.QUEUE
        while True:
            if is_queue and not self.takers.may_take():
                return None if until_drain or not wanted.waits else await self._wait_drained(wanted, ends_at)
            lease = await self._lease(ttl, delay, ends_at)
            if is_queue:
                await self._check_retries(wanted, ends_at)
            lease.users += 1
            try:
                claim = await self._enter(wanted, lease, ends_at)
            except BaseException:
                lease.users -= 1
                raise
            if claim is not None:
                return Hold(self, wanted.kind, wanted.name, claim, lease)
            lease.users -= 1
            if lease.state is not LeaseState.EXPIRED and not (is_queue and wanted.waits):
                return None
            # The lease has ended, as when this node was cut off for long: it stands in line anew.

    async def next_item(self, wanted: Enter, ttl: float | None) -> Hold | None:
        """Wait for a queue's item, through outages. Returns None when the node drains."""
        problem = ""
        while True:
            try:
                return await self.enter(wanted, ttl=ttl, timeout=IDLE_S, until_drain=True)
            except Error as error:
                if not self.takers.may_take():
                    return None
                if not outlasts(error) or self._ends_at(IDLE_S) <= self._now() + _AGAIN_S:
                    raise
                if not isinstance(error, DeadlineExceeded) and problem != (problem := type(error).__name__):
                    _log.warning("the worker of queue %r waits: %s", wanted.name, error)
            await asyncio.sleep(_AGAIN_S)

    async def postpone(self, name: str, value: bytes) -> None:
        """Copy a queue's item to its dead-letter queue, from which workers take it up again."""
        self._check()
        await self._bridge.postpone(name, value, self._ends_at(None) - self._now())

    def watch_hold(self, hold: Hold, kind: ClaimKind, lease: "HeldLease") -> Callable[[], None]:
        """Log the hold if its holder does not release it. Returns the function that ends the watch."""
        if kind not in _WATCHED:
            return lambda: None
        what = f"{kind} {hold.name!r}"
        return watch_for_leak(hold, what, lambda: lease.state is not LeaseState.EXPIRED, self._hold_warn_s)

    async def do(self, operation: LineOperation, timeout: float | None = None) -> Any:
        """Have an operation carried out, once.

        Raises:
            Error: As `enter`.
        """
        self._check()
        answer = await self._bridge.do(operation, self._ends_at(timeout) - self._now())
        return answer.result

    def leave(self, kind: ClaimKind, name: str, claim: int, *, done: bool = True) -> "asyncio.Future[Answer]":
        """Release a claim. The release completes even if no caller waits for it."""
        return self._settle(Leave(kind, name, claim, done))

    async def wait_answer(self, answered: "asyncio.Future[Answer]") -> Claim | None:
        """The claim that was given back as it was, or None if it had gone.

        Raises:
            Error: As `Hold.release`.
        """
        return _claim_of(await self._within(answered, self._now() + before_deadline(self._timeout_s)))

    async def look(self, kind: ClaimKind, name: str = "", *, timeout: float | None = None) -> tuple[LineShown, ...]:
        """Return the state of one line, or of all lines of its kind. An unused name has no line.

        Raises:
            Error: As `enter`.
        """
        self._check()
        return (await self._ask(LineFor(kind, name), self._ends_at(timeout))).lines

    async def watch(self, kind: ClaimKind, name: str) -> AsyncIterator[LineShown | None]:
        """Yield a line's state now and after each change; None while it is unused."""
        seen = -1
        while True:
            self._check()
            found = await self._ask_on(LineFor(kind, name, Until.CHANGED, seen, _LOOK_S))
            if found.met:
                line = found.lines[0] if found.lines else None
                seen = 0 if line is None else line.changed
                yield line

    async def wait_gone(self, kind: ClaimKind, name: str, claim: int) -> None:
        """Return when a claim is not there any more."""
        while not (await self._ask_on(LineFor(kind, name, Until.GONE, claim, _LOOK_S))).met:
            pass

    async def wait_left(self, kind: ClaimKind, name: str, token: int, *, timeout: float | None = None) -> None:
        """Return when no claim holds the line with this token.

        Raises:
            Error: As `enter`.
        """
        ends_at = self._ends_at(timeout)
        while not (await self._ask(LineFor(kind, name, Until.LEFT, token, self._part(ends_at)), ends_at)).met:
            if self._now() >= ends_at - _TICK_S:
                raise DeadlineExceeded(
                    f"{kind} {name!r}: other participants were still there",
                    hint=f"wait longer, or list the participants with `fdn {kind} ls`",
                )

    # -- inside

    async def _check_retries(self, wanted: Enter, ends_at: float) -> None:
        now = self._now()
        if now >= self._checked_at.get(wanted.name, now - CHECK_S) + CHECK_S / 2:
            if len(self._checked_at) >= _QUEUES_MAX:
                self._checked_at.clear()
            self._checked_at[wanted.name] = now
            await self._bridge.check_retries(wanted.name, 0.0 if wanted.waits else max(0.0, ends_at - now) / 4)

    async def _wait_drained(self, wanted: Enter, ends_at: float) -> NoReturn:
        while self._now() < ends_at - _TICK_S:
            await asyncio.sleep(min(_AGAIN_S, ends_at - self._now()))
            self._check()
        raise DeadlineExceeded(f"queue {wanted.name!r} gave no item, because this node drains", hint="use another node")

    def _withdraw(self, wanted: Enter, claim: int) -> None:
        """End a claim that its caller has never held."""
        self._settle(Leave(wanted.kind, wanted.name, claim, False, self._bridge.is_confirmed))

    async def _lease(self, ttl: float, delay: float, ends_at: float) -> "HeldLease":
        lease = self._leases.get((ttl, delay))
        if lease is None or lease.state is not LeaseState.SAFE:
            lease = self._leases[ttl, delay] = await self._bridge.take_lease(ttl, delay, ends_at - self._now())
        return lease

    async def _enter(self, wanted: Enter, lease: "HeldLease", ends_at: float) -> Claim | None:
        """The claim once it holds; None if it did not wait, or the lease has ended."""
        self._asked_ms = max(self._asked_ms + 1, wall_ms())  # no two claims have the same
        wanted = msgspec.structs.replace(wanted, session=lease.session, asked_ms=self._asked_ms)
        if wanted.kind is ClaimKind.QUEUE and wanted.waits and self._bridge.is_confirmed:
            wanted = msgspec.structs.replace(wanted, value=UNSEEN)
        while True:
            entered = self._settle(wanted)
            try:
                claim = _claim_of(await self._within(entered, ends_at))
                break
            except Conflict as error:
                if error.facts.get("reason") == "fenced":
                    lease.lease = lease.lease.ended()
                    return None
                if not _is_forgotten(error):
                    raise
                wanted = msgspec.structs.replace(wanted, again=True)
            except BaseException:
                entered.add_done_callback(functools.partial(self._undo, wanted))
                raise
        if claim is None:
            return None
        is_queue, withdraw = wanted.kind is ClaimKind.QUEUE, functools.partial(self._withdraw, wanted, claim.number)
        if is_worker := is_queue and self.takers.is_worker():
            self.takers.waiting[claim.number] = withdraw
        try:
            held = claim if claim.token else await self._wait_held(wanted, claim.number, lease, ends_at)
            if is_queue and held is not None and held.value == UNSEEN:
                held = await self.wait_answer(self._settle(Tell(wanted.kind, wanted.name, claim.number, b"")))
        except BaseException:
            withdraw()
            raise
        finally:
            was_withdrawn = is_worker and not self.takers.waiting.pop(claim.number, None)
        if was_withdrawn or (is_queue and not self.takers.may_take()):
            withdraw()
            return None
        if held is None or (held.token > 0 and lease.state is not LeaseState.EXPIRED):
            return held
        # The claim was admitted, but its lease ended before this node heard of it. The caller never held it.
        withdraw()
        lease.lease = lease.lease.ended()
        return None

    async def _wait_held(self, wanted: Enter, number: int, lease: "HeldLease", ends_at: float) -> Claim | None:
        is_listed = number in self.takers.waiting
        while not is_listed or self.takers.may_take():
            if wanted.kind is ClaimKind.QUEUE:
                await self._check_retries(wanted, ends_at)
            question = LineFor(wanted.kind, wanted.name, Until.HELD, number, self._part(ends_at))
            found = await self._ask(question, ends_at)
            if found.claim is None:
                if lease.state is LeaseState.EXPIRED or (is_listed and number not in self.takers.waiting):
                    return None
                raise lost(wanted.kind, wanted.name)
            if found.claim.token:
                return found.claim
            if self._now() >= ends_at - _TICK_S:
                raise await self._too_late(wanted)
        return None

    async def _too_late(self, wanted: Enter) -> Error:
        what = f"{wanted.kind} {wanted.name!r}"
        try:
            lines = (await self._ask(LineFor(wanted.kind, wanted.name), self._now() + _EXPLAIN_S)).lines
        except NoQuorum as error:
            return error
        except Error:
            lines = ()
        if not lines:
            return DeadlineExceeded(f"{what} was not acquired in time", hint="wait longer")
        line = lines[0]
        holders = ", ".join(line.owners.get(claim.session, "?") for claim in line.holders)
        match wanted.kind:
            case ClaimKind.BARRIER if not holders:
                why = f"{line.waits} of {line.size} were there"
            case ClaimKind.QUEUE:
                why = f"the queue is empty, {line.waits - 1} others wait"
            case _:
                why = f"{holders or 'nobody'} has it, {line.waits - 1} others wait"
        return DeadlineExceeded(
            f"{what} was not acquired in time: {why}",
            hint=f"wait longer, or list the holders with `fdn {wanted.kind} ls`",
            holders=holders,
        )

    def _settle(self, operation: LineOperation) -> "asyncio.Future[Answer]":
        """Have it carried out, however long that takes."""
        answered = self._bridge.do(operation, _SETTLE_S)
        self._settling.add(answered)
        answered.add_done_callback(lambda _: self._on_settled(operation, answered))
        return answered

    def _on_settled(self, operation: LineOperation, answered: "asyncio.Future[Answer]") -> None:
        self._settling.discard(answered)
        error = None if answered.cancelled() else answered.exception()  # a waiting caller has already got the error
        if isinstance(operation, Leave) and _is_forgotten(error):
            self._settle(operation)  # it does no harm twice

    def _undo(self, wanted: Enter, entered: "asyncio.Future[Answer]") -> None:
        """Release a claim that was granted after its caller stopped waiting."""
        if entered.cancelled():
            return
        if _is_forgotten(entered.exception()):
            again = self._settle(msgspec.structs.replace(wanted, again=True))
            again.add_done_callback(functools.partial(self._undo, wanted))
        elif not entered.exception() and (claim := _claim_of(entered.result())):
            self._withdraw(wanted, claim.number)

    async def _within(self, answered: "asyncio.Future[Answer]", ends_at: float) -> Answer:
        if not answered.done():
            await self._bridge.wait(answered, ends_at)
        if answered.done():
            return answered.result()
        raise await self._bridge.why_late()  # it goes on without us

    async def _ask(self, question: LineFor, ends_at: float) -> LineIs:
        # The answer to one that waits comes when its time is over, and needs some to get here.
        patience_s = max(0.0, ends_at - self._now()) + (self._timeout_s if question.wait_s else 0.0)
        answer = await self._bridge.ask(
            QuestionKind.LINE, _encode(question), before_deadline(patience_s, reserve_share=0.5)
        )
        assert isinstance(answer.result, LineIs)
        return answer.result

    async def _ask_on(self, question: LineFor) -> LineIs:
        """Ask again without a time limit."""
        while True:
            try:
                return await self._ask(question, self._now() + question.wait_s)
            except Error as error:
                if not error.transient and not isinstance(error, TimeoutError):
                    raise
                await asyncio.sleep(_AGAIN_S)

    def _part(self, ends_at: float) -> float:
        return min(_LOOK_S, max(0.0, ends_at - self._now()))

    def _ends_at(self, timeout: float | None) -> float:
        if timeout is not None and timeout < 0:
            raise BadRequest(f"timeout={timeout}", hint="expected seconds, 0 or more")
        ends_at = self._now() + before_deadline(self._timeout_s if timeout is None else timeout)
        scope = current_scope()
        return min(ends_at, scope.deadline_at) if scope is not None and scope.deadline_at else ends_at

    def _now(self) -> float:
        return asyncio.get_running_loop().time()


def _claim_of(answer: Answer) -> Claim | None:
    assert answer.result is None or isinstance(answer.result, Claim)
    return answer.result


def _is_forgotten(error: BaseException | None) -> bool:
    """Return whether the requesting session has ended, so that the operation's outcome is unknown."""
    return isinstance(error, Conflict) and bool(error.facts.get("maybe_carried_out"))


def outlasts(error: Error) -> bool:
    """Return whether a worker that iterates over a queue asks again after `error`."""
    return error.transient or isinstance(error, DeadlineExceeded | Conflict)


def lost(kind: ClaimKind, name: str) -> Conflict:
    """Return the error for a holder that has lost its hold."""
    return Conflict(
        f"{kind} {name!r} was lost: its lease has ended, or it was revoked",
        hint="another holder may have acquired it; writes made with guard= are still safe",
        reason="lost",
    )
