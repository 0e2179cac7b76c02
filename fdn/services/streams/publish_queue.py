"""The publisher's queue for one stream: it batches a node's events into submissions to the stream's leader.

Only one submission is in flight at a time, which keeps the order through failovers. The next submission takes the
events that have queued up meanwhile, so one reply acknowledges many events.

Queued events are submitted in the next loop iteration, or at once when they reach `_submit_threshold`. Each reply sets
that threshold from the number of outstanding events, which are those just answered and those queued:

- One event: the threshold is 1, so a lone publisher does not wait for the loop.
- At least `_HALVED_MIN` events, whose publishing takes longer than the last round trip: the threshold is half of them.
  One half of the publishing tasks then runs while the other half waits for its reply.
- Otherwise there is no threshold, and the events of a whole loop iteration are submitted together.

An expired or cancelled entry stays in `_queue`, and counts in `_bytes` and `_queued_events`, until `_submit` drops it.
"""

import asyncio
import collections
import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, Error, Overloaded
from fdn.messages.published import reused_id_error
from fdn.scopes.background import cancel
from fdn.services.log.leader_requests import LeaderRequests
from fdn.services.log.messages import Submission
from fdn.services.log.records import NewEvent

__all__ = ("StreamPublishQueue",)

_SUBMISSION_BYTES: Final = 512 * 1024  # a submission ends with the event that passes this size
_EVENT_BYTES: Final = 128  # counted for each event beside its payload
_EXPIRE_S: Final = 0.02  # the shortest time between two searches for expired events
_PUBLISH_S: Final = 20e-6  # about the time in which a woken task publishes its next event
_HALVED_MIN: Final = 64  # the least number of outstanding events for which half batches are used
_decode_duplicates = msgspec.msgpack.Decoder(frozenset[int]).decode
# the event or events, their future, size and deadline
_Entry = tuple[NewEvent | list[NewEvent], asyncio.Future[Any], int, float]


