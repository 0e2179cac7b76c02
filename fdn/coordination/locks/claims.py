"""Acquiring and holding locks, semaphores, elections, barriers and queues, written once for nodes and clients.

A caller that stops waiting withdraws its claim, and so leaves nothing behind. A caller whose lease ends during its wait
joins the wait queue again, under a new lease.

A client's lock imports this module, so it must load neither asyncio nor msgspec. A blocking client runs these
coroutines without an event loop, so they await only the subclass, the ticket and the port.
"""

import abc
import contextlib
import contextvars
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket, lost_hold_error
from fdn.coordination.locks.lease import LeaseState
from fdn.errors import BadRequest, DeadlineExceeded, Error, NoQuorum
from fdn.scopes.submissions import UNAWAITED, Submissions, begin_block, open_submissions
from fdn.system_requests.handle import Handle
from fdn.values.raw_values import bytes_of

if TYPE_CHECKING:
    from fdn.consensus.claims import PushItem, ResizeSemaphore
    from fdn.consensus.machine import Guard
    from fdn.coordination.requests.messages import LineShown, WaitQueueReply
    from fdn.system_requests.typed import Port

__all__ = ("Acquire", "ClaimService", "Hold", "on_hold_var", "stand_in_var")

_EXPLAIN_S: Final = 0.5  # the time limit for finding the holders, which the error of a failed wait names
# Called with each new hold's ticket. A workflow sets it, because unloading a workflow ends the holds of its code.
on_hold_var: Final = contextvars.ContextVar[Callable[[ClaimTicket], None] | None]("fdn_on_hold", default=None)
type Acquire = Callable[[float], Awaitable[Hold | None]]  # takes the least timeout
# Acquires a hold, or returns a stand-in. A workflow sets it, because its replay passes blocks that have ended.
stand_in_var: Final = contextvars.ContextVar["Callable[[ClaimSpec, Acquire], Awaitable[Hold | None]] | None"](
    "fdn_stand_in", default=None
)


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
    _drop_guard: object = None  # a queue sets it: its finalizer returns an unreleased item
    _ender = ""  # "worker" after a `with` or a release; "loop" if a queue's loop has returned the item first
    # Of a queue's item: those of its loop and its blocks, whose tasks must be stored before the item is finished.
    _submissions: tuple[Submissions, ...] = ()
    _block = UNAWAITED  # those of its own `with` block

    def __init__(self, ticket: ClaimTicket) -> None:
        self.name: str = ticket.spec.name
        self.token: int = ticket.token
        self.value: bytes = ticket.value
        self.attempt: int = ticket.attempt
        self._ticket = ticket

    async def __aenter__(self) -> Self:
        self._enter()
        if self._drop_guard is not None:
            self._block = begin_block()
            self._submissions += (self._block,)
        return self

    def _enter(self) -> None:
        if not self._propose_ender("worker"):
            raise BadRequest(
                f"the loop over {self._ticket.spec} has returned this item to the queue",
                hint="begin `with` before the loop goes on or ends, or take the item with `acquire`",
            )
        if self._ticket.is_released:
            raise BadRequest(f"{self._ticket.spec} was released already", hint="acquire it again")
        self._ticket.note_worker()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._on_exit(self, error)

    def _propose_ender(self, ender: Literal["worker", "loop"]) -> bool:
        """Return whether `ender` ends this hold. The first proposal of any thread wins."""
        return bool(vars(self).setdefault("_ender", ender) == ender)

    def _note_thread(self, thread: int) -> None:
        self._ticket.thread = thread

    async def _abandon(self) -> None:
        self._ticket.release_in_background()

    def __repr__(self) -> str:
        return f"<{self._ticket.spec} token={self.token} {self.state}>"

    @property
    def state(self) -> LeaseState:
        """`safe`, `jeopardy` (renewals get no answer: finish or stop) or `expired` (lost or released)."""
        return self._ticket.state

    @property
    def guard(self) -> "Guard":
        """The fencing condition that `kv.put(..., guard=hold)` sends with a write.

        The guard of a shared lock stays valid until the last of its readers has left.
        """
        from fdn.consensus.claims import ClaimKind
        from fdn.consensus.machine import Guard

        return Guard(ClaimKind(self._ticket.spec.kind), self.name, self.token)

    def states(self) -> AsyncIterator[LeaseState]:
        """Yield the current state and each change, up to `expired`.

        `expired` precedes the next holder's acquisition, unless an operator forces the release or this process is
        paused.
        """
        reported: LeaseState | None = None

        async def changes() -> AsyncGenerator[LeaseState]:
            nonlocal reported
            with self._ticket.watched() as sleep:
                while reported is not LeaseState.EXPIRED:
                    if self.state is not reported:
                        reported = self.state
                        yield reported
                    else:
                        # Sleep until the lease's state changes by the passing of time. The claim's end interrupts the
                        # sleep.
                        await sleep(self._ticket.lease.next_change_s() or 0.0)

        from fdn.system_requests.watch_iterator import WatchIterator

        return WatchIterator(changes)

    async def wait_lost(self) -> None:
        """Wait until the hold is lost or released."""
        async for _ in self.states():
            pass

    async def release(self, *, done: bool = True) -> bool:
        """Release the hold. Repeated calls return the first result.

        After an error, the release is repeated in the background.

        Args:
            done: Pass False to return an item to its queue.

        Returns:
            False if the hold was already lost, or a loop that has ended has returned the item. Another holder may
            have acted.

        Raises:
            NoQuorum: No majority of the voters is reachable.
            DeadlineExceeded: No answer came in time.
            Conflict: The session expired, so the outcome is unknown.
        """
        if done and self._drop_guard is not None:
            await self._confirm_submissions()
        return await self._release(done)

    async def _release(self, done: bool) -> bool:
        return await self._ticket.release(done) if self._propose_ender("worker") else not done

    async def _confirm_submissions(self) -> None:
        """Wait for the tasks that the holder has submitted with `delay` on a loop. Elsewhere, `delay` has waited."""
        for submissions in (*self._submissions, *open_submissions()):
            if submissions.unstored and submissions.is_on_this_loop:
                await submissions.confirm()

    async def proclaim(self, value: bytes | str) -> None:
        """Change the value that this holder publishes.

        Raises:
            Conflict: The hold is lost.
        """
        data = bytes_of(value)
        if not await self._ticket.set_value(data):
            raise lost_hold_error(self._ticket.spec)
        self.value = data

    async def aclose(self) -> None:
        """Release the hold. An unreleased item returns to its queue."""
        await self.release(done=False)


