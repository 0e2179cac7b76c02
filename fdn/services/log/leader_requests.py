"""Sends requests to the leader of a stream or a partition, and repeats them until some leader answers."""

import asyncio
import collections
import math
import random
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.errors import Error, NotLeader, from_wire, may_have_run
from fdn.services.log.messages import LeaderRequest
from fdn.values.numbering import process_numbers

__all__ = ("LeaderRequests",)

_SILENT_S: Final = 1.0  # before the first repetition of an unanswered request
_SILENT_S_MAX: Final = 8.0
_REFUSED_S: Final = 0.005  # before the first repetition to a node that does not lead yet
_REFUSED_S_MAX: Final = 1.0
_SLOW_REQUEST_BYTES_PER_S: Final = 1024 * 1024
_SLOW_WINDOW_BYTES_PER_S: Final = 4 * 1024 * 1024
_TICK_S_MIN: Final = 0.05
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class _OpenRequest:
    log: str
    message: Any
    size: int
    done: Callable[[Any], None]
    deadline_at: float
    is_admitted: bool = False
    node: str = ""  # the node that was asked last
    sends: int = 0
    repeats_at: float = math.inf
    silent_s: float = _SILENT_S
    refused_s: float = _REFUSED_S


class _Window:
    """The open requests of one log, and those among them that wait for room."""

    __slots__ = ("admitted_bytes", "open", "waiting")

    def __init__(self) -> None:
        self.admitted_bytes = 0
        self.open: dict[int, _OpenRequest] = {}
        self.waiting: collections.deque[_OpenRequest] = collections.deque()


