"""A timer that runs on exactly one node of the cluster."""

import asyncio
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from fdn.coordination.locks.claims import Hold
from fdn.coordination.locks.election import Election
from fdn.coordination.locks.lease import LeaseState
from fdn.errors import Error
from fdn.scopes.background import cancel, start_task, stop_task
from fdn.system_requests.retry import any_error, with_retries

__all__ = ("SingletonTimer",)

_log = logging.getLogger(__name__)
_BACKOFF_S: Final = 1.0  # after an error, such as a missing majority


class SingletonTimer:
    """Campaigns in an election continuously, and lets a timer's handler run only while this node leads.

    When leadership is lost, the running handlers are cancelled before another node can lead. That holds within the
    limits of a lease; see `fdn.coordination.locks.lock.Lock`.

    Args:
        name: The timer's name, for the log.
        election: Creates the election, once the node runs.
        is_draining: Returns whether the node drains, and so gives up its lease on purpose.
    """

    def __init__(self, name: str, election: Callable[[], Election], is_draining: Callable[[], bool]) -> None:
        self._name = name
        self._election = election
        self._is_draining = is_draining
        self._hold: Hold | None = None
        self._won: Hold | None = None  # set before `_hold`, which waits for the take-over
        self._campaign: asyncio.Task[None] | None = None
        self._runs: set[asyncio.Task[Any]] = set()

    def begin(self, take_over: Callable[[Hold], Awaitable[None]] | None = None) -> None:
        """Start campaigning. After each win, no run begins until `take_over` has returned."""
        self._campaign = start_task(self._lead(take_over), name=f"fdn-singleton-timer-{self._name}")

    def resign(self) -> None:
        """Stop campaigning, and release the lease in the background. The caller has waited for the last run."""
        cancel(self._campaign)
        if (hold := self._won) is not None:
            self._end_term()
            hold._ticket.release_in_background()

    async def close(self) -> None:
        """Stop campaigning. Idempotent."""
        await stop_task(self._campaign)

    def may_run(self) -> bool:
        """Return whether this node may start a run now: it leads, and its lease is safe."""
        return self._hold is not None and self._hold.state is LeaseState.SAFE

    def is_held(self) -> bool:
        """Return whether this node has the lease, even during the take-over, or while it cannot reach the majority."""
        return self._won is not None

    def bound(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function so that its run is cancelled if another node may soon lead."""

        @functools.wraps(handler)
        async def run(*arguments: Any, **given: Any) -> Any:
            task = asyncio.current_task()
            assert task is not None
            self._runs.add(task)
            try:
                result = handler(*arguments, **given)
                return await result if inspect.isawaitable(result) else result
            finally:
                self._runs.discard(task)

        return run

    async def _lead(self, take_over: Callable[[Hold], Awaitable[None]] | None) -> None:
        async def serve_terms() -> None:
            while True:
                hold = self._won = await self._election().acquire()
                _log.info("this node now runs the singleton timer %s", self._name)
                if take_over is not None:
                    await take_over(hold)
                self._hold = hold
                await hold.wait_lost()
                self._end_term()
                await hold.release()

        def on_failure(error: Error) -> None:
            _log.info("no node is known to run the singleton timer %s: %s", self._name, error)
            self._end_runs()

        await with_retries(serve_terms, _BACKOFF_S, when=any_error, on_retry=on_failure)

    def _end_term(self) -> None:
        self._end_runs()
        text = "this node no longer runs the singleton timer %s; another node may take over"
        _log.log(logging.INFO if self._is_draining() else logging.WARNING, text, self._name)

    def _end_runs(self) -> None:
        self._hold = self._won = None
        for task in self._runs:
            task.cancel()
