"""`client.lock` and `client.claim`: the API in which one object is both a lock and its hold.

A node's `fdn.Lock` is not its `Hold`. In the clients' released API it also is, so this module adapts the shared
implementation. It adds no rule of its own: `ClaimService` waits for the claim and holds it, and `Queue` counts the
delivery attempts of an item.

A *claim* is a place in the wait queue of a lock or similar primitive. Its *ticket* is the owner's state of that claim.

A lock object shows the token and state of one `Acquisition`, but several tasks or threads may share the object. So
`BaseClaim._reserve` gives each attempt an acquisition of its own:

- If the current acquisition has never had a ticket, and is not in use, the attempt takes it.
- If it has ended, a clone replaces it in this object.
- If it is still waiting or holding, the attempt uses a clone, which this object does not show yet.

A `with` block yields a separate object, which shows only its own acquisition.

A task or thread sees its own acquisition through the shared object until the release, even after the lease is lost.
So a stale holder neither writes under the next holder's token, nor releases that hold. Any other caller sees the
latest acquisition, because a program may acquire on one thread, and release on another. A caller whose
attempt has failed, or that has released its own hold, keeps seeing that acquisition. So it releases no other hold.
"""

import contextvars
import functools
import math
import weakref
from collections.abc import AsyncGenerator, AsyncIterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from fdn.client.claim_service import ClientClaimService
from fdn.client.client_operations import Steps
from fdn.client.client_ticket import ClientTicket
from fdn.client.port import ClientPort
from fdn.client.signals import Signal
from fdn.coordination.locks.claim_ticket import ClaimSpec
from fdn.coordination.locks.claims import Hold
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.locks.with_blocks import BlockPlace, OpenBlocks, block_place
from fdn.errors import BadRequest, Conflict, Error
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.durations import TTL_S_MAX, Duration, to_seconds

if TYPE_CHECKING:
    from fdn.coordination.requests.messages import LineShown

__all__ = ("Acquisition", "BaseClaim", "ClientClaim")


class _Fence(NamedTuple):
    """The fencing condition of a held lock, as a guarded write sends it."""

    kind: str
    name: str
    token: int


class _Holder:
    """A task or thread that has acquired a lock. Its child tasks inherit it, until they acquire a lock themselves."""

    def __init__(self, runner: object) -> None:
        self.runner = runner


_holder_var: Final = contextvars.ContextVar[_Holder | None]("fdn_lock_holder", default=None)


