"""The first anti-entropy of a member that has started without CRDT entries.

Until that has ended, the local replica would report converged objects as empty. Roots rarely match while members write,
so the end is found by comparing the numbers of entries.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from fdn.coordination.leaderless.crdt_driver import EventualDriver
from fdn.errors import Error
from fdn.runtime.membership.view import Member
from fdn.scopes.background import start_task, stop_task

__all__ = ("FirstSync",)

_PEERS_MAX: Final = 3
_REPLY_S: Final = 1.0
_POLL_S: Final = 0.05
_WAIT_S: Final = 1.5  # the longest delay of a request
_STALL_S: Final = 3.0  # without progress for this time, the local replica answers


class FirstSync:
    """Tracks the first anti-entropy of one replica. It belongs to the control plane's loop.

    Args:
        eventual: The local replica.
        send_request: Sends a system request to a node id, with a timeout in seconds.

    Attributes:
        source: While the sync goes on, the node id of a member with more entries; otherwise None.
        is_done: Whether the sync has ended, or is not needed.
    """

    def __init__(
        self, eventual: EventualDriver, send_request: Callable[[str, str, Any, float], Awaitable[Any]]
    ) -> None:
        self._eventual = eventual
        self._send_request = send_request
        self._task: asyncio.Task[None] | None = None
        self._waits_until = 0.0
        self.source: str | None = None
        self.is_done = False

    async def wait(self, peers: Sequence[Member]) -> None:
        """Wait for the first sync, until `_WAIT_S` after the first call."""
        now = asyncio.get_running_loop().time()
        if self._task is None:
            if not peers:
                return
            nodes = [it.node for it in sorted(peers, key=_likely_complete, reverse=True)[:_PEERS_MAX]]
            self._task = start_task(self._follow(nodes))
            self._waits_until = now + _WAIT_S
        if now < self._waits_until:
            await asyncio.wait([self._task], timeout=self._waits_until - now)

    async def close(self) -> None:
        """Stop tracking."""
        await stop_task(self._task)

    async def _follow(self, nodes: Sequence[str]) -> None:
        loop = asyncio.get_running_loop()
        gap, source = max(zip(await asyncio.gather(*map(self._gap_to, nodes)), nodes, strict=True))
        least, gives_up_at = math.inf, math.inf
        if gap > 0:
            self.source = source
            self._eventual.compare_with(source)
        while gap > 0 and loop.time() < gives_up_at:
            if gap < least:
                least, gives_up_at = gap, loop.time() + _STALL_S
            await asyncio.sleep(_POLL_S)
            gap = await self._gap_to(source)
        self.source = None
        self.is_done = True

    async def _gap_to(self, node: str) -> int:
        """Return how many more entries a member holds than this replica; 0 if it does not reply."""
        try:
            reply = await self._send_request(node, "fdn.eventual.root", {"count": True}, _REPLY_S)
        except Error:
            return 0
        return reply - self._eventual.entry_count() if isinstance(reply, int) else 0


def _likely_complete(member: Member) -> tuple[bool, bool, bool]:
    status = member.raft_status
    return member.reachable, status is not None and bool(status.role), status is not None and status.storage == "disk"
