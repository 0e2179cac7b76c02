"""Flow control from a node to one subscription or service of a client. Wire format: spec 0001, section 6.3.

The node counts the bytes that it sends, and periodically sends a *mark* with the total. The client returns a mark when
its handler has taken the messages before it, so a returned mark is a cumulative acknowledgement. The client needs no
sizes, and a small message costs next to nothing. A client always reads its connection, so a closed window delays no
other subscription or service.

A client's queue drops messages beyond a number. So the window also counts casts, and events from an at-least-once event
until the return of its mark, and stays below that number. The count of casts must not make a sender fail. So the node
*waives* it for a client without progress whose senders wait, and that client logs what its queue drops.

The window closes only when a mark is due. So a closed window always has a mark on its way, whose return can reopen it.

The node also queries the client for a *holdup*: a running handler that blocks queued messages. `holdup` never waits, so
each call judges the reply to the previous query:

- The client has replied: its report counts if the holdup has lasted `LASTING_S`.
- The client has not replied: it counts as blocked, and the node estimates the waiting messages from those it has sent.

A returned mark and a reply to a query both confirm the arrival of all earlier messages.
"""

import asyncio
import collections
import logging
import math
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.messages.holdups import GAP, HOLDUP, LASTING_S, MARK, MARKS, OPEN_MARK, Holdup
from fdn.messages.payloads import encode
from fdn.runtime.data.data_plane import Ticket
from fdn.runtime.data.flow_accounts import TICK_S
from fdn.runtime.data.flow_credit import PROGRESS
from fdn.runtime.data.outlets import ClientOutlet, Outlet
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel
from fdn.scopes.context import DEADLINE_S_MAX
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("ClientWindow", "warn_of_unconfirmed")

_log = logging.getLogger(__name__)
_STEP_BYTES_MAX: Final = 1024 * 1024
_ENVELOPE_BYTES: Final = 64  # counted in addition to each body, so that the window bounds tiny messages too
# The counted messages of a window. One step and one run more still fit into the client's queue.
_EVENTS_MAX: Final = 2048
_CASTS_MAX: Final = 768
_CASTS_WITH_PROGRESS_MAX: Final = 32_768  # for a client with the feature `progress`
_PACED_FROM: Final = 8192  # counted messages, from which a run holds its credit for a moment
_PACE_S: Final = 0.8 * TICK_S  # so short that the run never moves to a flow
_MARKS_PER_WINDOW: Final = 16
_MARKS_AT_EASE: Final = 2
_PROGRESS_S: Final = LASTING_S + 10  # without a sign of progress for this long, `handler_stuck` names a silent client
_RETRY_S: Final = 0.05  # for a notice that has found the connection full
_LINE_CHARACTERS_MAX: Final = 1000
# Queries after a client's last message. One can miss a message that a thread is moving between two queues.
# A lone message gets only one, or thousands of quiet subscriptions would cost more in queries than in events.
_LATE_QUERIES: Final = 4
_SILENT: Final = (
    "a line that its client cannot tell, because its host is unreachable, its process is stopped, "
    "or its event loop is blocked"
)
_total_decoder = msgspec.msgpack.Decoder(int)
_report_decoder = msgspec.msgpack.Decoder(tuple[int, float, str])


