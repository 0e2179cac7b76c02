"""`fdn.DurableSubscription`: one consumer of a durable group, with a handler or as an iterator.

The subscription joins its group in every stream that overlaps its pattern, and has one `GroupFeed` for each. The feeds
deliver *runs*, which are sequences of events with one key. Workers or iterating tasks take one event at a time from
them. If an event does not succeed, the rest of its run is given back, which keeps the key's order.

A consumer prefetches for a quarter of a second. It gives back the events that it has not started within a second.
A slow consumer therefore delays only the events that it is running.

Each fetched event is reported to its feed once. `_on_runs` counts it in `_unstarted`. Then either `_give_back` reports
it, or `_begin` moves it to `_running` and `_end` reports it. A run is out of `_runs` while one of its events runs.

A subscription is in one of four states:

- Waiting: it has no feed, and `_join_forever` retries. A task that iterates or is in `wait_closed` turns a `_refusal`
  into the subscription's `error`.
- Running: it has a feed. `_pause` suspends it without leaving the group.
- Closing: `close` or an error has set `_closing`. No event begins, and running handlers finish. So do loop bodies
  and `with` blocks that do not wait for the end themselves. Other readers get 5 s.
- Ended: `_ended` is set, after the feeds have left their groups or `_leave_s` has passed.

When a feed fails, `_read` decides. After a deleted stream, it drops the feed and joins again. After a removed group, it
stops. After a new pattern or any other error, it joins again only if an app has declared the subscription.
"""

import asyncio
import collections
import contextlib
import contextvars
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence, Sized
from typing import Any, Final, TypeVar

from fdn.errors import BadRequest, Error, NotFound, is_outage
from fdn.messages.failure_log import FailureLog
from fdn.receiving.cursor import finish_readers, return_own
from fdn.receiving.delivery import DeliveryInterrupted, Outcome
from fdn.receiving.on_loop import OnLoop
from fdn.scopes.background import cancel, cancel_all, done_within, start_task
from fdn.scopes.context import scope_var
from fdn.scopes.process_exits import ends_task
from fdn.scopes.submissions import confirmed
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import DurableEvent, decode_event, payload_decoder
from fdn.services.streams.consumers.feed import UNSTARTED_S, ConsumerIdentity, EventRun, GroupFeed
from fdn.services.streams.consumers.holdups import ConsumerHoldups
from fdn.services.streams.consumers.moments import resolve_moment
from fdn.services.streams.consumers.options import DurableOptions
from fdn.services.streams.consumers.prefetch import Prefetch
from fdn.services.streams.consumers.replay import find_former_streams, find_streams, stream_exists, stream_uid
from fdn.services.streams.consumers.requests import (
    POLL_S,
    PULL_EVENTS_MAX,
    JoinGroup,
    SettleEvents,
)
from fdn.system_requests.typed import Port
from fdn.values.durations import NO_LIMIT_S
from fdn.values.exception_reports import release_frames

__all__ = ("DurableSubscription", "StoredHandler")

T = TypeVar("T")
StoredHandler = Callable[[str, StoredEvent, int], Awaitable[object]]  # takes the stream, the event and the attempt
# a started event: its run, the event, the attempt, and the loop time of the start
_Started = tuple[EventRun, StoredEvent, int, float]
_log = logging.getLogger(__name__)
_YIELD_INTERVAL_S: Final = 0.005  # how long handlers that never wait may run before they yield to the event loop
_LEAVE_S: Final = 3.0
_KINDS: Final = {
    Outcome.HANDLED: "handled",
    Outcome.FAILED: "failed",
    Outcome.RETURNED: "interrupted",
    Outcome.UNREAD: "unbegun",
}
_REJOIN_S: Final = 0.5  # between the attempts to join of a subscription that has no stream, or is refused
# the subscription whose handler runs in this context
_handling: contextvars.ContextVar[object] = contextvars.ContextVar("fdn_durable", default=None)