class StreamPublishQueue:
    """The queue of one stream on a publishing node.

    Args:
        boot: Identifies this process to the leader, for deduplication.
        numbers: Rising numbers for the submissions of this process.
        why_late: Describes the stream's state for an error.
    """

    def __init__(
        self,
        name: str,
        requests: LeaderRequests,
        boot: int,
        numbers: Iterator[int],
        bytes_max: int,
        why_late: Callable[[str], str],
    ) -> None:
        self._name = name
        self._requests = requests
        self._boot = boot
        self._numbers = numbers
        self._bytes_max = bytes_max
        self._why_late = why_late
        self._loop = asyncio.get_running_loop()
        self._queue: collections.deque[_Entry] = collections.deque()
        self._in_flight: list[_Entry] = []
        # the size of the queued events, and the request number of the last submission
        self._bytes = self._request = 0
        self._queued_events = 0
        # whether a submission is scheduled or in flight
        self._is_busy = False
        self._sent_at = 0.0
        # this many queued events are submitted at once, without waiting for the end of the loop iteration
        self._submit_threshold = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._expires_at = math.inf

    def waiting(self) -> list[asyncio.Future[Any]]:
        """Return the futures of the unacknowledged events."""
        return [future for _, future, _, _ in (*self._in_flight, *self._queue) if not future.done()]

    def unacknowledged(self) -> int:
        """Return the number of events that wait."""
        entries = (*self._in_flight, *self._queue)
        return sum(len(it) if isinstance(it, list) else 1 for it, future, _, _ in entries if not future.done())

    def put(self, event: NewEvent, deadline_at: float) -> asyncio.Future[bool]:
        """Queue an event. The future's result is False for a duplicate.

        Raises:
            Overloaded: The queue is full.
        """
        return self._put(event, 1, len(event.body) + _EVENT_BYTES, deadline_at)

    def put_run(self, events: list[NewEvent], deadline_at: float) -> asyncio.Future[list[int]]:
        """Queue events that share one submission and one future. Its result holds the positions of the duplicates.

        Raises:
            Overloaded: The queue is full, or has no room for all of the events.
        """
        size = sum([len(event.body) for event in events]) + len(events) * _EVENT_BYTES
        if self._bytes + size > self._bytes_max:
            raise Overloaded(f"stream {self._name} has no room for {len(events)} events", hint="publish them singly")
        return self._put(events, len(events), size, deadline_at)

    def _put(self, events: NewEvent | list[NewEvent], count: int, size: int, deadline_at: float) -> asyncio.Future[Any]:
        if self._bytes >= self._bytes_max:
            raise Overloaded(
                f"the events that wait for stream {self._name} fill streaming.pending_bytes_max={self._bytes_max}",
                hint="await earlier events before you publish more",
            )
        future = self._loop.create_future()
        self._queue.append((events, future, size, deadline_at))
        self._bytes += size
        self._queued_events += count
        if deadline_at < self._expires_at:
            self._expire_at(deadline_at)
        if not self._in_flight and self._queued_events >= self._submit_threshold:
            self._submit()
        elif not self._is_busy:
            self._is_busy = True
            self._loop.call_soon(self._submit)
        return future

    def close(self, error: Error) -> None:
        """Fail every event."""
        self._requests.cancel(self._request)
        self._expire_at(math.inf)
        for future in self.waiting():
            future.set_exception(error)

    def _submit(self) -> None:
        """Send the queued events as one submission of bounded size, unless a submission is in flight."""
        if self._in_flight:
            return
        queue, size = self._queue, 0
        sent = self._in_flight = []
        events: list[NewEvent] = []
        while queue and (size < _SUBMISSION_BYTES or not sent):
            entry = queue.popleft()
            taken = entry[0]
            size += entry[2]
            # The future has expired or was cancelled, so its events are not sent.
            if entry[1].done():
                self._queued_events -= len(taken) if isinstance(taken, list) else 1
                continue
            sent.append(entry)
            if isinstance(taken, list):
                events += taken
            else:
                events.append(taken)
        self._bytes -= size
        self._queued_events -= len(events)
        self._is_busy = bool(sent)
        if sent:
            self._sent_at = self._loop.time()
            submission = Submission(self._boot, next(self._numbers), events)
            try:
                message = self._requests.build_request(self._name, "submit", submission)
                self._request = message.number
                self._requests.begin(self._name, message, len(message.body), self._on_reply)
            except (ValueError, TypeError, OverflowError) as error:
                self._on_reply(Error(f"events for stream {self._name} cannot be encoded: {error}"))

    def _on_reply(self, reply: msgspec.Raw | Error) -> None:
        """Resolve the futures of the submission in flight, choose the next batch size, and submit again."""
        # The reply lists the duplicates' positions. A leader of 0.6.0 adds `~position` for another subject's id.
        duplicates = () if isinstance(reply, Error) else _decode_duplicates(reply)
        position = 0
        for events, future, _, _ in self._in_flight:
            result: bool | list[int] | Error
            if isinstance(events, list):
                result = [it - position for it in duplicates if 0 <= it - position < len(events)]
                result += [~it for it in result if ~(it + position) in duplicates]
                position += len(events)
            else:
                # True means that the event was stored, and False that it is a duplicate.
                result = reused_id_error(events.subject) if ~position in duplicates else position not in duplicates
                position += 1
            if future.done():
                continue
            if isinstance(reply, Error):
                future.set_exception(reply)
            elif isinstance(result, Error):
                future.set_exception(result)
            else:
                future.set_result(result)
        # `count` is the number of outstanding events: those just answered, and those queued meanwhile.
        count, self._in_flight = position + self._queued_events, []
        halves = count >= _HALVED_MIN and count * _PUBLISH_S > self._loop.time() - self._sent_at
        self._submit_threshold = 1 if count == 1 else count // 2 if halves else math.inf
        if self._queued_events >= self._submit_threshold and not isinstance(reply, Error):
            self._submit()
        self._loop.call_soon(self._submit)  # after the publishers that were woken have queued their next events

    def _expire_at(self, at: float) -> None:
        cancel(self._timer)
        self._expires_at = at
        self._timer = None if at == math.inf else self._loop.call_at(at, self._expire)

    def _expire(self) -> None:
        """Fail the events whose deadline has passed, and abandon a submission for which no publisher waits."""
        now, earliest, why = max(self._loop.time(), self._expires_at), math.inf, self._why_late(self._name)
        for entries, was_sent in ((self._in_flight, True), (self._queue, False)):
            for _, future, _, deadline_at in entries:
                if deadline_at > now:
                    earliest = min(earliest, deadline_at)
                elif not future.done():
                    future.set_exception(self._deadline_error(why, was_sent))
        self._expire_at(max(earliest, now + _EXPIRE_S))
        if self._in_flight and all(future.done() for _, future, _, _ in self._in_flight):
            self._requests.cancel(self._request)
            self._in_flight = []
            self._submit()

    def _deadline_error(self, why: str, was_sent: bool) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"stream {self._name} did not acknowledge the event in time: {why}",
            hint="the event may still be stored: retry with id=" if was_sent else "the event is not stored: retry",
            maybe_carried_out=was_sent,
        )
