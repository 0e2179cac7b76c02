"""A node's wait for the messages that are still on their way to its draining receivers.

The members confirm with `fdn.node.flushed`, after passing their `SendBarrier`. Receivers that begin to wait together
share one round of requests, because all clients of a draining node move at the same moment.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from fdn.calls.send_barrier import SendBarrier
from fdn.scopes.background import TaskSet, cancel_all, done_within

__all__ = ("Arrivals",)

_GATHER_S: Final = 0.002  # how long a round takes further receivers on
_GATHER_S_MAX: Final = 0.25  # that time doubles with each running round, because members answer few at once


class _Round:
    """The receivers of one round, and its task."""

    task: "asyncio.Task[None]"

    def __init__(self) -> None:
        self.services: set[str] = set()
        self.patterns: set[str] = set()


class Arrivals:
    """Waits for messages in flight, on the data plane's loop. Each wait returns quietly after its timeout.

    Args:
        flush_members: Requests `fdn.node.flushed` from the other members, for services and patterns. None means all.
    """

    def __init__(
        self,
        node: str,
        barrier: SendBarrier,
        flush_members: Callable[[set[str] | None, set[str] | None, float], Awaitable[None]],
        timeout_s_max: float,
    ) -> None:
        self._node = node
        self._barrier = barrier
        self._flush_members = flush_members
        self._timeout_s_max = timeout_s_max
        self._round: _Round | None = None
        self._tasks = TaskSet("fdn-arrivals")

    async def of_service(self, name: str) -> None:
        """Return when the calls and casts that were routed to a service of this node have arrived."""
        (joined := self._open_round()).services.add(name)
        await asyncio.shield(joined.task)

    async def of_pattern(self, pattern: str, timeout_s: float) -> None:
        """Return when the matching events that were routed to this node have arrived."""
        (joined := self._open_round()).patterns.add(pattern)
        await asyncio.wait([joined.task], timeout=timeout_s)

    async def of_all(self) -> None:
        """Return when all messages that other members have routed to this node have arrived."""
        await self._flush_members(None, None, self._timeout_s_max)

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    def _open_round(self) -> _Round:
        if self._round is None:
            self._round = _Round()
            self._round.task = self._tasks.spawn(self._run(self._round))
        return self._round

    async def _run(self, joined: _Round) -> None:
        await asyncio.sleep(min(_GATHER_S * 2 ** min(len(self._tasks) - 1, 16), _GATHER_S_MAX))
        self._round = None
        here = self._barrier.flush_to(self._node, joined.services, joined.patterns)
        await asyncio.gather(
            done_within(self._timeout_s_max, here),
            self._flush_members(joined.services, joined.patterns, self._timeout_s_max),
        )