class ClaimService(abc.ABC):
    """Acquires and observes the claims of one node or client. A subclass supplies the access to consensus."""

    WAIT_S: float  # the longest wait of one long poll

    def __init__(self, port: "Port") -> None:
        self.port = port

    async def acquire_claim(
        self,
        spec: ClaimSpec,
        ttl: float | None,
        delay: float,
        timeout: float | None,
        before_entry: Callable[[ClaimTicket, float], Awaitable[None]] | None = None,
    ) -> Hold | None:
        """Wait until the claim is admitted. Return None if it must not wait, or if a draining node takes no item.

        Args:
            spec: The parameters of the claim.
            ttl: The seconds of the lease; None uses the default.
            delay: The lock delay: seconds for which the lock stays unavailable after the lease expires.
            timeout: The seconds to wait; None uses the default. With 0, the claim must be admitted on entry.
            before_entry: Awaited with each new ticket and the deadline of its entry. Its exception ends the wait.

        Raises:
            DeadlineExceeded: The wait timed out. The error names the holders.
            NoQuorum: No majority can be reached.
            Conflict: Other users give this name different parameters, or the waiting claim was revoked.
        """
        acquire = functools.partial(self._acquire, spec, ttl, delay, timeout, before_entry)
        return await (acquire(0.0) if (stand_in := stand_in_var.get()) is None else stand_in(spec, acquire))

    async def _acquire(
        self,
        spec: ClaimSpec,
        ttl: float | None,
        delay: float,
        timeout: float | None,
        before_entry: Callable[[ClaimTicket, float], Awaitable[None]] | None,
        least_s: float,
    ) -> Hold | None:
        if least_s:
            timeout = max(least_s, self.port.timeout_s if timeout is None else timeout)
        ends_at = self.ends_at(timeout)
        enters_by = self.ends_at(None) if timeout == 0 else ends_at
        while (ticket := await self._new_ticket(spec, ttl, delay, enters_by)) is not None:
            try:
                if before_entry is not None:
                    await before_entry(ticket, enters_by)
                # `enqueue` returns whether the claim exists. Its token is 0 while it waits.
                if await ticket.enqueue(enters_by) and not ticket.token:
                    if timeout == 0:
                        raise await self._timeout_error(spec)
                    await self._wait_for_admission(ticket, ends_at)
                # Confirm the queue item, so that its delivery counts as a try.
                if ticket.is_unseen and ticket.state is not LeaseState.EXPIRED:
                    await ticket.set_value(b"")
                is_valid = ticket.state is not LeaseState.EXPIRED
                # `hand_over` returns False if the owner may no longer take the hold, as during a drain or after a
                # client's `close`.
                if is_valid and ticket.token and ticket.hand_over(hold := Hold(ticket)):
                    if (on_hold := on_hold_var.get()) is not None:
                        on_hold(ticket)
                    return hold
            except Error:
                await ticket.withdraw()
                raise
            except BaseException:  # a client's `close` must not replace a cancellation or an interrupt
                with contextlib.suppress(Error):
                    await ticket.withdraw()
                raise
            await ticket.withdraw()
            # A claim that must not wait gives up here. After an expired lease, the loop tries again with a new ticket.
            if is_valid and not spec.waits:
                break
            if self.port.steady() >= enters_by:
                raise await self._timeout_error(spec)
        return None

    async def watch(self, spec: ClaimSpec) -> "AsyncIterator[LineShown | None]":
        """Yield a wait queue's state now and after each change; None while it is unused."""
        # The revision of the last state: 0 for an unused wait queue. -1 matches none, so the first poll returns at
        # once.
        seen = -1
        while seen < 0 or not self.port.is_closed():  # another poll would reopen the client
            poll = functools.partial(self.poll_queue, spec, "changed", seen)
            if (reply := await self.port.unless_closed(self.port.poll(poll, _is_met, wait_s=self.WAIT_S))) is None:
                return
            queue = next(iter(reply.lines), None)
            seen = 0 if queue is None else queue.changed
            yield queue
        raise Error("this client was closed during a watch", hint="end the watch before closing the client")

    async def wait_left(self, spec: ClaimSpec, token: int, timeout: float | None) -> None:
        """Return when no claim holds the primitive with this token. It raises as `acquire_claim` does."""
        poll = functools.partial(self.poll_queue, spec, "left", token)
        left_s = self.ends_at(timeout) - self.port.steady()
        if not (await self.port.poll(poll, _is_met, timeout_s=left_s, wait_s=self.WAIT_S)).met:
            raise DeadlineExceeded(
                f"{spec}: other participants were still there, and did not leave in time",
                hint=f"give the barrier a longer timeout=, or list the participants with `fdn {spec.kind} ls`",
            )

    def ends_at(self, timeout: float | None) -> float:
        """Return the end of a wait, by the port's clock."""
        if timeout is not None and timeout < 0:
            raise BadRequest(f"timeout={timeout}", hint="expected seconds, 0 or more")
        return self.port.steady() + (self.port.timeout_s if timeout is None else timeout)

    async def _wait_for_admission(self, ticket: ClaimTicket, ends_at: float) -> None:
        """Return when the claim holds, or has expired. It keeps its place through outages, as long as its lease."""

        async def is_settled(wait_s: float) -> bool:
            is_gone = ticket.state is LeaseState.EXPIRED or not await ticket.poll("held", wait_s)
            if is_gone and ticket.state is not LeaseState.EXPIRED:
                raise lost_hold_error(ticket.spec)
            return is_gone or ticket.token > 0

        if not await self.port.poll(is_settled, timeout_s=ends_at - self.port.steady(), wait_s=self.WAIT_S):
            raise await self._timeout_error(ticket.spec)

    async def _timeout_error(self, spec: ClaimSpec) -> Error:
        """Return the error for a wait that has timed out. It names the holders if they can be read quickly."""
        try:
            queues = await self.inspect(spec.kind, spec.name, _EXPLAIN_S)
        except NoQuorum as error:
            return error
        except Error:
            queues = ()
        if not queues:
            return DeadlineExceeded(f"{spec} was not acquired in time", hint="pass a longer timeout=")
        queue = queues[0]
        holders = ", ".join(queue.owners.get(claim.session, "?") for claim in queue.holders)
        hint = f"pass a longer timeout=, or list the holders with `fdn {spec.kind} ls`"
        match spec.kind:
            case "barrier" if not holders:
                why = f"{queue.waits - queue.absent} of {queue.size} were there"
                if queue.absent:
                    why += f", and {queue.absent} had disconnected"
                if parties := sorted(claim.party for claim in queue.waiting if claim.party):
                    why += f"; the parties that have arrived are {', '.join(parties)}"
            case "queue":
                # `waits` counts the waiters, including this caller.
                why = f"the queue is empty, {queue.waits - 1} others wait"
            case _:
                why = f"{holders or 'nobody'} has it, {queue.waits - 1} others wait"
                if spec.kind == "semaphore" and queue.size != spec.size:
                    import shlex

                    why += f"; a resize has set its permits to {queue.size} in place of {spec.size}"
                    hint = f"undo that with `fdn semaphore resize {shlex.quote(spec.name)} 0`, or {hint}"
                waiters = {queue.owners.get(claim.session) for claim in queue.waiting}
                if spec.kind != "barrier" and any(queue.owners.get(it.session, "") in waiters for it in queue.holders):
                    hint = f"{hint}; if one task or thread has acquired it twice, note that a hold is not reentrant"
        return DeadlineExceeded(
            f"{spec} was not acquired in time: {why}",
            hint=hint,
            holders=holders,
        )

    # -- the access to consensus, which a subclass implements

    @abc.abstractmethod
    async def _new_ticket(self, spec: ClaimSpec, ttl: float | None, delay: float, ends_at: float) -> ClaimTicket | None:
        """Return a ticket with a safe lease, or None if a draining node takes no item."""

    @abc.abstractmethod
    def is_ending(self) -> bool:
        """Return whether a queue's worker must stop, because its node drains or its client is closed."""

    def closes(self) -> int:
        """Return how often the client was closed. A closed client reopens at its next request, unlike a node."""
        return 0

    def stops(self) -> int:
        """Return how often the client was closed or drained. Each time ends its loops over job queues."""
        return self.closes()

    def taking(self) -> contextlib.AbstractContextManager[None]:
        """Return a block in which a queue's loop waits for items. A client's drain ends that wait."""
        return contextlib.nullcontext()

    def on_loop_body(self, items: Sequence[Hold]) -> None:  # noqa: B027
        """Note the items of a loop's body, for which a client's drain waits."""

    @abc.abstractmethod
    async def execute(self, operation: "PushItem | ResizeSemaphore", timeout: float | None = None) -> Any:
        """Execute an operation that adds a queue item or resizes a semaphore, and return its result."""

    @abc.abstractmethod
    async def postpone(self, name: str, value: bytes) -> None:
        """Copy a job queue item to the dead-letter queue, and schedule its automatic retry."""

    @abc.abstractmethod
    async def inspect(self, kind: str, name: str = "", timeout: float | None = None) -> "tuple[LineShown, ...]":
        """Return the state of one wait queue, or of all of this kind. An unused name has no wait queue."""

    @abc.abstractmethod
    async def poll_queue(self, spec: ClaimSpec, until: str, number: int, wait_s: float) -> "WaitQueueReply":
        """Long-poll a wait queue until it has `changed` from revision `number`, or that token's holders have `left`."""


def _is_met(found: "WaitQueueReply") -> bool:
    return found.met