class Acquisition(ClientClaimService):
    """One acquisition of a `ClientClaim`: a claim service that remembers its latest ticket.

    Args:
        fields: The fields of `fdn.line.enter`, `ttl` and `delay`. A queue also takes `tries` and `objection`.
    """

    ticket: ClientTicket | None = None
    _hold: Hold | None = None
    in_use = False  # true from `BaseClaim._reserve` until the release, or until the acquisition fails
    ended_by: weakref.ref[_Holder] | None = None  # the caller that has released it, or has failed to acquire it

    def __init__(self, port: ClientPort, **fields: Any) -> None:
        super().__init__(port)
        # Creates an unused acquisition with the same fields. It copies `fields` before the lines below remove some.
        self.clone = functools.partial(Acquisition, port, **fields)
        # Wakes `wait_lost_steps` when the lease changes.
        self.changed = Signal()
        # only the blocking client goes on renewing after `close`
        self.outlives_close = port.blocks
        self._ttl = to_seconds("ttl", fields.pop("ttl"), longest=TTL_S_MAX)
        self._delay = to_seconds("delay", fields.pop("delay", 0.0), longest=TTL_S_MAX, required=True)
        self._queue = None
        if fields["kind"] == "queue":
            from fdn.coordination.job_queue.queue import Queue

            options = {key: fields.pop(key) for key in ("tries", "objection") if key in fields}
            self._queue = Queue(self, fields["name"], ttl=self._ttl, **options)
        if unknown := [key for key in fields if key not in ClaimSpec._fields]:
            raise BadRequest(f"a claim has no field `{unknown[0]}`", hint=f"expected {', '.join(ClaimSpec._fields)}")
        self.wanted = ClaimSpec(**fields)

    async def acquire(self, timeout: float | None, waits: bool = True) -> bool:
        """Wait until the claim is granted. Return False if it is not granted at once and must not wait."""
        wanted = self.wanted if waits else self.wanted._replace(waits=False)
        take = functools.partial(self.acquire_claim, wanted, self._ttl, self._delay, timeout and max(timeout, 0.0))
        hold: Any = None
        try:
            hold = await (take() if self._queue is None else self._queue._next_item(take))
        finally:
            self.in_use = hold is not None
        if hold is not None:
            # a queue may return to an item that it has skipped, so this need not be the latest ticket
            self.ticket = hold._ticket
            self._hold = hold  # a queue takes back an item whose hold is dropped
        return self.in_use

    async def release(self, done: bool, timeout: float | None) -> bool:
        """Release the claim, or end its wait. Return whether this call has ended a hold."""
        if self.in_use:
            self.ended_by = self.caller()
        ticket, self.in_use = self.ticket, False
        # Nothing is left to release: no claim, a finished release, or a waiter whose lease has ended.
        if ticket is None or ticket._was_held is not None or (not ticket.token and ticket.lease.lease.is_over):
            return False
        with ticket.ending():
            try:
                if self._queue is not None and not done:
                    await self._queue._fail(Hold(ticket))
            finally:
                was_held = await ticket.release(done, timeout)
        return was_held

    def caller(self) -> weakref.ref[_Holder] | None:
        """Return the holder of the calling task or thread, unless it has none or only inherits one."""
        holder = _holder_var.get()
        return weakref.ref(holder) if holder and holder.runner == self.port.client._sender_id() else None

    def wait_lost_steps(self, timeout: Duration | None) -> Steps[bool]:
        """Wait until the claim is lost or released, and return True. Return False after `timeout`."""
        ends_at = math.inf if timeout is None else self.port.steady() + to_seconds("timeout", timeout)
        while self.ticket is None or self.ticket.state is not LeaseState.EXPIRED:
            if (left_s := ends_at - self.port.steady()) <= 0:
                return False
            # A lease also changes its state by the passing of time, which fires no signal. So wake up by then.
            change_s = math.inf if self.ticket is None else self.ticket.lease.next_change_s() or 0.0
            yield from self.port.client._operations.sleep(min(left_s, change_s), self.changed)
        return True

    def next_state_steps(self, reported: LeaseState | None) -> Steps[LeaseState]:
        """Wait until the state differs from `reported`, and return it."""
        while self.ticket is not None and self.ticket.state is reported:
            yield from self.port.client._operations.sleep(self.ticket.lease.next_change_s() or 0.0, self.changed)
        return LeaseState.EXPIRED if self.ticket is None else self.ticket.state

    async def _new_ticket(self, spec: ClaimSpec, ttl: float | None, delay: float, ends_at: float) -> ClientTicket:
        self.ticket = await super()._new_ticket(spec, ttl, delay, ends_at)
        return self.ticket


