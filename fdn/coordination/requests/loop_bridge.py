"""Carries consensus requests from the user's loop to the control plane's loop, and their replies back.

The two loops may run in different threads. Each direction is batched: it wakes the other loop once per pass, however
many requests or replies there are. The commands of a busy writer bypass the control plane: see
`fdn.coordination.requests.direct_commands`.
"""

import asyncio
import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fdn.consensus.machine import Operation
from fdn.coordination.requests.errors import stopping_error
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind
from fdn.errors import Error
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.scopes.background import settle, start_task

if TYPE_CHECKING:
    from fdn.coordination.locks.lease_keeper import HeldLease
    from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
    from fdn.coordination.requests.direct_commands import DirectCommands
    from fdn.runtime.data.data_links import DataLinks

__all__ = ("ConsensusBridge",)


class ConsensusBridge:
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
        self._unanswered: set[asyncio.Future[ConsensusReply]] = set()  # commands in flight, on either route
        self._was_lone = False  # whether the latest batch of replies had exactly one reply
        self._host = host
        self._consensus = consensus
        self._loop = loop
        # this pass's batch: future, kind, operation or body, timeout and staleness limit
        self._requests: list[tuple[asyncio.Future[ConsensusReply], ConsensusRequestKind | None, Any, float, float]] = []
        # The next batch of replies. Only the control plane's loop uses this list.
        self._replies: list[tuple[asyncio.Future[ConsensusReply], ConsensusReply | Error]] = []
        # By the future of a reply: the futures on which the callers of `wait` sleep.
        self._waiters: dict[asyncio.Future[ConsensusReply], list[asyncio.Future[None]]] = {}

    def execute(self, operation: Operation, timeout_s: float) -> "asyncio.Future[ConsensusReply]":
        """Execute an operation at most once. Return the future of its reply."""
        future: asyncio.Future[ConsensusReply] = self._loop.create_future()
        is_lone = self._was_lone and not self._unanswered  # a lone command need not wait for a batch
        self._unanswered.add(future)
        self._was_lone = False
        if (
            is_lone
            and not self._requests
            and self._direct is not None
            and self._direct.try_send([(future, operation, timeout_s)])
        ):
            return future
        return self._enqueue((future, None, operation, timeout_s, 0.0))

    def send_request(
        self, kind: ConsensusRequestKind, body: bytes, timeout_s: float, max_age_s: float = 0.0
    ) -> "asyncio.Future[ConsensusReply]":
        """Send a request, and return the future of its reply."""
        return self._enqueue((self._loop.create_future(), kind, body, timeout_s, max_age_s))

    async def wait(self, future: "asyncio.Future[ConsensusReply]", ends_at: float) -> None:
        """Wait for a pending future of `execute` until the loop time `ends_at`, without ever cancelling it.

        The caller resumes one pass of the loop sooner than from `asyncio.wait`.
        """
        woken = self._loop.create_future()
        waiters = self._waiters.setdefault(future, [])
        waiters.append(woken)
        timer = self._loop.call_at(ends_at, settle, woken)
        try:
            await woken
        finally:
            timer.cancel()
            waiters.remove(woken)
            if not waiters:
                del self._waiters[future]

    async def take_lease(self, ttl_s: float, delay_s: float, timeout_s: float) -> "HeldLease":
        """Take a lease with `LeaseKeeper.take`, on the control plane's loop."""
        member = await self._host.run(self._consensus.member())
        return await self._host.run(member.leases.take(ttl_s, delay_s, timeout_s))

    def may_keep(self) -> bool:
        """Return whether the log may hold operations that keep the lifetime of a key."""
        return self._consensus.identity.may_write("key_rules")

    async def postpone(self, name: str, value: bytes, timeout_s: float) -> None:
        """Dead-letter a job queue item and schedule its retry, with `ItemRetries.postpone`."""
        member = await self._host.run(self._consensus.member())
        await self._host.run(member.retries.postpone(name, value, timeout_s))

    async def check_retries(self, name: str, wait_s: float) -> None:
        """Start a job queue's retry if it is due, with `ItemRetries.check`."""
        member = await self._host.run(self._consensus.member())
        await self._host.run(member.retries.check(name, wait_s))

    async def timeout_error(self, maybe_applied: bool = True) -> Error:
        """Return the error for a request that has timed out. `maybe_applied` means that it may still be applied."""
        member = await self._host.run(self._consensus.member())
        return await self._host.call(lambda: member.requester.timeout_error(maybe_applied))

    def _enqueue(
        self, item: tuple["asyncio.Future[ConsensusReply]", ConsensusRequestKind | None, Any, float, float]
    ) -> "asyncio.Future[ConsensusReply]":
        """Add a request to this pass's batch, and return its future. A kind of None marks an operation."""
        if not self._requests:
            self._loop.call_soon(self._flush_requests)
        self._requests.append(item)
        return item[0]

    def _flush_requests(self) -> None:
        """Send this pass's batch: its commands over the direct link if possible, the rest to the control plane."""
        requests, self._requests = self._requests, []
        commands = [(future, payload, timeout_s) for future, kind, payload, timeout_s, _ in requests if kind is None]
        # Commands take one route at a time, so that they keep their order.
        if commands and (direct := self._direct_route()) is not None:
            # free: no unanswered command has gone through the control plane
            is_free = len(self._unanswered) == len(direct) + len(commands)
            if is_free and direct.try_send(commands):
                # The commands, whose kind is None, are sent. The other requests remain.
                requests = [each for each in requests if each[1] is not None]
        if requests:
            self._host.post(self._submit, requests)

    def _direct_route(self) -> "DirectCommands | None":
        """Return the direct route, which is created on first use; None if this node cannot use it now."""
        member = self._consensus.started_member
        if self._direct is None and member is not None and self._host.loop is not self._loop and not self._links.closed:
            from fdn.coordination.requests.direct_commands import (
                DirectCommands,  # here, because it imports all of consensus
            )

            self._direct = DirectCommands(
                member.requester,
                self._host,
                self._links,
                self._loop,
                self._settle,
                lambda it: functools.partial(self._on_reply, it),
            )
            self._links.on_close.append(self._direct.close)
        return self._direct

    def _settle(self, replies: Sequence[tuple["asyncio.Future[ConsensusReply]", ConsensusReply | Error]]) -> None:
        """Resolve the futures of a batch of replies, on the user's loop."""
        self._was_lone = len(replies) == 1
        for future, reply in replies:
            self._unanswered.discard(future)
            if future.done():
                continue  # the caller was cancelled
            if isinstance(reply, Error):
                future.set_exception(reply)
            else:
                future.set_result(reply)
            for woken in self._waiters.get(future, ()):
                settle(woken)

    # -- on the control plane's loop

    def _submit(
        self,
        requests: Sequence[tuple["asyncio.Future[ConsensusReply]", ConsensusRequestKind | None, Any, float, float]],
    ) -> None:
        """Pass a batch of requests to the requester. Start consensus first if it is not running."""
        member = self._consensus.started_member
        if member is None:
            starting = start_task(self._start_and_submit(requests), self._host.loop)
            starting.add_done_callback(functools.partial(self._fail_if_stopped, [it[0] for it in requests]))
            self._consensus.keep(starting)
            return
        requester = member.requester
        requester.on_dispatched = self._flush_replies
        # The requester holds these requests back until `flush`, and then sends them as one batch.
        requester.cork()
        try:
            for future, kind, payload, timeout_s, max_age_s in requests:
                done = functools.partial(self._on_reply, future)
                if kind is None:
                    requester.execute(payload, timeout_s, done)
                else:
                    requester.send_request(kind, payload, timeout_s, done, max_age_s)
        finally:
            requester.flush()

    async def _start_and_submit(
        self,
        requests: Sequence[tuple["asyncio.Future[ConsensusReply]", ConsensusRequestKind | None, Any, float, float]],
    ) -> None:
        try:
            await self._consensus.member()
        except Error as error:
            for future, *_ in requests:
                self._on_reply(future, error)
        else:
            self._submit(requests)

    def _fail_if_stopped(self, futures: "list[asyncio.Future[ConsensusReply]]", starting: "asyncio.Task[None]") -> None:
        if starting.cancelled():
            for future in futures:
                self._on_reply(future, stopping_error())

    def _on_reply(self, future: "asyncio.Future[ConsensusReply]", reply: ConsensusReply | Error) -> None:
        """Collect a reply. The batch goes to the user's loop after the requester's batch, or in the next pass."""
        member = self._consensus.started_member
        if not self._replies and not (member is not None and member.requester.is_dispatching):
            self._host.loop.call_soon(self._flush_replies)
        self._replies.append((future, reply))

    def _flush_replies(self) -> None:
        replies, self._replies = self._replies, []
        if not replies:
            return
        try:
            self._loop.call_soon_threadsafe(self._settle, replies)
        except RuntimeError:
            pass  # the user's loop is closed, so there is no receiver
