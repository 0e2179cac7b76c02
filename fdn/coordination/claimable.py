"""What can be held for a while: with `async with`, or with `acquire` and `release`."""

import asyncio
import logging
from types import TracebackType
from typing import Any

import msgspec

from fdn.consensus.claims import Enter
from fdn.coordination.claims import ClaimDesk, Hold, lost
from fdn.coordination.lease import LeaseState
from fdn.coordination.messages import LineShown
from fdn.durations import TTL_S_MAX, Duration, to_seconds
from fdn.errors import BadRequest, Error, NoQuorum

__all__ = ("Claimable",)

_log = logging.getLogger(__name__)


class Claimable:
    """See the module. One object may be used by many tasks at a time, each of which waits for its own turn.

    Args:
        desk: This node's.
        wanted: What is asked for each time.
        ttl: Seconds that this node may be silent before it loses what it holds; None takes `consensus.session_ttl_s`.
        delay: Seconds for which nobody else gets it after it was lost so.
        timeout: Seconds that `async with` waits; None takes `calls.timeout_s`.
        beside: Another one that no task may have at the same time.
    """

    def __init__(
        self,
        desk: ClaimDesk,
        wanted: Enter,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        beside: "Claimable | None" = None,
    ) -> None:
        self._desk = desk
        self._wanted = wanted
        self._ttl = to_seconds("ttl", ttl, longest=TTL_S_MAX)
        self._delay = to_seconds("delay", delay, longest=TTL_S_MAX, required=True)
        self._timeout = to_seconds("timeout", timeout)
        # By whoever is within `async with`.
        self._held: dict[asyncio.Task[Any] | None, Hold] = {} if beside is None else beside._held

    def __repr__(self) -> str:
        return f"<{self._wanted.kind} {self._wanted.name!r}>"

    async def acquire(self, *, timeout: Duration | None = None) -> Hold:
        """Wait for one's turn, in the order of requests; `release` what is returned.

        Args:
            timeout: Seconds to wait; None takes what was said before.

        Raises:
            DeadlineExceeded: It was not to be had in time; says who holds it. Nothing is left behind.
            NoQuorum: No majority can be reached.
            Conflict: Others use it in another way.
        """
        wait = self._timeout if timeout is None else to_seconds("timeout", timeout)
        hold = await self._desk.enter(self._wanted, ttl=self._ttl, delay=self._delay, timeout=wait)
        assert hold is not None
        hold._on_exit = self.end
        return hold

    async def try_acquire(self) -> Hold | None:
        """Acquire without waiting; None if another holder has it. Use the result in `async with`, or release it.

        Raises:
            Error: As `acquire`.
        """
        wanted = msgspec.structs.replace(self._wanted, waits=False)
        hold = await self._desk.enter(wanted, ttl=self._ttl, delay=self._delay)
        if hold is not None:
            hold._on_exit = self.end
        return hold

    async def look(self) -> LineShown | None:
        """Who holds it, and who waits; None if nobody does.

        Raises:
            Error: As `acquire`.
        """
        found = await self._desk.look(self._wanted.kind, self._wanted.name)
        return found[0] if found else None

    async def __aenter__(self) -> Hold:
        task = asyncio.current_task()
        if task in self._held:
            raise BadRequest(
                f"this task has {self._wanted.kind} {self._wanted.name!r} already, and would wait for itself",
                hint="give it back first; what is shared cannot be made exclusive on the way",
            )
        self._held[task] = hold = await self.acquire()
        return hold

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.end(self._held.pop(asyncio.current_task()), error)

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """What the end of an `async with` block does: give it back, and say so if it was lost meanwhile.

        Args:
            hold: What was acquired.
            error: What the work under it has raised.

        Raises:
            Conflict: It was lost, and there was no error that would be hidden by that.
        """
        was_held = hold.state is not LeaseState.EXPIRED  # which is known without a majority, too
        try:
            if isinstance(error, NoQuorum):
                hold._leave(done=False)  # waiting for the answer would delay this error past the caller's deadline
            else:
                was_held = await hold.release(done=error is None)
        except Error as late:
            _log.warning("%s %r is given back later: %s", self._wanted.kind, self._wanted.name, late)
        if was_held:
            return
        problem = lost(self._wanted.kind, self._wanted.name)
        if error is None:
            raise problem
        error.add_note(str(problem))