class BaseClaim:
    """The state and logic that the locks of `fdn.Client` and `fdn.sync.Client` share."""

    def __init__(self, acquisition: Acquisition, timeout: Duration | None) -> None:
        self._latest = acquisition
        self._by_holder = weakref.WeakKeyDictionary[_Holder, Acquisition]()
        self._timeout = to_seconds("timeout", timeout)
        self._is_preacquired = False  # whether `try_acquire` has already taken the lock for the next `with` block
        # The acquisition of each open `with` block, because several tasks or threads may share this object.
        self._blocks = OpenBlocks[Acquisition]()

    def __repr__(self) -> str:
        state = f"token={self.token} {self.state}" if self._acquisition.in_use and self.token else "not held"
        return f"<{self._acquisition.wanted} {state}>"

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._acquisition.wanted.name

    @property
    def token(self) -> int:
        """The fencing token. It exceeds the token of every earlier holder that this holder excludes."""
        return (self._acquisition.ticket or ClientTicket).token

    @property
    def guard(self) -> Any:
        """The fencing condition that `kv.put(..., guard=lock)` sends with a write."""
        return _Fence(self._acquisition.wanted.kind, self.name, self.token)

    @property
    def value(self) -> Any:
        """The queue item, or the value that the holder has published."""
        return (self._acquisition.ticket or ClientTicket).value

    @property
    def attempt(self) -> int:
        """The number of deliveries of a queue item, including this delivery."""
        return (self._acquisition.ticket or ClientTicket).attempt

    @property
    def state(self) -> LeaseState:
        """`safe`, `jeopardy` (renewals get no answer) or `expired` (lost or released)."""
        ticket = self._acquisition.ticket
        return ticket.state if ticket else LeaseState.EXPIRED

    @property
    def heard_at(self) -> float:
        """The send time of the last confirmed renewal, in seconds since this machine started."""
        return self._acquisition.ticket.lease.lease.sent_at if self._acquisition.ticket else 0.0

    @property
    def _acquisition(self) -> Acquisition:
        """The acquisition that the calling task or thread holds or has ended itself, or else the latest one."""
        own = None if (holder := _holder_var.get()) is None else self._by_holder.get(holder)
        if own is not None and (own.in_use or (own.ended_by is not None and own.ended_by == own.caller())):
            return own
        return self._latest

    async def _attempt(self, acquisition: Acquisition, timeout: float | None, waits: bool = True) -> bool:
        """Acquire. After a failure, the caller sees the failed acquisition, unless it has another hold."""
        try:
            return await acquisition.acquire(timeout, waits)
        finally:
            if not acquisition.in_use:
                own = self._by_holder.get(_holder_var.get() or _Holder(None))
                if own is None or not own.in_use:
                    self._adopt(acquisition, has_own_object=True)
                    acquisition.ended_by = acquisition.caller()

    def _adopt(self, acquisition: Acquisition, *, has_own_object: bool) -> None:
        """Show an acquisition to the calling task or thread.

        Args:
            has_own_object: Whether the caller gets an object for this hold. The hold then hides no open outer hold.
        """
        runner, holder = acquisition.port.client._sender_id(), _holder_var.get()
        if holder is None or holder.runner != runner:
            _holder_var.set(holder := _Holder(runner))
        outer = self._by_holder.get(holder)
        if not has_own_object or outer is None or outer.ticket is None or outer.ticket.state is LeaseState.EXPIRED:
            self._by_holder[holder] = acquisition
        if not has_own_object:
            self._latest = acquisition

    def _reserve(self) -> Acquisition:
        """Return an unused acquisition. This object shows it, unless another one is in use."""
        is_busy = self._latest.in_use
        # An acquisition that has had a ticket is not reused.
        acquisition = self._latest.clone() if is_busy or self._latest.ticket else self._latest
        acquisition.in_use = True
        if not is_busy:
            self._latest, self._is_preacquired = acquisition, False
        return acquisition

    async def _acquire(self, timeout: Duration | None) -> Any:
        limit = self._timeout if timeout is None else to_seconds("timeout", timeout)
        acquisition = self._reserve()
        if not await self._attempt(acquisition, limit):
            return False
        self._adopt(acquisition, has_own_object=False)
        return self._hold_of(acquisition)

    async def _try_acquire(self) -> Self | None:
        acquisition = self._reserve()
        if not await self._attempt(acquisition, None, waits=False):
            return None
        self._adopt(acquisition, has_own_object=True)
        return self._hold_of(acquisition)

    def _hold_of(self, acquisition: Acquisition) -> Self:
        """Return a separate object for a hold, so that only its next `with` block skips the acquisition."""
        claim = type(self)(acquisition, self._timeout)
        claim._is_preacquired = True
        return claim

    async def _enter(self, place: BlockPlace) -> Self:
        """Acquire the lock for a `with` block, and remember which acquisition belongs to that block."""
        claim, acquisition = self, self._latest
        if not (self._is_preacquired and acquisition.in_use):
            acquisition = self._reserve()
            claim = type(self)(acquisition, self._timeout)  # keeps its token when this object is acquired again
            if await self._attempt(acquisition, self._timeout):
                self._adopt(acquisition, has_own_object=True)
        self._is_preacquired = False
        self._blocks.add(place, acquisition)
        return claim

    async def _exit(self, place: BlockPlace, error: BaseException | None) -> None:
        """Release the hold of a `with` block.

        Raise if the lock was lost or the release fails. If the block has raised `error`, add a note to that error
        instead.
        """
        await self._end(self._blocks.pop(place) or self._acquisition, error)

    async def _end(self, acquisition: Acquisition, error: BaseException | None) -> None:
        if not acquisition.in_use and acquisition.ticket is not None and acquisition.ticket._was_held:
            return  # the program has released it
        # known locally, so also without a quorum
        was_lost = acquisition.ticket is not None and acquisition.ticket.state is LeaseState.EXPIRED
        problem: Error | None = None
        try:
            # The first argument is `done`: after an exception, a queue item returns to its queue. False means that the
            # hold was lost.
            if await acquisition.release(error is None, self._timeout):
                return
        except Error as release_error:
            problem = None if was_lost else release_error
        if problem is None:
            problem = Conflict("the lock was lost meanwhile", hint="another holder may have acquired it", reason="lost")
        if error is None:
            raise problem
        error.add_note(str(problem))

    async def _inspect(self) -> "LineShown | None":
        return next(iter(await self._acquisition.inspect(self._acquisition.wanted.kind, self.name)), None)


