"""Detects whether the thread that runs a client's handlers is blocked.

libzmq's heartbeats cannot show that, because they continue while the client's event loop is blocked. So the node sends
a ping: a CALL to which that thread must reply. It pings after a second of silence, and on demand. With many clients the
interval grows, so that the pings do not overload the node. Wire format: spec 0001, section 4.7.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Coroutine, Sized
from typing import Any, Final

from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import Error
from fdn.forwarding.client_notices import BEGUN
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel, start_task
from fdn.values.transit_time import CLOCK, clock_ms

__all__ = ("ClientLiveness",)

_PING: Final = "fdn.client.ping"
# The shortest interval of the periodic check. It pings a client that has been silent for half as long.
_SILENCE_S: Final = 1.0
_PINGS_PER_S: Final = 32  # the limit of periodic pings, for all clients of a node together
_PING_TIMEOUT_S: Final = 0.5  # for a periodic ping
_FROZEN_S: Final = 20.0  # a long handler blocks a client too, so its keys move only after this time
_LATE_S: Final = 0.1  # a timer that fires this late shows that the node itself was stalled


class ClientLiveness:
    """The liveness of one client's handler thread. A client without the feature `begun` never counts as blocked.

    Args:
        clients: All serving clients of the node. Their number sets the ping interval.

    Attributes:
        is_blocked: Whether a ping has timed out, and is still unanswered.
        is_frozen: Whether the client has been blocked for a long time.
        is_unreachable: Whether the client is blocked, and its host has stopped acknowledging packets.
        last_heard_at: The loop time of the thread's last reply.
        watchers: Called at each change of `is_blocked`, `is_frozen` or `is_unreachable`.
        unannounced: The callback for the client's announcement that a run has begun, by the id of its CALL.
    """

    def __init__(self, session: Session, streams: StreamCaller, clients: Sized = ()) -> None:
        self.has_begun_feature = BEGUN in session.hello.features
        self.is_blocked = self.is_frozen = self.is_unreachable = False
        self._freeze_timer: asyncio.TimerHandle | None = None
        self.last_heard_at = 0.0
        self.watchers: set[Callable[[], None]] = set()
        self.unannounced: dict[int, Callable[[], None]] = {}
        self._session = session
        self._streams = streams
        self._clients = clients
        self._loop = asyncio.get_running_loop()
        self._ping_task: asyncio.Task[None] | None = None
        self._watching = self._start(self._watch()) if self.has_begun_feature else None

    async def ping(self, timeout_s: float) -> bool:
        """Ping the client, and return whether it replies in time. Otherwise it counts as blocked until it replies."""
        if self._ping_task is None or self._ping_task.done():
            self._ping_task = self._start(self._send_ping())
        ping, due_at = self._ping_task, self._loop.time() + timeout_s
        await asyncio.wait([ping], timeout=timeout_s)
        # This node was stalled itself, and may not have read the reply yet. Wait once more.
        if self._loop.time() > due_at + _LATE_S:
            await asyncio.wait([ping], timeout=timeout_s)
        if not ping.done():
            self._set_blocked(True)
            if not self.is_unreachable and self._session.listener.loses_packets(self._session.source):
                self.is_unreachable = True
                self._notify(self.is_frozen)
        return ping.done()

    def close(self) -> None:
        cancel(self._ping_task, self._watching, self._freeze_timer)

    def _start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        return start_task(work, self._loop, name="fdn-client-ping", context=contextvars.Context())

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(max(_SILENCE_S, len(self._clients) / _PINGS_PER_S))
            if self._loop.time() - self.last_heard_at >= _SILENCE_S / 2:
                await self.ping(_PING_TIMEOUT_S)

    async def _send_ping(self) -> None:
        call: OpenCall | None = None
        try:
            with contextlib.suppress(Error):  # any reply counts, and other code ends the session of a lost client
                meta = {CLOCK: clock_ms(self._loop.time())}  # keeps the client's `TransitTime` precise
                call = await self._streams.open_to_client(self._session, _PING, None, None, meta, 0.0)
                while call.received.take() is None and not call.received.ended:
                    await call.received.wait()
        finally:
            if call is not None:
                call.close()
        self.last_heard_at = self._loop.time()
        self._set_blocked(False)

    def _set_blocked(self, is_blocked: bool) -> None:
        if is_blocked != self.is_blocked:
            self.is_blocked = is_blocked
            self.is_unreachable = False
            cancel(self._freeze_timer)
            self._freeze_timer = self._loop.call_later(_FROZEN_S, self._notify, True) if is_blocked else None
            self._notify(False)

    def _notify(self, is_frozen: bool) -> None:
        self.is_frozen = is_frozen
        for watcher in list(self.watchers):
            watcher()
