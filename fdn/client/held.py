"""Locks of clients: the part that both clients share, and the asyncio form."""

from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from fdn.client.claims import ClaimSteps
from fdn.coordination.locks.lease import LeaseState
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.client.agreement import AgreeingDriver
    from fdn.coordination.requests.messages import LineShown

__all__ = ("BaseClaim", "ClientClaim")


class _Fence(NamedTuple):
    kind: str
    name: str
    token: int


class BaseClaim:
    """The state of a client's lock."""

    def __init__(self, client: "AgreeingDriver[Any]", steps: ClaimSteps, timeout: Duration | None) -> None:
        self._client = client
        self._steps = steps
        self._timeout = to_seconds("timeout", timeout)
        self._tried = False  # `try_acquire` holds the lock for the next block
        self._blocks: dict[object, list[ClaimSteps]] = {}  # by task or thread

    def __repr__(self) -> str:
        state = f"token={self.token} {self.state}" if self._steps.in_use and self.token else "not held"
        return f"<{self._steps.kind} {self.name!r} {state}>"

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._steps.name

    @property
    def token(self) -> int:
        """The fencing token. It exceeds the token of every earlier holder that this holder excludes."""
        return self._steps.token

    @property
    def guard(self) -> Any:
        """The fencing condition that `kv.put(..., guard=lock)` sends with a write."""
        return _Fence(self._steps.kind, self.name, self.token)

    @property
    def value(self) -> Any:
        """The queue item, or the value that the holder has published."""
        return self._steps.value

    @property
    def attempt(self) -> int:
        """The number of deliveries of a queue item, including this delivery."""
        return self._steps.attempt

    @property
    def state(self) -> LeaseState:
        """`safe`, `jeopardy` (renewals get no answer) or `expired` (lost or released)."""
        return self._steps.state

    @property
    def heard_at(self) -> float:
        """The send time of the last confirmed renewal, in seconds since this machine started."""
        return self._steps.heard_at

    def _reserve(self) -> Self:
        """Return this object for one acquisition, or a copy if another acquisition uses it."""
        steps, is_busy = self._steps.unused(), self._steps.in_use
        steps.in_use = True
        if is_busy:
            return type(self)(self._client, steps, self._timeout)
        self._steps, self._tried = steps, False
        return self

    async def _acquire(self, timeout: Duration | None) -> bool:
        limit = self._timeout if timeout is None else to_seconds("timeout", timeout)
        steps = self._reserve()._steps
        if got := await self._client._acquire(steps, limit):
            self._steps = steps
        return got

    async def _try_acquire(self) -> Self | None:
        claim = type(self)(self._client, self._reserve()._steps, self._timeout)
        claim._steps.never_wait()
        claim._tried = await self._client._acquire(claim._steps, None)
        return claim if claim._tried else None

    async def _enter(self, user: object) -> Self:
        claim = self
        if not (self._tried and self._steps.in_use):
            claim = self._reserve()
            await self._client._acquire(claim._steps, self._timeout)
        self._tried = False
        self._blocks.setdefault(user, []).append(claim._steps)
        return claim

    def _exit(self, user: object, error: BaseException | None) -> Any:
        if user not in self._blocks:  # a fixture or an exit stack may end the block elsewhere
            user = next(iter(self._blocks), user)
        *outer, steps = self._blocks.pop(user, [self._steps])
        if outer:
            self._blocks[user] = outer
        return self._client._do(steps.end(error, self._timeout))

    async def _look(self) -> "LineShown | None":
        from fdn.consensus.claims import ClaimKind

        return next(iter(await self._client._claim_service.look(ClaimKind(self._steps.kind), self.name)), None)


class ClientClaim(BaseClaim):
    """A lock of `fdn.Client`: `async with client.lock("nightly-job") as lock`.

    A background task renews the lease. `fdn.Lock` describes the guarantees. This object is both the lock and its hold.
    """

    async def __aenter__(self) -> "ClientClaim":
        claim: ClientClaim = await self._enter(_task())
        return claim

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._exit(_task(), error)

    async def acquire(self, timeout: Duration | None = None) -> bool:
        """Wait for the lock, and return True. A claim with `waits=False` returns False instead of waiting.

        Raises:
            DeadlineExceeded: The lock did not become free within `timeout`. The request is withdrawn.
            Conflict: Other users give this name different parameters.
            NoQuorum: No majority of the voters is reachable.
        """
        return bool(await self._acquire(timeout))

    async def try_acquire(self) -> "ClientClaim | None":
        """Take the lock without waiting, or return None. Use the result in `async with`, or release it."""
        claim: ClientClaim | None = await self._try_acquire()
        return claim

    async def look(self) -> "LineShown | None":
        """Return the holders and waiters, or None if the lock is unused."""
        shown: LineShown | None = await self._look()
        return shown

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Return True as soon as the lock is lost or released, or False after `timeout`."""
        return bool(await self._client._do(self._steps.wait_lost(to_seconds("timeout", timeout))))

    async def release(self, *, done: bool = True) -> bool:
        """Release the lock. Return False if it was already lost. `done=False` returns an item to its queue.

        Raises:
            Error: The cluster did not answer. The lock becomes free when its lease expires.
        """
        return bool(await self._client._do(self._steps.leave(done, self._timeout)))

    async def aclose(self) -> None:
        """Release the lock if it is held. An unreleased item returns to its queue."""
        if self._steps.in_use:
            await self.release(done=False)


def _task() -> object:
    import asyncio

    return asyncio.current_task()
