"""Feeds PULL programs with the events of a consumer group.

A PULL that falls behind also subscribes in its *full group*, which makes the PUSHes wait (`fdn.bridge.receivers`). It
leaves its own group while another member has capacity, as ZeroMQ skips a full peer. It leaves by draining its
subscription, so no event in flight is lost.

`_send_all` sets `_is_full` when ZeroMQ refuses an event or the backlog reaches `_BACKLOG_MAX`, and clears it when the
backlog is empty. `_control_membership` runs beside it, and moves the member through three states:

1. In its group only. It moves on when it is full, its PULL has left, or the bridge stops.
2. In both groups. It returns to state 1 when the PULL has caught up. It moves on when another member has capacity, or
   `_LINGER_S` after the PULL's departure or the stop.
3. Out of its group, and sending the backlog. While the group has no member, it stays in the full group.

`feed` returns when that backlog is sent, and `feed_pulls` then begins a new membership.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable
from typing import Final

from fdn.bridge.receivers import ReceiverCounts, full_group
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.subs import SLOW, take_event
from fdn.client.client import Client
from fdn.client.streams import ClientSubscription
from fdn.errors import Error
from fdn.scopes.background import cancel_all, done_within, start_task
from fdn.system_requests.retry import with_retries

__all__ = ("feed_pulls",)

_log = logging.getLogger(__name__)
# the backlog at which a PULL is full; a subscription holds several times as many, for the PUSHes' open windows
_BACKLOG_MAX: Final = 1024
_STEP: Final = 128  # events between two checks of the backlog
_LINGER_S: Final = 0.3  # how long the last member stays after its PULL has left, so that the PUSHes notice in time
_POLL_S: Final = 0.05


async def feed_pulls(socket: BridgeSocket, client: Client) -> None:
    """Be a member of the group while a PULL is connected, until the bridge stops."""
    member = _Member(socket, client)

    async def feed_while_connected() -> None:
        await socket.until(lambda: socket.is_writable and socket.connections)
        if not socket.is_stopping:
            await member.feed()

    await socket.run_until_stopped(feed_while_connected)


class _Member:
    """One socket's membership of a consumer group."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._group = socket.options.queue
        self._members = ReceiverCounts(client, "subscribe", socket.options.name)
        self._is_full = False

    async def feed(self) -> None:
        """Join the group, and return when the PULL has got the last event of this membership."""
        socket = self._socket
        self._is_full = False
        async with await self._client.subscribe(socket.options.name, queue=self._group) as events:
            _log.info("%s has joined the group %s", socket, self._group)
            tasks = [start_task(self._send_all(events)), start_task(self._control_membership(events))]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                # Raise the finished task's error, if it had one.
                done.pop().result()
            finally:
                await cancel_all(*tasks)
                _log.info("%s has left the group %s", socket, self._group)

    async def _send_all(self, events: ClientSubscription) -> None:
        socket = self._socket
        shape = socket.options.topic or "none"
        steps = itertools.cycle(range(_STEP))
        frames = None
        # the part of `events.dropped` that is counted: each event's `missed` reports all overflows before it
        counted = 0
        try:
            async for event in events:
                if event.missed:
                    counted = events.dropped
                if frames := take_event(socket, event, shape):
                    # `send` returns an errno while ZeroMQ cannot take the message, and 0 once it is queued.
                    while socket.send(frames):
                        self._set_full(True)
                        await socket.until(lambda: socket.is_writable, outlasts_stop=True)
                    socket.queued += 1
                    frames = None
                # `steps` yields 0 once in `_STEP` events. The sleep lets `_control_membership` react.
                if not next(steps) and events.pending >= _BACKLOG_MAX:
                    self._set_full(True)
                    await asyncio.sleep(0)
                if self._is_full and not events.pending:
                    self._set_full(False)
        finally:
            socket.received += events.dropped - counted + events.pending
            socket.drop(SLOW, events.dropped - counted)
            socket.drops.count += events.pending  # the client logs them when the subscription closes
            # `frames` is set if one more event was taken and not sent.
            socket.drop("the PULL or the bridge has ended", 1 if frames else 0)

    def _set_full(self, is_full: bool) -> None:
        if is_full != self._is_full:
            self._is_full = is_full
            self._socket.changed.set()

    def _must_leave(self) -> bool:
        return self._socket.is_stopping or not self._socket.connections

    async def _control_membership(self, events: ClientSubscription) -> None:
        """Apply back-pressure to the PUSHes while the PULL is behind, and leave the group when that is due.

        After leaving, return when the remaining events have no PULL to wait for.
        """
        socket = self._socket
        has_left = False
        while not has_left:
            await socket.until(lambda: self._is_full or self._must_leave())
            async with self._in_full_group():
                if has_left := await self._wait_until_leaving():
                    await events.drain()
        # Go on while a PULL is connected, or reconnects within the timeout. `feed` cancels this when all events are
        # sent.
        while await done_within(self._client.timeout, socket.until(lambda: socket.connections)) and socket.connections:
            await self._hold_back_if_alone()

    async def _wait_until_leaving(self) -> bool:
        """Return True when the member should leave the group, and False when the PULL has caught up."""
        socket = self._socket
        needed_at = socket.loop.time()
        while self._is_full or self._must_leave():
            counts = await self._members.fetch() or {}
            # The group has more members than full members, so another member has capacity.
            if counts.get(self._group, 0) > counts.get(full_group(self._group), 0):
                return True
            # `needed_at` is the last time at which this member had a PULL to feed.
            if not self._must_leave():
                needed_at = socket.loop.time()
            elif socket.loop.time() - needed_at >= _LINGER_S:
                return True
            caught_up = socket.until(lambda: not self._is_full and not self._must_leave(), outlasts_stop=True)
            await done_within(_POLL_S, caught_up)
        return False

    async def _hold_back_if_alone(self) -> None:
        """After leaving the group, keep the PUSHes waiting while the group has no other member."""

        async def is_alone() -> bool:
            await asyncio.sleep(10 * _POLL_S)
            counts = await self._members.fetch()
            return counts is not None and self._group not in counts and not self._must_leave()

        if await is_alone():
            async with self._in_full_group():
                while await is_alone():
                    self._socket.warn("the group %s misses events, because its only PULL is full", self._group)

    @contextlib.asynccontextmanager
    async def _in_full_group(self) -> AsyncIterator[None]:
        """Subscribe in the full group. A failure must not end the membership, whose events would be lost."""

        def attempt() -> Awaitable[ClientSubscription]:
            # Only the membership matters, so the handler discards the events.
            return self._client.subscribe(self._socket.options.name, lambda _: None, queue=full_group(self._group))

        def report(error: Error) -> None:
            self._socket.warn("the full PULL cannot hold back the PUSHes: %s", error)

        copies = await with_retries(attempt, when=lambda _: not self._must_leave(), on_retry=report)
        try:
            yield
        finally:  # a task of its own, because `feed` cancels this one after the last event
            self._socket.spawn(_drain(copies))


async def _drain(copies: ClientSubscription) -> None:
    """Leave the full group. After a mere close, the nodes would log the copies that are under way as lost events."""
    async with copies:
        with contextlib.suppress(Error):
            await copies.drain()
