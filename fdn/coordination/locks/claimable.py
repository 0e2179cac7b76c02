"""The base class of primitives that can be held, with `async with` or with `acquire` and `release`."""

import asyncio
import logging
from types import TracebackType
from typing import Any

import msgspec

from fdn.consensus.claims import Enter
from fdn.coordination.locks.claims import ClaimService, Hold, lost
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.requests.messages import LineShown
from fdn.errors import BadRequest, Error, NoQuorum
from fdn.handle import Handle
from fdn.values.durations import TTL_S_MAX, Duration, to_seconds
from fdn.values.raw_values import valid_text

__all__ = ("Claimable",)

_log = logging.getLogger("fdn.coordination.claimable")


class Claimable(Handle):
    """The base of locks, semaphores, elections, barriers and queues. Many tasks may share one object."""

    def __init__(
        self,
        claim_service: ClaimService,
        wanted: Enter,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        beside: "Claimable | None" = None,
    ) -> None:
        self._claim_service = claim_service
        self._wanted = wanted
        valid_text("the name", wanted.name)
        valid_text("the party", wanted.party)
        self._ttl = to_seconds("ttl", ttl, longest=TTL_S_MAX)
        self._delay = to_seconds("delay", delay, longest=TTL_S_MAX, required=True)
        self._timeout = to_seconds("timeout", timeout)
        # The holds of the tasks that are inside `async with`.
        self._held: dict[asyncio.Task[Any] | None, Hold] = {} if beside is None else beside._held

    def __repr__(self) -> str:
        return f"<{self._wanted.kind} {self._wanted.name!r}>"

    async def acquire(self, *, timeout: Duration | None = None) -> Hold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it.

        Args:
            timeout: The longest wait. None uses this object's timeout.

        Raises:
            DeadlineExceeded: The wait timed out. The error names the holders, and the request is withdrawn.
            NoQuorum: No majority of the voters is reachable.
            Conflict: Other users give this name different parameters.
        """
        wait = self._timeout if timeout is None else to_seconds("timeout", timeout)
        hold = await self._claim_service.enter(self._wanted, ttl=self._ttl, delay=self._delay, timeout=wait)
        assert hold is not None
        hold._on_exit = self.end
        return hold

    async def try_acquire(self) -> Hold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
        wanted = msgspec.structs.replace(self._wanted, waits=False)
        hold = await self._claim_service.enter(wanted, ttl=self._ttl, delay=self._delay)
        if hold is not None:
            hold._on_exit = self.end
        return hold

    async def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
        found = await self._claim_service.look(self._wanted.kind, self._wanted.name)
        return found[0] if found else None

    async def __aenter__(self) -> Hold:
        task = asyncio.current_task()
        if task in self._held:
            raise BadRequest(
                f"this task has {self._wanted.kind} {self._wanted.name!r} already, and would wait for itself",
                hint="release it first; a shared hold cannot be upgraded to an exclusive one",
            )
        self._held[task] = hold = await self.acquire()
        return hold

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.end(self._held.pop(asyncio.current_task()), error)

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`.

        Raises:
            Conflict: The hold was lost, and `error` is None.
        """
        was_held = hold.state is not LeaseState.EXPIRED  # which is known without a majority, too
        try:
            if isinstance(error, NoQuorum):
                hold._leave(done=False)  # waiting for the answer would delay this error past the caller's deadline
            else:
                was_held = await hold.release(done=error is None)
        except Error as late:
            _log.warning("%s %r will be released later: %s", self._wanted.kind, self._wanted.name, late)
        if was_held:
            return
        problem = lost(self._wanted.kind, self._wanted.name)
        if error is None:
            raise problem
        error.add_note(str(problem))
