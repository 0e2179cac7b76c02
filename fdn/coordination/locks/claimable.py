"""The base class of primitives that can be held, with `async with` or with `acquire` and `release`."""

import asyncio
import logging
from collections.abc import Sequence
from types import TracebackType
from typing import Any, Final

from fdn.coordination.locks.claim_ticket import ClaimSpec, lost_hold_error
from fdn.coordination.locks.claims import ClaimService, Hold
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.locks.with_blocks import OpenBlocks, block_place
from fdn.coordination.requests.messages import LineShown
from fdn.errors import BadRequest, Error, NoQuorum
from fdn.system_requests.handle import Handle
from fdn.values.durations import TTL_S_MAX, Duration, to_seconds
from fdn.values.raw_values import valid_text

__all__ = ("Claimable",)

_log = logging.getLogger(__name__)
_CLOSING_S: Final = 0.01  # lets asyncio close a generator that its task has abandoned inside a block


class Claimable(Handle):
    """The base of locks, semaphores, elections, barriers and queues. Many tasks may share one object."""

    _KIND: str
    _TIMEOUT_S: float | None = None  # None uses the default of the node or client

    def __init__(
        self,
        claim_service: ClaimService,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        **fields: Any,
    ) -> None:
        self._claim_service = claim_service
        self._spec = ClaimSpec(self._KIND, valid_text("the name", name), **fields)
        self._ttl = to_seconds("ttl", ttl, longest=TTL_S_MAX)
        self._delay = to_seconds("delay", delay, longest=TTL_S_MAX, required=True)
        self._timeout = self._TIMEOUT_S if timeout is None else to_seconds("timeout", timeout)
        # The hold of each open `async with` block, because many tasks may share this object.
        self._blocks: OpenBlocks[Hold] = OpenBlocks()

    def __repr__(self) -> str:
        return f"<{self._spec}>"

    async def acquire(self, timeout: Duration | None = None) -> Hold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it.

        Args:
            timeout: The longest wait. None uses this object's timeout.

        Raises:
            DeadlineExceeded: The wait timed out. The error names the holders, and the request is withdrawn.
            NoQuorum: No majority of the voters is reachable.
            Conflict: Other users give this name different parameters.
        """
        wait = self._timeout if timeout is None else to_seconds("timeout", timeout)
        hold = await self._acquire(self._spec, wait)
        assert hold is not None
        return hold

    async def try_acquire(self) -> Hold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
        return await self._acquire(self._spec._replace(waits=False), None)

    async def _acquire(self, spec: ClaimSpec, timeout: float | None) -> Hold | None:
        hold = await self._claim_service.acquire_claim(spec, self._ttl, self._delay, timeout)
        if hold is not None:
            hold._on_exit = self.end
        return hold

    async def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
        found = await self._claim_service.inspect(self._spec.kind, self._spec.name)
        return found[0] if found else None

    def _holds_max(self) -> float:
        """Return the number of holds that one task can have without waiting for itself."""
        return 1

    async def __aenter__(self) -> Hold:
        task = asyncio.current_task()
        if self._blocks.count(task) >= self._holds_max():
            await asyncio.sleep(_CLOSING_S)
        if self._blocks.count(task) >= self._holds_max():
            raise BadRequest(
                f"this task has {self._spec} already, and would wait for itself",
                hint="release it first; even a second shared hold queues behind a waiting writer",
            )
        self._blocks.add(block_place(task), hold := await self.acquire())
        return hold if hold._drop_guard is None else await hold.__aenter__()  # a queue's item awaits its tasks

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if (hold := self._blocks.pop(block_place(asyncio.current_task()))) is not None:
            await self.end(hold, error)

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`.

        Raises:
            Conflict: The hold was lost, and `error` is None.
        """
        await self._end([getattr(hold, "_handle", hold)], error)  # a blocking caller passes its wrapper

    async def _end(self, holds: Sequence[Hold], error: BaseException | None) -> None:
        # Without a majority, the lease decides. But a late release may still finish a queue's item.
        was_held = (self._KIND == "queue" and error is None) or all(it.state is not LeaseState.EXPIRED for it in holds)
        try:
            if not isinstance(error, NoQuorum):  # waiting for a reply would delay that error past the caller's deadline
                was_held = all([await hold.release(done=error is None) for hold in holds])
        except Error as late:
            _log.warning("%s will be released later: %s", self._spec, late)
        finally:
            for hold in holds:
                if not hold._ticket.is_released:
                    hold._ticket.release_in_background(done=error is None)
        if was_held:
            return
        problem = lost_hold_error(self._spec)
        if error is None:
            raise problem
        error.add_note(str(problem))
