"""A consumer's connection to one stream: one task long-polls for events, and another reports outcomes in batches.

Pulls are numbered, and double as the consumer's heartbeat. A retry reuses its number, so the leader returns the same
events and none are lost with a reply. Each pull lists the earlier pulls whose events the consumer still holds.

A reply that was long in transit is confirmed by pulling again, because the leader may have given its events to another
consumer.

After a *rewind*, the feed delivers no event until the leader has taken back the unstarted ones. So no later event
overtakes them.
"""

import asyncio
import contextlib
import functools
import itertools
import logging
import traceback
from collections.abc import Callable
from typing import Final, NamedTuple, cast

from fdn.errors import BadRequest, Error
from fdn.messages.retries_argument import RequestedPause, overdue_thread, retry_pause_s
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.scopes.context import loop_time
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import order_key, unpack_events
from fdn.services.streams.consumers.options import DurableOptions
from fdn.services.streams.consumers.requests import (
    POLL_S,
    EventOutcome,
    PulledEvents,
    PullEvents,
    SettleEvents,
)
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import A, Port, Request
from fdn.values.exception_reports import printable
from fdn.values.redaction import redacted

__all__ = ("UNSTARTED_S", "ConsumerIdentity", "EventRun", "GroupFeed")

_log = logging.getLogger(__name__)
UNSTARTED_S: Final = 1.0  # how long a consumer keeps events that it has not started
_TRANSIT_S: Final = 0.5  # a reply older than this is confirmed before its events start
_RETRY_BACKOFF_S: Final = 0.5
_TIMEOUT_S_MAX: Final = 45.0
_TRACEBACK_CHARACTERS_MAX: Final = 6000
_REPORT_CHARACTERS_MAX: Final = 300_000  # a request may have 2 MiB


class ConsumerIdentity(NamedTuple):
    """The fields that begin each request of a consumer. `id` is the group's id, from `JoinGroup`."""

    stream: str
    pattern: str
    group: str
    id: int
    consumer: str


class EventRun(NamedTuple):
    """Unstarted events with one key, each with its attempt number. Each starts after the previous one succeeds."""

    feed: "GroupFeed"
    pull: int
    events: list[tuple[StoredEvent, int]]  # in reverse order: the next event is last
    stale_at: float  # the loop time from which the events may belong to another consumer, and must not begin


