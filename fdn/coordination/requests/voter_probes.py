"""Pings to the voters while a request is overdue, so that its error can name every missing voter.

Membership cannot name them in time: a node that is cut off suspects its peers one by one, and ever more slowly.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from fdn.errors import Error
from fdn.scopes.background import start_task, stop_task

__all__ = ("VoterProbes",)


class VoterProbes:
    """Pings voters in rounds, each voter at most once per `timeout_s`. It belongs to the control plane's loop.

    Args:
        ping: Returns when the node has replied within the given seconds, and raises `Error` otherwise.
        timeout_s: Returns the seconds after which a voter counts as silent.
    """

    def __init__(
        self,
        ping: Callable[[str, float], Awaitable[None]],
        loop: asyncio.AbstractEventLoop,
        timeout_s: Callable[[], float],
    ) -> None:
        self._ping = ping
        self._loop = loop
        self._timeout_s = timeout_s
        self._silent: set[str] = set()
        self._wanted: tuple[str, ...] = ()
        self._task: asyncio.Task[None] | None = None

    def probe(self, voters: Iterable[str]) -> None:
        """Ping these voters in the next round. The rounds end when no caller requests another."""
        self._wanted = tuple(voters)
        if self._wanted and (self._task is None or self._task.done()):
            self._task = start_task(self._run(), self._loop)

    def is_silent(self, node: str) -> bool:
        """Return whether the latest ping of a node has failed. The record is cleared when the rounds end."""
        return node in self._silent

    async def close(self) -> None:
        """End the rounds. Idempotent."""
        await stop_task(self._task)

    async def _run(self) -> None:
        while self._wanted:
            voters, self._wanted = self._wanted, ()
            await asyncio.gather(asyncio.sleep(self._timeout_s()), *map(self._ping_one, voters))
        self._silent.clear()

    async def _ping_one(self, node: str) -> None:
        try:
            await self._ping(node, self._timeout_s())
        except Error:
            self._silent.add(node)
        else:
            self._silent.discard(node)