class ClientClaim(BaseClaim):
    """A lock of `fdn.Client`: `async with client.lock("nightly-job") as lock`.

    A background task renews the lease. `fdn.Lock` describes the guarantees. This object is both the lock and its hold.
    Tasks may share it: each sees and releases its own hold, and a task without one uses the latest hold.
    After its own release or failed attempt, a task holds nothing, and `release` returns False.
    """

    async def __aenter__(self) -> "ClientClaim":
        return await self._enter(block_place(_task()))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._exit(block_place(_task()), error)

    async def acquire(self, timeout: Duration | None = None) -> "ClientClaim":
        """Wait for the lock, and return the hold. A claim with `waits=False` returns False instead of waiting.

        Raises:
            DeadlineExceeded: The lock did not become free within `timeout`. The request is withdrawn.
            Conflict: Other users give this name different parameters.
            NoQuorum: No majority of the voters is reachable.
        """
        hold: ClientClaim = await self._acquire(timeout)
        return hold

    async def try_acquire(self) -> "ClientClaim | None":
        """Take the lock without waiting, or return None. Use the result in `async with`, or release it."""
        return await self._try_acquire()

    async def end(self, hold: "ClientClaim", error: BaseException | None = None) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`."""
        await self._end(hold._acquisition, error)

    async def look(self) -> "LineShown | None":
        """Return the holders and waiters, or None if the lock is unused."""
        return await self._inspect()

    def states(self) -> AsyncIterator[LeaseState]:
        """Yield the current state and each change, up to `expired`."""
        acquisition = self._acquisition
        reported: LeaseState | None = None

        async def changes() -> AsyncGenerator[LeaseState]:
            nonlocal reported
            while reported is not LeaseState.EXPIRED:
                state: LeaseState = await acquisition.port.client._await_steps(acquisition.next_state_steps(reported))
                reported = state
                yield state

        return WatchIterator(changes)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Return True as soon as the lock is lost or released, or False after `timeout`."""
        return await self._acquisition.port.client._await_steps(self._acquisition.wait_lost_steps(timeout))

    async def release(self, *, done: bool = True) -> bool:
        """Release the lock. Return False if it was already lost. `done=False` returns an item to its queue.

        Raises:
            Error: The cluster did not answer. The client repeats the release in the background.
        """
        return await self._acquisition.release(done, self._timeout)

    async def aclose(self) -> None:
        """Release the lock if it is held. An unreleased item returns to its queue."""
        if self._acquisition.in_use:
            await self.release(done=False)


def _task() -> object:
    import asyncio

    return asyncio.current_task()