class DurableSubscription(OnLoop[DurableEvent[T]]):
    """The result of `subscribe(..., durable=NAME)`. Closing it keeps the group and its position.

    Without a handler, read it as an `fdn.Subscription`. An exception that leaves `async with` or ends the reading task
    fails the reader's event.

    Attributes:
        pattern: The subject or pattern.
        durable: The name of the group.
        handled: Events that this consumer has finished.
        failed: Runs that raised, and payloads that did not fit.
        error: The reason why the subscription has stopped by itself, or None.
    """

    _repeats_itself = False

    def __init__(
        self,
        access: Port,
        options: DurableOptions,
        consumer: str,
        handler: StoredHandler | None,
        payload: Any,
        on_closed: Callable[[Any], object],
        siblings: Sized = (),
        is_declared: bool = False,
        is_on_member: bool = False,
        may_list_groups: bool = True,
    ) -> None:
        super().__init__(asyncio.get_running_loop())
        self._has_handler = handler is not None
        self._retries = options.retries
        self._is_on_member = is_on_member  # on a member, the part renews long polls and announces new streams
        self.pattern, self.durable = options.pattern, options.group
        self.handled = self.failed = 0
        self.error: Exception | None = None
        self._port, self._options, self._consumer_id = access, options, consumer
        self._handler, self._on_closed = handler, on_closed
        self._decoder = payload_decoder(payload)
        self._context = contextvars.copy_context()
        self._context.run(scope_var.set, None)
        self._failures = FailureLog(self._loop, f"%d event(s) failed in group {self.durable}, the last of %s: %s")
        # `options.since` as a time, with 0 for the beginning; None until the first join resolves it
        self._since: float | None = None
        self._problem = ""
        self._is_declared = is_declared  # declared by an app, so no caller could handle a refusal
        self._declared_at = 0.0  # the cluster's time at which the node has taken that declaration
        self._refusal: Error | None = None  # why the last attempt to join has failed, unless that was an outage
        # whether an attempt of `_join_forever` has ended, and whether any join has ever succeeded
        self._has_tried = self._has_joined = False
        self._is_noticed = False  # whether the program has closed the subscription, or has seen its error
        self._is_paused = False
        self._watchers = 0  # tasks in `wait_closed`
        self._joins = itertools.count()
        # wakes `_join_forever`; `ConsumersPart` also sets it when a stream begins to store matching subjects
        self._rejoin = asyncio.Event()
        self._feeds: dict[str, GroupFeed] = {}
        self._runs: collections.deque[EventRun] = collections.deque()
        # the events that wait in runs, and those that a handler or a reader has
        self._unstarted = self._running = 0
        self._prefetch = Prefetch(options, siblings)
        self._yield_at, self._leave_s = 0.0, _LEAVE_S
        self._idle: dict[asyncio.Future[None], int] = {}  # the workers and readers that wait, and for how many events
        self._tasks: set[asyncio.Task[None]] = set()
        self._workers: set[asyncio.Task[None]] = set()
        self._closing: asyncio.Task[None] | None = None
        self._ended = asyncio.Event()
        # Detects a long handler run for which the group's other events wait.
        self._holdups = ConsumerHoldups(access, self.durable, self._feeds.keys)
        self._may_watch = handler is not None and may_list_groups

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} durable={self.durable!r} pending={self.pending}>"

    @property
    def _is_in_handler(self) -> bool:
        return _handling.get() is self

    @property
    def pending(self) -> int:
        """Events that this consumer has fetched and not finished."""
        return self._unstarted + self._running

    @property
    def closed(self) -> bool:
        """Whether no further event will begin."""
        return self._closing is not None

    @property
    def problem(self) -> str:
        """Why the subscription has stopped or is waiting for its stream; empty while it works."""
        return str(self.error or self._problem or max((feed.problem for feed in self._feeds.values()), default=""))

    async def close(self) -> None:
        """Let running handlers finish, and give all other events back to the group. Repeated calls are harmless.

        Another reader's loop body or `with event:` counts as a handler. Any other holder of an event gets 5 s.
        """
        self._is_noticed = True
        self._stop()
        return_own(self)
        if not self._is_in_handler:  # a handler cannot wait for its own end
            await self._ended.wait()

    async def drain(self) -> None:
        """Alias of `close`, which loses no event."""
        await self.close()

    async def wait_closed(self) -> None:
        """Wait until the subscription has ended.

        Raises:
            Error: The subscription has stopped by itself, because its group or stream is gone, or access is denied.
        """
        self._fail_without_stream()
        if self.closed:
            return_own(self)
        self._watchers += 1
        try:
            await self._ended.wait()
        finally:
            self._watchers -= 1
        self._is_noticed = True
        if self.error is not None:
            raise self.error

    # -- starting and stopping, for the node or client

    async def _open(self, timeout_s: float | None) -> None:
        """Join the groups, and start. Raises the errors that `_start` only logs."""
        try:
            await self._join(timeout_s or None)
        except BaseException:
            await self._abort()
            raise
        self._start()

    def _start(self) -> None:
        self._spawn(self._join_forever(), self._tasks)
        for _ in range(self._options.concurrency):
            self._add_worker()

    def _add_worker(self) -> None:
        if self._handler is not None and not self.closed:
            self._spawn(self._work(self._handler), self._workers)

    async def _abort(self, leave_s: float = _LEAVE_S) -> None:
        """Cancel the running handlers, and close. The last report may take `leave_s`."""
        self._leave_s = leave_s
        self._shut()
        if not self._is_in_handler:
            cancel(*self._workers)
        await self.close()

    def _last_reports(self) -> list[SettleEvents]:
        """Return the requests that leave the groups, for a client whose event loop has ended. `close` sends its own."""
        return [] if self.closed else [feed.next_report(leave=True) for feed in self._feeds.values()]

    def _spawn(self, work: Coroutine[Any, Any, None], tasks: "set[asyncio.Task[None]]") -> None:
        def on_done(task: "asyncio.Task[None]") -> None:
            tasks.discard(task)
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._fail(error)

        task = start_task(work, self._loop, name=f"fdn-durable-{self.durable}", context=self._context.copy())
        tasks.add(task)
        task.add_done_callback(on_done)

    def _fail(self, error: Exception) -> None:
        if not self.closed:
            self.error = error
            _log.error("durable subscription %s to %s has stopped: %s", self.durable, self.pattern, error)
            self._stop()

    def _fail_without_stream(self) -> None:
        """Stop the subscription if it has no stream and its last join was refused or found none.

        Only a task that waits on the subscription triggers this. Without such a task, the subscription waits for a
        stream.
        """
        if self._refusal is not None and not self._feeds:
            self._fail(self._refusal)

    def _pause(self, *, is_paused: bool) -> None:
        """Pause or resume fetching and starting events. Used while the client that handles them is blocked."""
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            for feed in self._feeds.values():
                self._rewind(feed)
            self._wake_idle(len(self._idle))

    def _stop(self) -> None:
        if self._closing is None:
            self._closing = start_task(self._close(), self._loop, context=self._context.copy())
            self._is_shut = True
            self._give_back(list(self._runs))
            self._wake_idle(len(self._idle))

    async def _close(self) -> None:
        try:
            await asyncio.gather(*self._workers, return_exceptions=True)
            if self.error is None:  # so that no other consumer overtakes the readers
                await finish_readers(self, stops=False, work_s=math.inf)
            self._shut()
            self._posted.flush()
            await cancel_all(*self._tasks)
            async with asyncio.timeout(self._leave_s):
                await asyncio.gather(*(feed.leave() for feed in self._feeds.values()), return_exceptions=True)
        except TimeoutError:
            _log.warning("durable subscription %s reached no leader; its last events may run again", self.durable)
        finally:
            self._ended.set()
            self._on_closed(self)

    # -- streams

    async def _join(self, timeout_s: float | None = None) -> None:
        """Join the group in each matching stream that has no feed yet, and start its feed."""
        # Only the first join starts at the end for `now`. A later stream is read from that moment on.
        options, from_end = self._options, self._since is None and self._options.since == "now"
        if self._since is None:
            self._since = 0.0 if options.since is None else await resolve_moment("since", options.since, self._port)
        former = await find_former_streams(self._port, self.pattern, self.durable, timeout_s)
        for stream in await find_streams(self._port, self.pattern, timeout_s, former):
            if stream not in self._feeds:
                since = None if from_end else self._since
                # The last field is `adapt`: only an app's declaration may change an existing group.
                join = JoinGroup(stream, self.pattern, self.durable, options.ordered_by, since, self._is_declared)
                if self._declared_at:  # a node of 0.6.0 refuses that field from a client
                    join.declared_at = self._declared_at
                uid = await stream_uid(self._port, stream, self.pattern, timeout_s)
                group_id = await self._port.send_request(join, timeout_s)
                consumer = f"{self._consumer_id}-{next(self._joins)}"  # each feed numbers its pulls from 1
                identity = ConsumerIdentity(stream, self.pattern, self.durable, group_id, consumer)
                self._feeds[stream] = GroupFeed(
                    self._port, options, identity, self._pull_count, self._on_runs, self._is_on_member
                )
                self._spawn(self._read(self._feeds[stream], uid), self._tasks)
                self._has_joined = True

    async def _join_forever(self) -> None:
        """Wait for the first stream, and notice the streams that are created later, or created again."""
        while True:
            if self._feeds or self._problem:
                idle_s = None if self._is_on_member else 2 * POLL_S
                await done_within(_REJOIN_S if self._problem else idle_s, self._rejoin.wait())
            self._rejoin.clear()
            try:
                await self._join()
            except Error as error:
                self._on_join_failed(error)
            else:
                if self._refusal is not None:
                    _log.info("durable subscription %s to %s runs", self.durable, self.pattern)
                self._problem, self._refusal = "", None
            self._has_tried = True

    def _on_join_failed(self, error: Error) -> None:
        """Handle a failed join: raise a refusal unless an app has declared the subscription, or else log it."""
        is_refused = not is_outage(error) and not isinstance(error, NotFound)
        if is_refused and not self._is_declared:
            raise error
        if not self._problem or (is_refused and str(error) != str(self._refusal)):
            level = logging.ERROR if is_refused or (self._has_joined and not self._feeds) else logging.WARNING
            _log.log(level, "durable subscription %s waits: %s", self.durable, error)
        self._problem = str(error)
        if not is_outage(error):
            self._refusal = error
            if self._watchers or (self._handler is None and self._idle):
                self._fail_without_stream()

    async def _read(self, feed: GroupFeed, uid: str) -> None:
        """Run a feed. A removed group ends the subscription, since a new group would repeat all stored events."""
        try:
            await feed.run()
        except Error as error:
            # `changed` marks a group with a new pattern. Otherwise the group was removed, or its whole stream was.
            if isinstance(error, NotFound) and not error.facts.get("changed"):
                if await stream_exists(self._port, feed.stream, self.pattern, uid, _REJOIN_S):
                    raise
            elif not self._is_declared:
                raise
            elif isinstance(error, NotFound):
                await self._finish(feed)
            _log.warning("durable subscription %s has lost stream %s: %s", self.durable, feed.stream, error)
            self._rewind(feed)
            del self._feeds[feed.stream]
            self._rejoin.set()

    async def _finish(self, feed: GroupFeed) -> None:
        """Let the running handlers of a changed group finish, for a short while, and leave the group."""
        self._rewind(feed)
        with contextlib.suppress(TimeoutError, Error):
            async with asyncio.timeout(_LEAVE_S):
                while self._running:  # noqa: ASYNC110  # rare, and an event would cost every handler run
                    await asyncio.sleep(_YIELD_INTERVAL_S)
                await feed.leave()

    # -- events

    def _pull_count(self) -> int:
        """Return the number of events to pull: one for each idle worker or reader, plus the missing prefetch."""
        ahead = self._prefetch.count - self._unstarted
        # While no worker is idle, pull only once half of the prefetch is used up.
        if self.closed or self._is_paused or (ahead < self._prefetch.count / 2 and not self._idle):
            return 0
        return min(sum(self._idle.values()) + max(0, ahead), PULL_EVENTS_MAX)

    def _on_runs(self, runs: list[EventRun]) -> None:
        """Queue the runs of one pull, and schedule the return of those that do not start in time."""
        self._unstarted += sum(len(run.events) for run in runs)
        self._runs += runs
        self._wake_idle(len(runs))
        if self._may_watch and not self._holdups.is_watching and not self.closed:
            self._holdups.is_watching = True
            self._spawn(self._holdups.watch(), self._tasks)
        self._loop.call_later(0 if self.closed or self._is_paused else UNSTARTED_S, self._on_stale, runs)

    def _on_stale(self, runs: list[EventRun]) -> None:
        """Give back the unstarted events of one pull's `runs`, and reset the prefetch count if there were any."""
        if any(run.events for run in runs):
            self._prefetch.count = 0
            if runs[0].feed.needs_rewind(runs):
                self._rewind(runs[0].feed, runs)
            self._give_back(runs)

    def _wake_idle(self, count: int) -> None:
        while count and self._idle:
            waiter, _ = self._idle.popitem()
            if not waiter.done():
                waiter.set_result(None)
                count -= 1

    def _give_back(self, runs: list[EventRun]) -> None:
        self._unstarted -= sum(run.feed.give_back(run) for run in runs)

    def _rewind(self, feed: GroupFeed, runs: Sequence[EventRun] = ()) -> None:
        """Give back `runs` and all queued runs of their feed, so that no later event overtakes them."""
        self._give_back([*runs, *(run for run in self._runs if run.feed is feed)])
        feed.rewind()

    def _begin(self) -> _Started | None:
        """Start the next event. Return None if none may begin, or if the event loop needs a pass first."""
        if (now := self._loop.time()) > self._yield_at:
            return None
        for feed in self._feeds.values():
            feed.capacity_changed.set()
        while self._runs and not self._is_paused and self._closing is None:
            # after a suspension of the process, this may run before the timer
            if (run := self._runs.popleft()).stale_at < now:
                self._on_stale([run])
            elif run.events:
                self._unstarted, self._running = self._unstarted - 1, self._running + 1
                return run, *run.events.pop(), now
        return None

    async def _wait(self, timeout_s: float, wanted: int) -> bool:
        if not self._has_handler:
            self._fail_without_stream()
        if self._closing is not None:
            self._is_noticed |= not self._has_handler
            if self.error is not None and not self._has_handler:
                raise self.error
            return False
        is_woken = True
        if self._runs and not self._is_paused:
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # overdue timers run only after the first loop iteration
        else:
            self._idle[waiter := self._loop.create_future()] = wanted
            for feed in self._feeds.values():
                feed.capacity_changed.set()
            try:
                if timeout_s >= NO_LIMIT_S:
                    await waiter
                else:
                    is_woken = await done_within(timeout_s, waiter)
            finally:
                self._idle.pop(waiter, None)
        self._yield_at = self._loop.time() + _YIELD_INTERVAL_S
        return is_woken

    def _take(self) -> DurableEvent[T] | None:
        self._posted.flush()
        while started := self._begin():
            run, stored, attempt, _ = started
            try:
                event = decode_event(run.feed.stream, stored, self._decoder, attempt)
            except BadRequest as invalid:
                self._report(started, Outcome.FAILED, invalid)
            else:
                self._hold(event, started, hash((run.feed.stream, stored.sequence)))
                return event
        return None

    async def _fill(self, batch: list[Any], size: int, timeout_s: float) -> bool:
        """Add all events that are ready. A batch is settled as one, so it may hold several events of a key."""
        if (event := await self._next(timeout_s, size - len(batch))) is None:
            return False
        yield_at, self._yield_at = self._yield_at, math.inf
        while event is not None:
            batch.append(event)
            if len(batch) == size or self._is_last_try(event):
                break
            run, *rest = (delivery := event._deliveries[0]).token
            if run.events:  # only the batch's last event of a key keeps the rest of its run
                delivery.token = (run._replace(events=[]), *rest)
                self._runs.appendleft(run)
            event = self._take()
        self._yield_at = yield_at
        return True

    def _report(self, token: _Started, outcome: Outcome, error: BaseException | None) -> None:
        self.handled += outcome is Outcome.HANDLED
        self.failed += outcome is Outcome.FAILED
        kind = error.kind if outcome is Outcome.RETURNED and type(error) is DeliveryInterrupted else _KINDS[outcome]
        self._call(self._end, token, kind, error if outcome is Outcome.FAILED else None)

    def _on_failed(self, subject: str, error: BaseException) -> None:
        self.failed += 1
        self._call(self._failures.report, subject, error)

    def _end(self, started: _Started, kind: str, error: BaseException | None = None) -> None:
        """Report an event's outcome, adapt the prefetch count, and continue or give back the rest of its run.

        `kind` is one of `EventOutcome.kind`.
        """
        run, event, _, began = started
        self._running -= 1
        self._prefetch.on_finished(self._loop.time() - began)
        run.feed.report(run.pull, event.sequence, kind, error)
        if error is not None:
            self._failures.report(event.subject, error)
        if kind == "unbegun":
            self._rewind(run.feed, [run])
        elif kind != "handled" or self._closing is not None:
            self._give_back([run])
        elif run.events:
            self._runs.appendleft(run)
            if not self._has_handler:  # a worker takes the run itself
                self._wake_idle(1)

    async def _work(self, handler: StoredHandler) -> None:
        """Run the handler for one event after another, as one worker task."""
        _handling.set(self)
        context = contextvars.copy_context()
        task, began = asyncio.current_task(), self._holdups.began
        assert task is not None
        while (started := self._begin()) or await self._wait(NO_LIMIT_S, 1):
            if started is None:
                continue
            began[task] = started[3]
            try:
                await confirmed(handler(started[0].feed.stream, started[1], started[2]))
            except DeliveryInterrupted as end:
                self._end(started, end.kind)
            except BaseException as error:
                if ends_task(error):
                    self._end(started, "interrupted")
                    self._loop.call_later(UNSTARTED_S, self._add_worker)  # the handler may have cancelled its own task
                    raise
                self._report(started, Outcome.FAILED, error)
                release_frames(error)
            else:
                self.handled += 1
                self._end(started, "handled")
            finally:
                del began[task]
            if contextvars.copy_context() != context:  # the next event must not see this handler's variables
                self._add_worker()
                return
