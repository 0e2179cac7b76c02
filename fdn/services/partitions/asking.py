"""Sends requests to the tenants on the partitions' leaders, and repeats them until some leader answers."""

import asyncio
import collections
import math
import secrets
from collections.abc import Callable
from typing import Final

from fdn._dataclass import dataclass
from fdn.errors import BadRequest, DeadlineExceeded, Error, Overloaded, from_wire, may_have_run
from fdn.services.partitions.led import WRITE_BYTES_MAX
from fdn.services.partitions.messages import MessageBatcher, TenantAnswers, TenantAsk, TenantAsks
from fdn.services.partitions.tenant import PARTITIONS
from fdn.services.streams.records import StreamRow, node_of

__all__ = ("TenantAsker",)

_SILENT_S: Final = 1.0  # before the first repetition of an unanswered request
_SILENT_S_MAX: Final = 8.0
_SLOW_BYTES_PER_S: Final = 4 * 1024 * 1024
_WINDOW_BYTES: Final = 8 * 1024 * 1024  # of unanswered requests for one partition; further requests wait
_TICK_S_MIN: Final = 0.05


@dataclass(slots=True)
class _OpenAsk:
    message: TenantAsk
    size: int
    future: asyncio.Future[bytes]
    deadline_at: float
    repeats_at: float = math.inf
    silent_s: float = _SILENT_S
    sends: int = 0


class _Route:
    """One partition's leader, and the requests that wait for room in its window."""

    __slots__ = ("epoch", "leader", "queue", "sent_bytes")

    def __init__(self) -> None:
        self.leader, self.epoch, self.sent_bytes = "", 0, 0
        self.queue: collections.deque[_OpenAsk] = collections.deque()


class TenantAsker:
    """A node's open requests. One timer serves all their repetitions and deadlines.

    Args:
        on_unanswered: Called with a leader that has left a request unanswered for long, and with its partition.
        why_late: Describes why a partition does not answer.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        requests_max: int,
        send: Callable[[str, TenantAsks], None],
        on_unanswered: Callable[[str, str], None],
        why_late: Callable[[str], str],
    ) -> None:
        self._loop = loop
        self._requests_max = requests_max
        self._batcher: MessageBatcher[TenantAsk] = MessageBatcher(loop, lambda to, asks: send(to, TenantAsks(asks)))
        self._on_unanswered = on_unanswered
        self._why_late = why_late
        self._number = secrets.randbits(62)
        self._open: dict[int, _OpenAsk] = {}
        self._routes = [_Route() for _ in range(PARTITIONS)]
        self._timer: asyncio.TimerHandle | None = None
        self._ticks_at = math.inf

    def __len__(self) -> int:
        return len(self._open)

    async def ask(self, partition: int, tenant: str, request: bytes | list[bytes], timeout_s: float) -> bytes:
        """Return a tenant's answer. See `PartitionsPart.ask`."""
        size = sum(map(len, request)) if isinstance(request, list) else len(request)
        if size > WRITE_BYTES_MAX:
            text = f"a request of {size} bytes exceeds the limit of {WRITE_BYTES_MAX}"
            raise BadRequest(text, hint="send less at once")
        if len(self._open) >= self._requests_max:
            text = f"this node waits for streaming.requests_max={self._requests_max} answers of partitions"
            raise Overloaded(text, hint="send less at once")
        route, now = self._routes[partition], self._loop.time()
        number = self._number = self._number + 1
        message = TenantAsk(number, partition, 0, tenant, request)
        entry = self._open[number] = _OpenAsk(message, size, self._loop.create_future(), now + timeout_s)
        route.queue.append(entry)
        self._admit(route, now)
        self._tick_by(entry.deadline_at)
        try:
            return await entry.future
        finally:
            del self._open[number]
            if entry.sends:
                route.sent_bytes -= size
            if route.queue:
                self._admit(route, self._loop.time())

    def on_row(self, row: StreamRow) -> None:
        """Send a partition's requests to its new leader."""
        partition, now = int(row.name), self._loop.time()
        route = self._routes[partition]
        route.leader, route.epoch = node_of(row.leader), row.epoch
        for entry in self._open.values():
            if entry.sends and entry.message.partition == partition and not entry.future.done():
                entry.silent_s = _SILENT_S
                self._transmit(route, entry, now)
        self._admit(route, now)

    def on_answers(self, sender: str, message: TenantAnswers) -> None:
        """Take the answers that come from a request's present leader."""
        for number, result in message.answers:
            entry = self._open.get(number)
            if entry is None or entry.future.done() or self._routes[entry.message.partition].leader != sender:
                continue
            if isinstance(result, dict):
                entry.future.set_exception(may_have_run(from_wire(result)) if entry.sends > 1 else from_wire(result))
            else:
                entry.future.set_result(result)

    def close(self, error: Callable[[], Error]) -> None:
        """Fail all requests."""
        if self._timer is not None:
            self._timer.cancel()
        self._ticks_at = -math.inf
        for entry in self._open.values():
            if not entry.future.done():
                entry.future.set_exception(error())

    def _admit(self, route: _Route, now: float) -> None:
        queue = route.queue
        while queue and (queue[0].future.done() or (route.leader and route.sent_bytes < _WINDOW_BYTES)):
            if not (entry := queue.popleft()).future.done():
                route.sent_bytes += entry.size
                self._transmit(route, entry, now)

    def _transmit(self, route: _Route, entry: _OpenAsk, now: float) -> None:
        entry.repeats_at = math.inf
        if route.leader:
            entry.message.epoch = route.epoch
            self._batcher.add(route.leader, entry.message, entry.size)
            entry.repeats_at = now + entry.silent_s + route.sent_bytes / _SLOW_BYTES_PER_S
            entry.sends, entry.silent_s = entry.sends + 1, min(2 * entry.silent_s, _SILENT_S_MAX)
            self._tick_by(entry.repeats_at)

    def _tick_by(self, time: float) -> None:
        if time < self._ticks_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._ticks_at = self._loop.call_at(time, self._tick), time

    def _tick(self) -> None:
        now, next_at = max(self._loop.time(), self._ticks_at), math.inf
        self._timer, self._ticks_at = None, math.inf
        for entry in self._open.values():
            if entry.future.done():
                continue
            route, name = self._routes[entry.message.partition], str(entry.message.partition)
            if entry.deadline_at <= now:
                text = f"partition {name} did not answer in time: {self._why_late(name)}"
                entry.future.set_exception(DeadlineExceeded(text, hint="see `fdn partition ls` and `fdn problems`"))
                continue
            if entry.repeats_at <= now:
                self._on_unanswered(route.leader, name)
                self._transmit(route, entry, now)
            next_at = min(next_at, entry.deadline_at, entry.repeats_at)
        self._tick_by(max(next_at, now + _TICK_S_MIN))
