"""The requester's side of requests to a log's leader: retries, deadlines and flow control.

A request goes to the leader of a stream or a partition, and is retried until some leader replies. Delivery is at least
once.

A message with `stands` is a long poll. Once its leader has confirmed it, it has no retries and no deadline: one
periodic *renewal* per leader keeps all long polls open. `fdn.services.log.long_polls` is the leader's side.

An open request is in `_open` and in its log's window, in one of three states:

- *Queued*: the window is full, so the request is in `waiting`. Its deadline already runs.
- *Admitted*: its size counts in `admitted_bytes`. It is sent again after a backoff without a reply, after `NotLeader`,
  and at once to a new leader.
- *Confirmed*: an admitted long poll that the leader has acknowledged in a renewal. Only this state is absent from
  `_timed`. The poll gets its retries and a fresh deadline back if the leader changes, loses the poll or misses a
  renewal.

Every request ends through `cancel`, which removes it from the tables and frees its bytes in the window.
"""

import asyncio
import collections
import contextvars
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from fdn.errors import Error, NotLeader, from_wire, may_have_run
from fdn.scopes.background import cancel
from fdn.services.log.long_polls import RENEW, RENEW_S
from fdn.services.log.messages import LeaderRequest
from fdn.values.backoff import Backoff
from fdn.values.request_ids import request_id_counter

__all__ = ("LeaderRequests",)

_NO_REPLY_BACKOFF: Final = Backoff(1.0, 8.0)  # before the retry of an unanswered request
_STARVED_RETRY_S: Final = 12.0  # longer than a renewal takes to confirm a long poll
_NOT_LEADER_BACKOFF: Final = Backoff(0.005, 1.0)  # before the retry at a node that does not lead yet
# the rates assumed for one request and for a whole window; a retry also waits for the longer transfer
_SLOW_REQUEST_BYTES_PER_S: Final = 1024 * 1024
_SLOW_WINDOW_BYTES_PER_S: Final = 4 * 1024 * 1024
# the shortest time between two ticks once many requests are open
_TICK_S_MIN: Final = 0.05
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class _OpenRequest:
    log: str
    message: Any
    size: int
    done: Callable[[Any], None]
    timeout_s: float
    deadline_at: float
    is_long_poll: bool
    # whether it has left the window's queue, and counts in `admitted_bytes`
    is_admitted: bool = False
    node: str = ""  # the node to which it was last sent
    sends: int = 0
    retry_at: float = math.inf
    no_reply_backoff_s: float = _NO_REPLY_BACKOFF.first_s
    not_leader_backoff_s: float = _NOT_LEADER_BACKOFF.first_s


class _Window:
    """The open requests of one log, and those among them that wait for capacity in the window."""

    __slots__ = ("admitted_bytes", "open", "waiting")

    def __init__(self) -> None:
        self.admitted_bytes = 0
        self.open: dict[int, _OpenRequest] = {}
        self.waiting: collections.deque[_OpenRequest] = collections.deque()


