"""A barrier behind the messages that this node has routed so far. It proves that their nodes have read them.

A message that was handed to a socket has not arrived yet. So the barrier has two steps: it waits until the messages
have left every queue of this node, and then pings behind them on each link. A node passes the barrier before it stops,
and when another member requests `fdn.node.flushed`.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, NamedTuple

from fdn.calls.caller import Caller
from fdn.errors import Error
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.unsent import ANY_TARGET, Unsent
from fdn.runtime.links.link import Link
from fdn.scopes.background import TaskSet, cancel_all, done_within, start_task
from fdn.scopes.context import DEADLINE_S_MAX
from fdn.transports.channel import Channel

__all__ = ("PingRound", "SendBarrier")

_POLL_S: Final = 0.005
_POLL_S_MAX: Final = 0.1
# A sender may wait twice for one message: for its link, and then for capacity on that link.
_WAITS_MAX: Final = 2
_REFUSALS_MAX: Final = 8  # the refusals of one cast that `confirm_casts` follows
_CASTS_TIMEOUT_S: Final = 0.75  # a slow receiver must not hold up a flush


class PingRound(NamedTuple):
    """Pings behind all that is on the links. They go on when a waiter gives up."""

    task: "asyncio.Task[None]"
    late: Callable[[], list[Link]]

    async def late_after(self, timeout_s: float) -> list[Link]:
        """Wait for the replies, and return the links to reachable members that have not replied."""
        await asyncio.wait([self.task], timeout=timeout_s)
        return self.late()


class SendBarrier:
    """The barrier of one node. It runs on the data plane's loop, and its callers set the timeouts.

    Attributes:
        sources: Each yields the unsent messages of one component.
    """

    def __init__(self, caller: Caller, links: DataLinks) -> None:
        self._caller = caller
        self._links = links
        self._flushed_casts = 0
        self._next_round: PingRound | None = None
        self._rounds = TaskSet("fdn-ping-rounds")
        self.sources: list[Callable[[], Iterable[Unsent]]] = [lambda: links.senders]

    def unsent(self) -> Iterator[Unsent]:
        """Yield the messages that are not on a link yet, or lack their acknowledgement."""
        for source in self.sources:
            yield from source()

    async def flush_to(self, node: str, services: Collection[str] | None, patterns: Collection[str] | None) -> None:
        """Return when `node` has read this node's messages for some receivers. None stands for all of them."""
        subscribed: PatternTrie[bool] = PatternTrie()
        for pattern in filter(is_pattern, patterns or ()):
            subscribed.add(pattern, True)

        def is_awaited(message: Unsent) -> bool:
            if node not in message.nodes:
                return False
            if message.channel is Channel.DATA:
                return services is None or message.to == ANY_TARGET or self._caller.service_of(message.to) in services
            return patterns is None or bool(subscribed.matching(message.to))

        for _ in range(_WAITS_MAX):
            awaited, poll_s = {it.key for it in self.unsent() if is_awaited(it)}, _POLL_S
            while awaited and any(it.key in awaited for it in self.unsent()):
                await self._caller.sleep(poll_s)
                poll_s = min(2 * poll_s, _POLL_S_MAX)
        receivers = {Channel.DATA: services, Channel.EVENTS: patterns}
        links = (it for it in self._links.to(node) if receivers[it.channel] is None or receivers[it.channel])
        await asyncio.gather(*map(self._confirm, links))

    async def confirm_links(self, timeout_s: float | None = None) -> list[Link]:
        """Wait until the reachable members have read all that is on the links. Return the links that are late."""
        late = dict.fromkeys(self._reachable_links())
        await done_within(timeout_s, self._confirm_all(late))
        return list(late)

    def next_round(self) -> PingRound:
        """Return a round of pings that has not begun. Concurrent callers share it."""
        if self._next_round is None:
            late: dict[Link, None] = {}

            async def ping() -> None:
                self._next_round = None
                late.update(dict.fromkeys(self._reachable_links()))
                await self._confirm_all(late)

            self._next_round = PingRound(
                self._rounds.spawn(ping()), lambda: [it for it in self._reachable_links() if it in late] if late else []
            )
        return self._next_round

    async def end_rounds(self) -> None:
        await cancel_all(*self._rounds)
        self._next_round = None

    async def flush_casts(self, ends_at: float) -> int:
        """Do `confirm_casts` if there are new casts. Return the number of failed casts since the last flush."""
        returned, casts = self._caller.returned, self._caller.casts
        if casts != self._flushed_casts:
            await done_within(ends_at - asyncio.get_running_loop().time(), self.confirm_casts())
            self._flushed_casts = casts
        failed, returned.unflushed = returned.unflushed, 0
        return failed

    async def confirm_casts(self, until_sent: Callable[[], bool] = lambda: True) -> None:
        """Wait briefly until each cast has failed, or a member has accepted its arguments or passed it to a client.

        Args:
            until_sent: Returns whether the casts have left the queues that this barrier does not know.
        """
        returned = self._caller.returned

        async def confirm() -> None:
            while not until_sent():
                await self._caller.sleep(_POLL_S)
            for _ in range(_REFUSALS_MAX):
                resent = returned.resent
                links = [it for it in self._reachable_links() if it.channel is Channel.DATA]
                await asyncio.gather(*map(self._confirm, links))
                await returned.drain()
                if returned.resent == resent:
                    return

        await done_within(_CASTS_TIMEOUT_S, confirm())

    def _reachable_links(self) -> list[Link]:
        members = self._links.view.members
        return [it for it in self._links.all_links() if it.peer in members and members[it.peer].reachable]

    async def _confirm_all(self, late: dict[Link, None]) -> None:
        """Ping on some links, and remove each from `late` when it is confirmed."""

        async def confirm(link: Link) -> None:
            await self._confirm(link)
            del late[link]

        await asyncio.gather(*map(confirm, list(late)))

    async def _confirm(self, link: Link) -> None:
        """Ping behind the messages that a link holds now. A lost link delivers nothing late, so it counts as read."""
        if (connection := link.connection) is None:
            return
        stats = connection.stats()
        last = stats.messages_sent + stats.queued_messages
        # A ping would overtake the chunks of a large message, and the messages with a low priority.
        while stats.transfers or (stats.queued_messages and stats.messages_sent < last):
            await self._caller.sleep(_POLL_S)
            if link.connection is not connection:
                return
            stats = connection.stats()
        pinging = start_task(self._caller.ping_over(link.peer, connection, DEADLINE_S_MAX))
        try:
            # Only the loss of a `data` link fails a call, so watch the link too.
            while not pinging.done() and link.connection is connection:
                await asyncio.wait([pinging], timeout=_POLL_S_MAX)
        finally:
            pinging.cancel()
            if pinging.done() and not pinging.cancelled():
                with contextlib.suppress(Error):
                    pinging.result()
