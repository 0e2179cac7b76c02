"""Lets a client leave a stopping node only behind its forwarded messages, which its newer messages would overtake."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from fdn.background import TaskSet, cancel_all
from fdn.calls.caller import Caller
from fdn.errors import Error
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import Link

__all__ = ("ClientHandover",)

_PATIENCE_S: Final = 0.75  # less than a client waits before it goes on at a draining node
_POLL_S: Final = 0.01


class ClientHandover:
    """All methods belong to the data plane's loop."""

    def __init__(self, caller: Caller, links: DataLinks) -> None:
        self._caller = caller
        self._links = links
        self._callbacks: list[Callable[[], object]] = []
        self._tasks = TaskSet("fdn-handover")

    def when_arrived(self, callback: Callable[[], object]) -> None:
        """Call back when the members have read what is on the links now. Concurrent callers share one round."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1:
            self._tasks.spawn(self._call_back())

    async def arrived(self) -> None:
        """Return when the members have read what is on the links now, or when the patience has ended."""
        members = self._links.view.members
        links = [
            it for it in self._links.every() if it.connection and it.peer in members and members[it.peer].reachable
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_PATIENCE_S):
                await asyncio.gather(*map(self._confirm, links))

    async def close(self) -> None:
        """Give up the rounds that are under way."""
        await cancel_all(*self._tasks)

    async def _call_back(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        await self.arrived()
        for callback in callbacks:
            callback()

    async def _confirm(self, link: Link) -> None:
        while link.connection is not None and link.connection.stats().transfers:  # a ping would overtake their chunks
            await self._caller.pause(_POLL_S)
        with contextlib.suppress(Error):  # a lost link delivers nothing late
            await self._caller.ping(link.peer, link.channel, _PATIENCE_S)