class LeaderRequests:
    """A node's open requests to leaders. One timer serves all their retries and deadlines.

    Args:
        leader_of: Returns the node id of a log's leader, or an empty string.
        send: Gets a node id, a message, and the message's size in bytes.
        on_unanswered: Called with a leader that has left a request unanswered for long, and with its log.
        timeout_error: Returns the error for a log that has not replied in time.
        renew: Sends a renewal to a node id.
        window_bytes: The size of one log's unanswered requests, above which further requests wait.

    Attributes:
        is_starved: Returns whether the machine lacks CPU time. Early retries would slow the leader further.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        leader_of: Callable[[str], str],
        send: Callable[[str, Any, int], None],
        on_unanswered: Callable[[str, str], None],
        timeout_error: Callable[[str], Error],
        renew: Callable[[str, LeaderRequest], None],
        window_bytes: float = math.inf,
    ) -> None:
        # `bool()` returns False.
        self.is_starved: Callable[[], bool] = bool
        self._loop = loop
        self._leader_of = leader_of
        self._send = send
        self._on_unanswered = on_unanswered
        self._timeout_error = timeout_error
        self._window_bytes = window_bytes
        self._numbers = request_id_counter(rng)
        self._open: dict[int, _OpenRequest] = {}
        self._timed: dict[int, _OpenRequest] = {}  # all open requests except the confirmed long polls
        self._long_polls: dict[str, set[int]] = {}  # the long polls' numbers, by their leader
        # The unanswered renewals, by their own number: the leader, and the numbers of the long polls listed.
        self._renewals: dict[int, tuple[str, frozenset[int]]] = {}
        self._send_renewal = renew
        self._renewing: asyncio.TimerHandle | None = None
        self._windows: dict[str, _Window] = {}
        self._timer: asyncio.TimerHandle | None = None
        # when `_timer` fires; infinity without a timer, and minus infinity after `close`
        self._ticks_at = math.inf

    def __len__(self) -> int:
        return len(self._open)

    def next_number(self) -> int:
        """Return the `number` for a new message."""
        return next(self._numbers)

    def build_request(self, log: str, name: str, payload: Any) -> LeaderRequest:
        """Build the message for the request `name` to a log's leader. This sends nothing."""
        return LeaderRequest(
            log, self.next_number(), name, msgspec.Raw(_encode(payload)), getattr(payload, "stands", False)
        )

    def begin(
        self, log: str, message: Any, size: int, done: Callable[[Any], None], timeout_s: float = math.inf
    ) -> None:
        """Send a message. `done` gets the reply or an `Error` later, unless the caller cancels the message."""
        # `stands` is the wire name of the long-poll flag. Not every message has it.
        is_long_poll = getattr(message, "stands", False)
        entry = _OpenRequest(log, message, size, done, timeout_s, self._loop.time() + timeout_s, is_long_poll)
        window = self._windows.get(log) or self._windows.setdefault(log, _Window())
        self._open[message.number] = self._timed[message.number] = window.open[message.number] = entry
        window.waiting.append(entry)
        self._admit(window)
        self._tick_by(entry.deadline_at)

    async def send_request(self, log: str, message: Any, size: int, timeout_s: float) -> Any:
        """Send a message, and return the leader's reply or raise its error."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self.begin(log, message, size, lambda it: None if future.done() else future.set_result(it), timeout_s)
        try:
            reply = await future
        except BaseException:
            self.cancel(message.number)
            raise
        if isinstance(reply, Error):
            raise reply
        return reply

    def cancel(self, number: int) -> None:
        """Stop retrying a request. Idempotent."""
        if (entry := self._open.pop(number, None)) is None:
            return
        window = self._windows[entry.log]
        del window.open[number]
        self._timed.pop(number, None)
        if entry.is_long_poll:
            self._long_polls.get(entry.node, set()).discard(number)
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
                    self._resume(entry)
                    entry.no_reply_backoff_s, entry.not_leader_backoff_s = (
                        _NO_REPLY_BACKOFF.first_s,
                        _NOT_LEADER_BACKOFF.first_s,
                    )
                    self._transmit(window, entry)

    def on_reply(self, sender: str, number: int, body: Any, wire_error: dict[str, Any] | None) -> None:
        """Handle a reply. It counts only if it comes from the node to which the request or renewal was last sent."""
        entry = self._open.get(number)
        if entry is None or entry.node != sender:
            if number in self._renewals and wire_error is None and self._renewals[number][0] == sender:
                self._on_renewed(*self._renewals.pop(number), msgspec.msgpack.decode(body, type=list[int]))
            return
        error = None if wire_error is None else from_wire(wire_error)
        if isinstance(error, NotLeader):
            self._resume(entry)
            self._retry_after(entry, entry.not_leader_backoff_s)
            entry.no_reply_backoff_s = _NO_REPLY_BACKOFF.first_s
            entry.not_leader_backoff_s = _NOT_LEADER_BACKOFF.after(entry.not_leader_backoff_s)
            return
        self.cancel(number)
        # After a retry, an earlier attempt may have been carried out, and `may_have_run` marks the error so.
        entry.done(body if error is None else may_have_run(error) if entry.sends > 1 else error)

    def fail(self, log: str, error: Callable[[], Error]) -> None:
        """Fail all requests of one log."""
        if (window := self._windows.get(log)) is not None:
            window.waiting.clear()
            for number, entry in list(window.open.items()):
                self.cancel(number)
                entry.done(error())

    def close(self, error: Callable[[], Error]) -> None:
        """Fail all requests, and stop the timers."""
        cancel(self._timer, self._renewing)
        self._ticks_at = -math.inf
        for log in list(self._windows):
            self.fail(log, error)

    def _admit(self, window: _Window) -> None:
        """Send a log's waiting requests while its window has capacity."""
        waiting = window.waiting
        while waiting:
            # `cancel` leaves a request in `waiting`, so it is dropped here.
            is_open = waiting[0].message.number in window.open
            if is_open and window.admitted_bytes >= self._window_bytes:
                return
            entry = waiting.popleft()
            if is_open:
                entry.is_admitted = True
                window.admitted_bytes += entry.size
                self._transmit(window, entry)

    def _transmit(self, window: _Window, entry: _OpenRequest) -> None:
        """Send a request to the current leader, and schedule its retry. Without a leader, it waits for `on_leader`."""
        former, entry.node = entry.node, self._leader_of(entry.log)
        if entry.is_long_poll:
            self._track_long_poll(entry, former)
        entry.retry_at = math.inf
        if entry.node:
            # The backoff has grown only if the previous attempt got no reply.
            if entry.no_reply_backoff_s > _NO_REPLY_BACKOFF.first_s:
                self._on_unanswered(entry.node, entry.log)
            self._send(entry.node, entry.message, entry.size)
            transfer_s = max(entry.size / _SLOW_REQUEST_BYTES_PER_S, window.admitted_bytes / _SLOW_WINDOW_BYTES_PER_S)
            self._retry_after(entry, (_STARVED_RETRY_S if self.is_starved() else entry.no_reply_backoff_s) + transfer_s)
            entry.sends += 1
            entry.no_reply_backoff_s = _NO_REPLY_BACKOFF.after(entry.no_reply_backoff_s)

    def _track_long_poll(self, entry: _OpenRequest, former: str) -> None:
        """Move a long poll from the node `former` to its current leader, and schedule a renewal."""
        self._long_polls.get(former, set()).discard(entry.message.number)
        if entry.node:
            # The first renewal comes soon: it also ends the requests of this node's former process.
            self._renew_within(RENEW_S if entry.node in self._long_polls else _NOT_LEADER_BACKOFF.first_s)
            self._long_polls.setdefault(entry.node, set()).add(entry.message.number)

    def _renew_within(self, seconds: float) -> None:
        at = self._loop.time() + seconds
        if self._ticks_at > -math.inf and (self._renewing is None or at < self._renewing.when()):
            cancel(self._renewing)
            self._renewing = self._loop.call_at(at, self._renew, context=contextvars.Context())

    def _renew(self) -> None:
        """Send each leader the list of its long polls. Retry the polls of each renewal that is still unanswered."""
        self._renewing = None
        for node, numbers in self._renewals.values():
            self._on_renewed(node, frozenset(), sorted(numbers))
        self._long_polls = {node: numbers for node, numbers in self._long_polls.items() if numbers}
        self._renewals = {self.next_number(): (node, frozenset(it)) for node, it in self._long_polls.items()}
        for number, (node, numbers) in list(self._renewals.items()):
            # A renewal covers all logs of that leader, so it names none.
            self._send_renewal(node, LeaderRequest("", number, RENEW, msgspec.Raw(_encode(sorted(numbers)))))
            self._renew_within(RENEW_S)

    def _on_renewed(self, node: str, listed: frozenset[int], missing: list[int]) -> None:
        """Stop the timers of the long polls that a leader has confirmed, and retry the `missing` ones."""
        confirmed = listed.difference(missing)
        for number in [number for number, it in self._timed.items() if number in confirmed and it.node == node]:
            del self._timed[number]
        for number in missing:
            if (entry := self._open.get(number)) is not None and number not in self._timed:
                self._resume(entry)
                self._retry_after(entry, 0.0)

    def _resume(self, entry: _OpenRequest) -> None:
        """Give a confirmed long poll its retries and a deadline again."""
        if entry.message.number not in self._timed:
            self._timed[entry.message.number] = entry
            entry.deadline_at = self._loop.time() + entry.timeout_s
            self._tick_by(entry.deadline_at)

    def _retry_after(self, entry: _OpenRequest, seconds: float) -> None:
        entry.retry_at = self._loop.time() + seconds
        self._tick_by(entry.retry_at)

    def _tick_by(self, time: float) -> None:
        """Make sure that `_tick` runs at the loop time `time`, or earlier."""
        if time < self._ticks_at:
            cancel(self._timer)
            self._timer = self._loop.call_at(time, self._tick)
            self._ticks_at = time

    def _tick(self) -> None:
        now = max(self._loop.time(), self._ticks_at)
        self._timer = None
        self._ticks_at = next_at = math.inf
        for number, entry in list(self._timed.items()):
            if number not in self._open:
                continue
            if entry.deadline_at <= now:
                self.cancel(number)
                entry.done(self._timeout_error(entry.log))
                continue
            if entry.retry_at <= now:
                self._transmit(self._windows[entry.log], entry)
            next_at = min(next_at, entry.deadline_at, entry.retry_at)
        # A tick visits every request, so many open requests get fewer ticks.
        self._tick_by(max(next_at, now + min(_TICK_S_MIN, len(self._timed) * _NOT_LEADER_BACKOFF.first_s)))