class GroupFeed:
    """The membership of one consumer in one stream's group.

    Args:
        wanted: Returns the number of events to pull.
        on_runs: Called with the events of each pull.
        may_long_poll: Whether the port renews long polls, as a member's port does.

    Attributes:
        problem: Why the last request has failed, or empty.
        capacity_changed: An event that the owner sets when the result of `wanted` may have grown.
    """

    def __init__(
        self,
        port: Port,
        options: DurableOptions,
        identity: ConsumerIdentity,
        wanted: Callable[[], int],
        on_runs: Callable[[list[EventRun]], None],
        may_long_poll: bool = False,
    ) -> None:
        self._may_long_poll = may_long_poll
        self.stream = identity.stream
        self.problem = ""
        self._timeout_s = POLL_S
        self.capacity_changed = asyncio.Event()
        self._port, self._options, self._identity = port, options, identity
        self._wanted, self._on_runs = wanted, on_runs
        self._holding: dict[int, int] = {}  # by pull, the number of events whose outcome the leader has not confirmed
        # unreported outcomes, as in `EventOutcome`: sequence, pull, kind, error and traceback; then any requested pause
        self._outcomes: list[tuple[int, int, str, str, str, float | None]] = []
        self._has_outcomes = asyncio.Event()
        self._rewind_outcomes = 0  # the leading outcomes that the leader must confirm to complete a rewind
        # the number of the last pull that was sent, and of the last one that was sent before a rewind
        self._sent = self._outdated = 0

    async def run(self) -> None:
        """Pull and report until cancelled.

        Raises:
            Error: The group or stream is gone, or access is denied.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._pull_forever())
                tasks.create_task(self._report_forever())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def report(self, pull: int, sequence: int, kind: str, error: BaseException | None = None) -> None:
        """Queue an outcome for the leader. `kind` is one of `EventOutcome.kind`.

        While the thread of a timed-out run goes on, this consumer holds the event, and so its key.
        """
        if error is not None and (thread := overdue_thread(error)) and not thread.done():
            asyncio.wrap_future(thread).add_done_callback(lambda _: self.report(pull, sequence, kind, error))
            return
        pause_s = retry_pause_s(error, 1) if isinstance(error, RequestedPause) else None
        text, frames = ("", "") if error is None else _format_error(error)
        self._outcomes.append((sequence, pull, kind, text, frames, pause_s))
        self._has_outcomes.set()

    def give_back(self, run: EventRun) -> int:
        """Report the events of a run as unstarted, and return their number."""
        count = len(run.events)
        while run.events:
            self.report(run.pull, run.events.pop()[0].sequence, "unbegun")
        return count

    def needs_rewind(self, runs: list[EventRun]) -> bool:
        """Return whether an unstarted event has no key.

        The leader keeps a key's order. A key's events also go stale so often that rewinds would slow the group.
        """
        return not all(order_key(run.events[0][0], self._options.ordered_by) for run in runs if run.events)

    def rewind(self) -> None:
        """Deliver no further event until the leader has confirmed the outcomes so far."""
        self._rewind_outcomes, self._outdated = len(self._outcomes), self._sent

    async def leave(self) -> None:
        """Report the last outcomes, and leave the group. Call it after `run` has ended."""
        while await self._settle(leave=True):
            pass

    async def _pull_forever(self) -> None:
        # The first reply brings the heartbeat interval. `transit_s` is the age above which a reply must be confirmed.
        heartbeat_s, number, transit_s = 0.0, 1, _TRANSIT_S
        while True:
            # A retry has the same number, so it gets the events of a late or lost reply.
            pull = functools.partial(self._pull, number, heartbeat_s)
            sent_at, reply = await with_retries(pull, _RETRY_BACKOFF_S, on_retry=self._on_retry)
            heartbeat_s = reply["beat_s"]
            # The round trip without the leader's wait.
            age_s = loop_time() - sent_at - reply["waited_s"]
            # adapt the threshold, so that a slow leader does not starve the group
            is_old, transit_s = age_s > transit_s, max(_TRANSIT_S, 2 * age_s)
            if events := unpack_events(reply["events"]):
                if is_old:  # the events may be reassigned; pulling the same number again returns those that are not
                    continue
                self._holding[number], take = len(events), iter(events).__next__
                # The events come as one flat list, and `reply["runs"]` has the attempt numbers of each run.
                runs = ([(take(), attempt) for attempt in run][::-1] for run in reply["runs"])
                stale_at = loop_time() + min(UNSTARTED_S, 2 * heartbeat_s)
                self._deliver(number, [EventRun(self, number, run, stale_at) for run in runs])
            number += 1

    def _deliver(self, pull: int, runs: list[EventRun]) -> None:
        """Pass the runs of a pull to the owner, or give them back if a rewind has outdated that pull."""
        if pull != self._outdated:
            self._on_runs(runs)
            return
        for run in runs:
            self.give_back(run)
        self.rewind()

    def _pull_count(self) -> int:
        return 0 if self._rewind_outcomes else self._wanted()

    async def _pull(self, number: int, heartbeat_s: float) -> tuple[float, PulledEvents]:
        """Wait for capacity or for the next heartbeat, and pull. Return the time of the request, and its reply."""
        if not self._pull_count():
            with contextlib.suppress(TimeoutError):  # a pull for no events is the heartbeat
                async with asyncio.timeout(heartbeat_s):
                    while not self._pull_count():
                        self.capacity_changed.clear()
                        await self.capacity_changed.wait()
        self._sent = number
        pull = PullEvents(*self._identity, number, self._pull_count(), set(self._holding))
        # `stands` is the wire name of the long-poll flag.
        pull.stands = self._may_long_poll and bool(pull.count) and not self._holding and not self.problem
        return loop_time(), await self._send_request(pull, POLL_S)

    async def _report_forever(self) -> None:
        # `wait` always returns True, so this runs until it is cancelled.
        while await self._has_outcomes.wait():
            if not await self._settle(leave=False):
                self._has_outcomes.clear()

    def next_report(self, *, leave: bool) -> SettleEvents:
        """Return the request with the next batch of outcomes. Only the last batch leaves the group."""
        # An outcome's size is about that of its error and its traceback, and 16 for the rest.
        sizes = itertools.accumulate(16 + len(each[3]) + len(each[4]) for each in self._outcomes)
        # The sum counts the leading outcomes that fit into one request.
        batch = self._outcomes[: sum(size <= _REPORT_CHARACTERS_MAX for size in sizes)]
        # The failures of one request share their pause. So a leader of 0.6.0 takes a requested one as the backoff.
        pause_s = next((each[5] for each in batch if each[2] == "failed"), None)
        outcomes = [each[:5] for each in itertools.takewhile(lambda it: it[2] != "failed" or it[5] == pause_s, batch)]
        backoff_s = self._options.backoff_s if pause_s is None else pause_s
        options = self._options.retries, backoff_s, leave and len(outcomes) == len(self._outcomes), pause_s is not None
        return SettleEvents(*self._identity, cast("list[EventOutcome]", outcomes), *options)

    async def _settle(self, *, leave: bool) -> bool:
        """Send one batch of outcomes. Returns whether another request is needed."""
        report = self.next_report(leave=leave)
        send = functools.partial(self._send_request, report)
        try:
            await with_retries(send, _RETRY_BACKOFF_S, on_retry=self._on_retry)
        except BadRequest:
            report.is_pause_requested = False  # a node of 0.6.0 refuses this field from a client
            await with_retries(send, _RETRY_BACKOFF_S, on_retry=self._on_retry)
        del self._outcomes[: len(report.outcomes)]
        if self._rewind_outcomes:
            self._rewind_outcomes = max(0, self._rewind_outcomes - len(report.outcomes))
            self.capacity_changed.set()
        for outcome in report.outcomes:
            # `outcome[1]` is the pull, which is forgotten with its last event.
            if left := self._holding.pop(outcome[1]) - 1:
                self._holding[outcome[1]] = left
        return bool(self._outcomes)

    async def _send_request(self, request: Request[A], wait_s: float = 0.0) -> A:
        """Send a request with an adaptive timeout. `wait_s` is how long the leader may wait for events."""
        began, is_long_poll = loop_time(), isinstance(request, PullEvents) and request.stands
        try:
            reply = await self._port.send_request(request, self._timeout_s + wait_s)
            began = loop_time() if is_long_poll else began
        finally:  # with a fixed timeout, an overloaded leader would see only retries
            self._timeout_s = min(max(POLL_S, 3 * (loop_time() - began - wait_s)), _TIMEOUT_S_MAX)
        if self.problem:
            _log.info("durable subscription %s reads stream %s again", self._options.group, self.stream)
        self.problem = ""
        return reply

    def _on_retry(self, error: Error) -> None:
        """Record a failed request in `problem`, and log the first failure of an outage."""
        if not self.problem:
            _log.warning("durable subscription %s waits for stream %s: %s", self._options.group, self.stream, error)
        self.problem = str(error)


def _format_error(error: BaseException) -> tuple[str, str]:
    """Return one line and the end of the traceback, without credentials and without the frames that ran the handler."""
    error = printable(error)
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__package__") == __package__:
        frames = frames.tb_next
    summary = traceback.TracebackException(type(error), error, frames)
    text = "".join(redacted(clipped(chunk, _TRACEBACK_CHARACTERS_MAX // 3)) for chunk in summary.format())
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:  # as a task group raises it
        error = error.exceptions[0]
    lines = traceback.format_exception_only(error)
    # skip the indented location lines of a SyntaxError
    line = clipped(next(each for each in lines if not each.startswith(" ")).strip(), 300)
    return redacted(line)[:1024], text[-_TRACEBACK_CHARACTERS_MAX:]