class LeaderRequests:
    """A node's open requests. One timer serves all their repetitions and deadlines.

    Args:
        leader_of: Returns the node id of a log's leader, or an empty string.
        send: Gets a node id, a message, and the message's size in bytes.
        on_unanswered: Called with a leader that has left a request unanswered for long, and with its log.
        late: Returns the error for a log that has not answered in time.
        window_bytes: The size of one log's unanswered requests, above which further requests wait.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        leader_of: Callable[[str], str],
        send: Callable[[str, Any, int], None],
        on_unanswered: Callable[[str, str], None],
        late: Callable[[str], Error],
        window_bytes: float = math.inf,
    ) -> None:
        self._loop = loop
        self._leader_of = leader_of
        self._send = send
        self._on_unanswered = on_unanswered
        self._late = late
        self._window_bytes = window_bytes
        self._numbers = process_numbers(rng)
        self._open: dict[int, _OpenRequest] = {}
        self._windows: dict[str, _Window] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._ticks_at = math.inf

    def __len__(self) -> int:
        return len(self._open)

    def next_number(self) -> int:
        """Return the `number` for a new message."""
        return next(self._numbers)

    def request(self, log: str, name: str, payload: Any) -> LeaderRequest:
        """Return a new message that asks a leader for `name`."""
        return LeaderRequest(log, self.next_number(), name, msgspec.Raw(_encode(payload)))

    def begin(
        self, log: str, message: Any, size: int, done: Callable[[Any], None], timeout_s: float = math.inf
    ) -> None:
        """Send a message. `done` gets the answer or an `Error` later, unless the caller cancels the message."""
        entry = _OpenRequest(log, message, size, done, self._loop.time() + timeout_s)
        window = self._windows.get(log) or self._windows.setdefault(log, _Window())
        self._open[message.number] = window.open[message.number] = entry
        window.waiting.append(entry)
        self._admit(window)
        self._tick_by(entry.deadline_at)

    async def ask(self, log: str, message: Any, size: int, timeout_s: float) -> Any:
        """Send a message, and return the leader's answer or raise its error."""
        answered: asyncio.Future[Any] = self._loop.create_future()
        self.begin(log, message, size, lambda it: None if answered.done() else answered.set_result(it), timeout_s)
        try:
            answer = await answered
        except BaseException:
            self.cancel(message.number)
            raise
        if isinstance(answer, Error):
            raise answer
        return answer

    def cancel(self, number: int) -> None:
        """Stop repeating a request. Idempotent."""
        if (entry := self._open.pop(number, None)) is None:
            return
        window = self._windows[entry.log]
        del window.open[number]
        if entry.is_admitted:
            window.admitted_bytes -= entry.size
        if not window.open:
            del self._windows[entry.log]
        elif window.waiting:
            self._admit(window)

    def on_leader(self, log: str) -> None:
        """Send a log's requests to its new leader."""
        if (window := self._windows.get(log)) is not None:
            for entry in window.open.values():
                if entry.is_admitted:
                    entry.silent_s, entry.refused_s = _SILENT_S, _REFUSED_S
                    self._transmit(window, entry)

    def on_answer(self, sender: str, number: int, body: Any, wire_error: dict[str, Any] | None) -> None:
        """Take an answer, if it comes from the node that was asked last."""
        entry = self._open.get(number)
        if entry is None or entry.node != sender:
            return
        error = None if wire_error is None else from_wire(wire_error)
        if isinstance(error, NotLeader):
            self._repeat_after(entry, entry.refused_s)
            entry.silent_s = _SILENT_S
            entry.refused_s = min(2 * entry.refused_s, _REFUSED_S_MAX)
            return
        self.cancel(number)
        entry.done(body if error is None else may_have_run(error) if entry.sends > 1 else error)

    def fail(self, log: str, error: Callable[[], Error]) -> None:
        """End the requests of one log."""
        if (window := self._windows.get(log)) is not None:
            window.waiting.clear()
            for number, entry in list(window.open.items()):
                self.cancel(number)
                entry.done(error())

    def close(self, error: Callable[[], Error]) -> None:
        """End all requests, and the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._ticks_at = -math.inf
        for log in list(self._windows):
            self.fail(log, error)

    def _admit(self, window: _Window) -> None:
        waiting = window.waiting
        while waiting:
            is_open = waiting[0].message.number in window.open
            if is_open and window.admitted_bytes >= self._window_bytes:
                return
            entry = waiting.popleft()
            if is_open:
                entry.is_admitted = True
                window.admitted_bytes += entry.size
                self._transmit(window, entry)

    def _transmit(self, window: _Window, entry: _OpenRequest) -> None:
        entry.node = self._leader_of(entry.log)
        entry.repeats_at = math.inf
        if entry.node:
            if entry.silent_s > _SILENT_S:
                self._on_unanswered(entry.node, entry.log)
            self._send(entry.node, entry.message, entry.size)
            on_the_way_s = max(entry.size / _SLOW_REQUEST_BYTES_PER_S, window.admitted_bytes / _SLOW_WINDOW_BYTES_PER_S)
            self._repeat_after(entry, entry.silent_s + on_the_way_s)
            entry.sends += 1
            entry.silent_s = min(2 * entry.silent_s, _SILENT_S_MAX)

    def _repeat_after(self, entry: _OpenRequest, seconds: float) -> None:
        entry.repeats_at = self._loop.time() + seconds
        self._tick_by(entry.repeats_at)

    def _tick_by(self, time: float) -> None:
        if time < self._ticks_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(time, self._tick)
            self._ticks_at = time

    def _tick(self) -> None:
        now = max(self._loop.time(), self._ticks_at)
        self._timer = None
        self._ticks_at = next_at = math.inf
        for number, entry in list(self._open.items()):
            if number not in self._open:
                continue
            if entry.deadline_at <= now:
                self.cancel(number)
                entry.done(self._late(entry.log))
                continue
            if entry.repeats_at <= now:
                self._transmit(self._windows[entry.log], entry)
            next_at = min(next_at, entry.deadline_at, entry.repeats_at)
        # A tick visits every request, so many open requests get fewer ticks.
        self._tick_by(max(next_at, now + min(_TICK_S_MIN, len(self._open) * _REFUSED_S)))