class ClientWindow:
    """The send window of one subscription or service. It never closes for a client without the feature `marks`.

    Args:
        number: The id of the client's SUBSCRIBE.

    Attributes:
        is_paced: Whether the window counts every event, because the publishers wait for this member of a queue group.
        is_closed: Whether further messages must wait at the node.
        is_stuck: Whether the client has reported a lasting holdup.
        is_silent: Whether the client has left a holdup query unanswered until the next one.
        sent_messages: The number of casts or events that have left for the client.
        arrived_messages: The number of those whose arrival the client has confirmed.
        on_arrived: Called with `arrived_messages` at each confirmation.
        on_taken: Called when the client has returned a mark, or the count is waived.
        on_passed: Called with the number of the messages before each returned mark.
        on_stuck: Called at each change of `is_stuck` or `is_silent`.
    """

    def __init__(self, session: Session, number: int, bytes_max: int, loop: asyncio.AbstractEventLoop) -> None:
        self.has_marks = MARKS in session.hello.features
        self.is_paced = self.is_closed = self.is_stuck = self.is_silent = False
        self.sent_messages = self.arrived_messages = 0
        self.on_arrived: Callable[[int], None] = lambda total: None
        self.on_taken: Callable[[], None] = lambda: None
        self.on_passed: Callable[[int], None] = lambda total: None
        self.on_stuck: Callable[[], None] = lambda: None
        self._session = session
        self._is_for_events = session.channel is Channel.EVENTS
        self._number = number
        self._loop = loop
        self._bytes_max = bytes_max
        self._is_unlimited = False
        # The bytes between two marks.
        self._step = min(_STEP_BYTES_MAX, bytes_max // 4)
        # Totals of bytes: sent to the client, named in the last mark, and acknowledged by a returned mark.
        self._sent = self._marked = self._taken = 0
        casts_max = _CASTS_WITH_PROGRESS_MAX if PROGRESS in session.hello.features else _CASTS_MAX
        self._counted_max = _EVENTS_MAX if self._is_for_events else casts_max
        # Totals of counted messages: sent to the client, acknowledged, and at which the next mark is due.
        self._counted = self._counted_taken = 0
        self._mark_at_count = self._counted_max // _MARKS_PER_WINDOW
        self._is_count_waived = False  # until the next returned mark
        self._limits_count = True
        self._counts_until = 0  # `_sent` after the last message that the client must not drop
        # `_sent`, `_counted` and `sent_messages` at each open mark
        self._marks: collections.deque[tuple[int, int, int]] = collections.deque()
        self._queries: collections.deque[int] = collections.deque()  # `sent_messages` at each unanswered query
        self._progress_at = loop.time()
        self._paced: list[Ticket] = []
        self._pace_timer: asyncio.TimerHandle | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._gap_retry: asyncio.TimerHandle | None = None
        self._messages = 0  # messages sent since the last holdup query that has got a reply
        self._messages_at_query: int | None = None  # `_messages` at the first unanswered query
        self._queries_left = 0  # see `_LATE_QUERIES`
        # the last report: waiting messages, seconds of holdup, and the handler's source line
        self._last_report = (0, 0.0, "")

    @property
    def progress(self) -> int | None:
        """The bytes sent so far, or None while further messages wait for the window."""
        return None if self.is_closed else self._sent

    @property
    def makes_progress(self) -> bool:
        """Whether the client has recently taken messages, or has reported a run that is not stuck."""
        return self.has_marks and self._loop.time() < self._progress_at + _PROGRESS_S

    @property
    def is_closed_by_count(self) -> bool:
        """Whether the window is closed although it has space for further bytes."""
        return self.is_closed and self._sent - self._taken < self._bytes_max

    def waive_count(self) -> None:
        """Limit only the bytes until the client returns a mark."""
        if self.is_closed_by_count:
            self._is_count_waived = True
            self.is_closed = False
            self.on_taken()

    def limit_count(self, count: int) -> None:
        """Close the window at about `count` counted messages. Call it before the first message."""
        self._counted_max = count
        self._mark_at_count = self._counted_max // _MARKS_PER_WINDOW

    def mark_unless_awaited(self) -> None:
        """Send a mark for the messages so far, unless an earlier one has yet to return."""
        if self.has_marks and self._sent > self._marked and not self._marks and self._retry is None:
            self._mark()

    def end_count(self) -> None:
        """Limit only the bytes from now on."""
        self._limits_count = False
        self.waive_count()

    async def wait_capacity(self, outlet: Outlet) -> None:
        """Wait for space on the connection, which may stay full for as long as a client with a window is connected."""
        if self.has_marks and isinstance(outlet, ClientOutlet):
            outlet.restart_read_timeout()
        await outlet.wait_capacity()

    def on_sent(self, size: int, messages: int = 1, is_counted: bool = False) -> None:
        """Count messages that have left for the client. `is_counted` says that the client must not drop them."""
        self._messages += messages
        if is_counted or self._is_for_events:
            self.sent_messages += messages
        self._sent += size + messages * _ENVELOPE_BYTES
        if is_counted:
            self._counts_until = self._sent
            if not self._is_for_events:
                self._session.client.figures.counts["cast.in"] += messages
        if self._counts_until > self._taken or self.is_paced:
            self._counted += messages
        if (self._sent - self._marked >= self._step or self._counted >= self._mark_at_count) and self.has_marks:
            self.is_closed = self._is_full()
            if self._retry is None:
                self._mark()

    def pace(self, ticket: Ticket) -> None:
        """Hold the credit of a sent run while the client is behind, for at most `_PACE_S`.

        That slows a burst to a fast client's pace before the window closes, behind which each cast would cost a job.
        """
        if self.has_marks and not self._is_count_waived and self._counted - self._counted_taken >= _PACED_FROM:
            if not self._paced:
                self._pace_timer = self._loop.call_later(_PACE_S, self._release_paced)
            ticket.held += 1
            self._paced.append(ticket)

    def report_gap(self) -> None:
        """Tell the client that this node may have missed events of its subscription."""
        cancel(self._gap_retry)
        if self.has_marks and not self._send(GAP, 0):
            self._gap_retry = self._loop.call_later(_RETRY_S, self.report_gap)

    def on_notice(self, envelope: Envelope) -> None:
        """Handle a returned mark, or the reply to a holdup query. An unreadable notice does not change the window."""
        try:
            if envelope.to == MARK:
                self._on_mark(_total_decoder.decode(envelope.body))
            else:
                self._on_report(*_report_decoder.decode(envelope.body))
        except msgspec.DecodeError, UnicodeError:
            self._session.listener.count_unexpected(self._session.source, 1)

    def holdup(self, waiting_here: int) -> Holdup | None:
        """Return the holdup that the client has last reported, and query it again. An idle client is not queried.

        Args:
            waiting_here: The number of messages that wait for the client at this node.
        """
        waiting, held_s, line = self._last_report
        late = _LATE_QUERIES if self._messages > 1 else 1
        self._queries_left = max(late + 1 if self._messages else 0, self._queries_left - 1)
        if not waiting_here and not self.is_stuck:  # nothing waits for the client, so its time has not begun
            self._progress_at = self._loop.time()
        if not self.has_marks or not (self._queries_left or waiting or waiting_here):
            return None
        if self._messages_at_query is None:
            self._messages_at_query = self._messages
        elif not self.is_silent:
            self.is_silent = True
            self.on_stuck()
        if self._send(HOLDUP, waiting_here):
            self._queries.append(self.sent_messages)
        if self.is_silent:
            waiting = max(waiting, waiting_here + self._messages - 1)  # the first message may be the one that runs
            return Holdup(self, waiting, lambda: _SILENT) if waiting > 0 else None
        return Holdup(line, waiting, lambda: line, held_s) if self.is_stuck else None

    def close(self) -> None:
        """Send no further mark."""
        cancel(self._retry, self._gap_retry)
        self._release_paced()
        self.has_marks = False

    def _release_paced(self) -> None:
        cancel(self._pace_timer)
        while self._paced:
            self._paced.pop().release()

    def _is_full(self) -> bool:
        is_at_count = self._counted - self._counted_taken >= self._counted_max and not self._is_count_waived
        is_at_bytes = self._sent - self._taken >= self._bytes_max
        return ((is_at_count and self._limits_count) or is_at_bytes) and not self._is_unlimited

    def _mark(self) -> None:
        self._retry = None
        # A client's subscriptions may share this window, and must learn that a slow one may drop nothing.
        is_reliable = self._counts_until > self._marked and self._is_for_events
        if self._send(MARK, self._sent, {int(MetaKey.DELIVERY): [0]} if is_reliable else None):
            self._marked = self._sent
            # A client that keeps up with at-most-once events needs fewer marks, each of which costs a round trip.
            is_at_ease = self.is_paced and not (self._marks or is_reliable)
            marks = _MARKS_AT_EASE if is_at_ease else _MARKS_PER_WINDOW
            self._mark_at_count = self._counted + self._counted_max // marks
            self._marks.append((self._sent, self._counted, self.sent_messages))
        else:
            self._retry = self._loop.call_later(_RETRY_S, self._mark)

    def _send(self, to: str, value: int, meta: dict[int, object] | None = None) -> bool:
        return self._session.outlet().try_send(Envelope(Kind.CORE, to, self._number, 0, meta, encode(value)))

    def _on_mark(self, total: int) -> None:
        if total == OPEN_MARK:
            self._is_unlimited = True
            self.is_closed = False
            self.on_taken()
        elif self._taken < total <= self._marked:
            self._taken = total
            self._is_count_waived = False
            while self._marks and self._marks[0][0] <= total:
                _, self._counted_taken, messages = self._marks.popleft()
                self._confirm_arrival(messages)
                self.on_passed(messages)
            self.is_closed = self._is_full()
            self._progress_at = self._loop.time()
            if self._counted - self._counted_taken < _PACED_FROM:
                self._release_paced()
            self.on_taken()

    def _confirm_arrival(self, messages: int) -> None:
        self.arrived_messages = max(self.arrived_messages, messages)
        self.on_arrived(self.arrived_messages)

    def _on_report(self, waiting: int, held_s: float, line: str) -> None:
        if self._queries:
            self._confirm_arrival(self._queries.popleft())
        self._messages -= self._messages_at_query or 0
        self._messages_at_query = None
        self._last_report = waiting, held_s if 0 <= held_s < DEADLINE_S_MAX else 0.0, line[:_LINE_CHARACTERS_MAX]
        if waiting:
            self._progress_at = self._loop.time() if self._last_report[1] < LASTING_S else -math.inf
        if self.is_silent or self.is_stuck != (self._last_report[1] >= LASTING_S):
            self.is_silent = False
            self.is_stuck = self._last_report[1] >= LASTING_S
            self.on_stuck()


def warn_of_unconfirmed(count: int, kind: str, target: str, client: str) -> None:
    """Log the casts or events that were on their way to a client when its connection was lost."""
    if count:
        _log.warning(
            "%d %s(s) for %r may be lost: the connection of client %s has ended before it confirmed them",
            count,
            kind,
            target,
            client,
            extra={"peer": client, "target": target, "unconfirmed": count},
        )
