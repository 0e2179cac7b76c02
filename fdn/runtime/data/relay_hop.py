"""The next hop of relayed traffic: one queue for everything that is relayed over one direct link.

The queue is bounded for each origin, so that one member cannot crowd out the others.
"""

import asyncio
import collections
from collections.abc import Callable

import msgspec

from fdn.errors import Unreachable
from fdn.runtime.links.link import Link
from fdn.scopes.background import cancel, start_task
from fdn.transports.wire.envelope import Envelope

__all__ = ("OnUnsent", "RelayHop")

OnUnsent = Callable[[str], None]
"""Called with the reason when an envelope could not be forwarded."""


class _Waiting(msgspec.Struct):
    envelope: Envelope
    size: int
    origin: str
    on_unsent: OnUnsent


class RelayHop:
    """Sends relayed envelopes in order, within the link's credit, and queues those that must wait.

    Args:
        link: Returns the current direct link. Raises `Unreachable` if there is none.
        messages_max: The queued envelopes per origin. Further ones are refused.
        bytes_max: The queued bytes per origin.
    """

    def __init__(
        self, link: Callable[[], Link], messages_max: int, bytes_max: int, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._link = link
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._loop = loop
        self._queue: collections.deque[_Waiting] = collections.deque()
        self._held: dict[str, tuple[int, int]] = {}  # by origin: envelopes and bytes in the queue
        self._on_drained: list[Callable[[], None]] = []
        self._drain_task: asyncio.Task[None] | None = None

    def send(self, envelope: Envelope, origin: str, on_unsent: OnUnsent) -> None:
        """Send an envelope now, or queue it until the link has capacity. Never waits; a failure calls `on_unsent`."""
        if not self._queue:
            try:
                connection = self._link().connection
            except Unreachable as error:
                on_unsent(error.message)
                return
            if connection is not None and not connection.full:
                connection.send(envelope)
                return
        size = 0 if envelope.body is None else len(envelope.body)
        messages, held = self._held.get(origin, (0, 0))
        if messages and (messages >= self._messages_max or held + size > self._bytes_max):
            on_unsent(
                f"{messages} messages of this origin are queued (relay.queue_messages_max, relay.queue_bytes_max)"
            )
            return
        self._held[origin] = messages + 1, held + size
        self._queue.append(_Waiting(envelope, size, origin, on_unsent))
        if self._drain_task is None:
            self._drain_task = start_task(self._drain(), self._loop)

    @property
    def is_drained(self) -> bool:
        """Whether the queue is empty. If it is not, register a callback with `when_drained`."""
        return not self._queue

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, when every queued envelope has been sent or has failed."""
        self._on_drained.append(callback)

    def close(self) -> None:
        """Drop the queued envelopes silently. Idempotent."""
        self._queue.clear()
        self._held.clear()
        self._on_drained.clear()
        cancel(self._drain_task)

    async def _drain(self) -> None:
        try:
            while self._queue:
                connection = await self._link().wait_open()
                self._link()  # raises if the link was rerouted meanwhile
                if connection.full:
                    await connection.wait_capacity()
                    continue  # the connection may have ended meanwhile
                connection.send(self._next().envelope)
        except Unreachable as error:
            while self._queue:
                self._next().on_unsent(error.message)
        finally:
            self._drain_task = None
            callbacks, self._on_drained = self._on_drained, []
            for callback in callbacks:
                callback()

    def _next(self) -> _Waiting:
        waiting = self._queue.popleft()
        messages, held = self._held[waiting.origin]
        if messages == 1:
            del self._held[waiting.origin]
        else:
            self._held[waiting.origin] = messages - 1, held - waiting.size
        return waiting
