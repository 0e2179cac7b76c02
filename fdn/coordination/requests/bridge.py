"""Carries consensus requests from the user's loop to the control plane's loop, and their replies back.

The two loops may run in different threads. Each direction is batched: it wakes the other loop once per pass, however
many requests or replies there are. The commands of a busy writer bypass the control plane: see
`fdn.coordination.requests.direct`.
"""

import asyncio
import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fdn.background import settle, start_task
from fdn.consensus.machine import Operation, Txn
from fdn.coordination.requests.messages import Answer, QuestionKind
from fdn.errors import Error
from fdn.runtime.loops.plane_thread import PlaneHost

if TYPE_CHECKING:
    from fdn.coordination.locks.lease_keeper import HeldLease
    from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
    from fdn.coordination.requests.direct import DirectCommands
    from fdn.runtime.data.data_links import DataLinks

__all__ = ("Bridge",)


class Bridge:
    """The entry point to consensus for code on the user's loop.

    Args:
        host: Runs the control plane's loop.
        consensus: The node's consensus, which lives on the control plane's loop.
        loop: The user's loop.
        links: Opens the direct link to the leader, which is used if the control plane has its own thread.
    """

    def __init__(
        self, host: PlaneHost, consensus: "LazyConsensus", loop: asyncio.AbstractEventLoop, links: "DataLinks"
    ) -> None:
        self._links = links
        self._direct: DirectCommands | None = None
        self._unanswered: set[asyncio.Future[Answer]] = set()  # commands in flight, on either route
        self._was_lone = False  # whether the latest batch of replies had exactly one reply
        self._host = host
        self._consensus = consensus
        self._loop = loop
        self._asked: list[tuple[asyncio.Future[Answer], QuestionKind | None, Any, float, float]] = []
        self._answered: list[tuple[asyncio.Future[Answer], Answer | Error]] = []
        self._waiters: dict[asyncio.Future[Answer], list[asyncio.Future[None]]] = {}

    def do(self, operation: Operation, timeout_s: float) -> "asyncio.Future[Answer]":
        """Execute an operation at most once. Return the future of its reply."""
        future: asyncio.Future[Answer] = self._loop.create_future()
        is_lone = self._was_lone and not self._unanswered  # a lone command need not wait for a batch
        self._unanswered.add(future)
        self._was_lone = False
        if (
            is_lone
            and not self._asked
            and self._direct is not None
            and self._direct.try_send([(future, operation, timeout_s)])
        ):
            return future
        return self._put((future, None, operation, timeout_s, 0.0))

    def ask(
        self, about: QuestionKind, body: bytes, timeout_s: float, max_age_s: float = 0.0
    ) -> "asyncio.Future[Answer]":
        """Send a request, and return the future of its reply."""
        return self._put((self._loop.create_future(), about, body, timeout_s, max_age_s))

    async def wait(self, answered: "asyncio.Future[Answer]", ends_at: float) -> None:
        """Wait for a pending future of `do` until the loop time `ends_at`, without ever cancelling it.

        The caller resumes one pass of the loop sooner than from `asyncio.wait`.
        """
        woken = self._loop.create_future()
        waiters = self._waiters.setdefault(answered, [])
        waiters.append(woken)
        timer = self._loop.call_at(ends_at, settle, woken)
        try:
            await woken
        finally:
            timer.cancel()
            waiters.remove(woken)
            if not waiters:
                del self._waiters[answered]

    async def take_lease(self, ttl_s: float, delay_s: float, timeout_s: float) -> "HeldLease":
        """Take a lease with `LeaseKeeper.take`, on the control plane's loop."""
        member = await self._host.run(self._consensus.member())
        return await self._host.run(member.leases.take(ttl_s, delay_s, timeout_s))

    async def expiring(self, txn: Txn, ttl_s: float) -> Txn:
        """Return `txn` with an expiry of `ttl_s` for its keys, as `ConsensusMember.expiring` builds it."""
        member = await self._host.run(self._consensus.member())
        return await self._host.call(lambda: member.expiring(txn, ttl_s))

    @property
    def is_confirmed(self) -> bool:
        """Whether the upgrade is confirmed, so that the log may hold commands that members of 0.1.0 do not know."""
        return self._consensus.awake is not None and self._consensus.awake.takes_new_commands()

    async def postpone(self, name: str, value: bytes, timeout_s: float) -> None:
        """Dead-letter a job queue item and schedule its retry, with `ItemRetries.postpone`."""
        member = await self._host.run(self._consensus.member())
        await self._host.run(member.retries.postpone(name, value, timeout_s))

    async def check_retries(self, name: str, wait_s: float) -> None:
        """Start a job queue's retry if it is due, with `ItemRetries.check`."""
        member = await self._host.run(self._consensus.member())
        await self._host.run(member.retries.check(name, wait_s))

    async def why_late(self, maybe: bool = True) -> Error:
        """Return the error for a request that has timed out. `maybe` means that it may still be applied."""
        member = await self._host.run(self._consensus.member())
        return await self._host.call(lambda: member.requester.late(maybe))

    def _put(
        self, item: tuple["asyncio.Future[Answer]", QuestionKind | None, Any, float, float]
    ) -> "asyncio.Future[Answer]":
        """Add a request to this pass's batch, and return its future. A kind of None marks an operation."""
        if not self._asked:
            self._loop.call_soon(self._hand_over)
        self._asked.append(item)
        return item[0]

    def _hand_over(self) -> None:
        """Send this pass's batch: its commands over the direct link if possible, the rest to the control plane."""
        asked, self._asked = self._asked, []
        commands = [(future, what, timeout_s) for future, about, what, timeout_s, _ in asked if about is None]
        # Commands take one route at a time, so that they keep their order.
        if commands and (direct := self._direct_way()) is not None:
            is_free = len(self._unanswered) == len(direct) + len(commands)
            if is_free and direct.try_send(commands):
                asked = [each for each in asked if each[1] is not None]
        if asked:
            self._host.post(self._take, asked)

    def _direct_way(self) -> "DirectCommands | None":
        """Return the direct route, which is created on first use; None if this node cannot use it now."""
        member = self._consensus.awake
        if self._direct is None and member is not None and self._host.loop is not self._loop and not self._links.closed:
            from fdn.coordination.requests.direct import DirectCommands  # here, because it imports all of consensus

            self._direct = DirectCommands(
                member.requester,
                self._host,
                self._links,
                self._loop,
                self._settle,
                lambda it: functools.partial(self._done, it),
            )
            self._links.on_close.append(self._direct.close)
        return self._direct

    def _settle(self, answered: Sequence[tuple["asyncio.Future[Answer]", Answer | Error]]) -> None:
        """Resolve the futures of a batch of replies, on the user's loop."""
        self._was_lone = len(answered) == 1
        for future, answer in answered:
            self._unanswered.discard(future)
            if future.done():
                continue  # the caller was cancelled
            if isinstance(answer, Error):
                future.set_exception(answer)
            else:
                future.set_result(answer)
            for woken in self._waiters.get(future, ()):
                settle(woken)

    # -- on the control plane's loop

    def _take(self, asked: Sequence[tuple["asyncio.Future[Answer]", QuestionKind | None, Any, float, float]]) -> None:
        """Pass a batch of requests to the requester. Start consensus first if it is not running."""
        member = self._consensus.awake
        if member is None:
            waking = start_task(self._wake_for(asked), self._host.loop)
            self._consensus.keep(waking)
            return
        requester = member.requester
        requester.on_told = self._hand_back
        requester.cork()
        try:
            for future, about, what, timeout_s, max_age_s in asked:
                done = functools.partial(self._done, future)
                if about is None:
                    requester.do(what, timeout_s, done)
                else:
                    requester.ask(about, what, timeout_s, done, max_age_s)
        finally:
            requester.flush()

    async def _wake_for(
        self, asked: Sequence[tuple["asyncio.Future[Answer]", QuestionKind | None, Any, float, float]]
    ) -> None:
        try:
            await self._consensus.member()
        except Error as error:
            for future, *_ in asked:
                self._done(future, error)
        else:
            self._take(asked)

    def _done(self, future: "asyncio.Future[Answer]", answer: Answer | Error) -> None:
        """Collect a reply. The batch goes to the user's loop after the requester's batch, or in the next pass."""
        member = self._consensus.awake
        if not self._answered and not (member is not None and member.requester.is_telling):
            self._host.loop.call_soon(self._hand_back)
        self._answered.append((future, answer))

    def _hand_back(self) -> None:
        answered, self._answered = self._answered, []
        if not answered:
            return
        try:
            self._loop.call_soon_threadsafe(self._settle, answered)
        except RuntimeError:
            pass  # the user's loop is closed, so there is no receiver
