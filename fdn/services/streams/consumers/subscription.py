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
- Closing: `close` or an error has set `_closing`. No event begins, and running handlers finish. So do the readers
  that do not wait for the end themselves, within `_FINISH_S`. Their events go back unless they are marked.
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
import sys
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence, Sized
from typing import Any, Final, Generic, Self, TypeVar, cast

from fdn.errors import BadRequest, Error, NotFound, is_outage
from fdn.messages.failure_log import FailureLog
from fdn.messages.loop_ack_warning import report_close
from fdn.messages.payloads import PLAIN, decoder_for
from fdn.scopes.background import cancel, cancel_all, done_within, start_task
from fdn.scopes.context import scope_var
from fdn.scopes.posted_calls import PostedCalls
from fdn.scopes.process_exits import ends_task
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.batch_detection import BatchDetector
from fdn.services.streams.consumers.event import DeliveryInterrupted, DurableEvent, decode_event, order_key
from fdn.services.streams.consumers.feed import UNSTARTED_S, ConsumerIdentity, EventRun, GroupFeed
from fdn.services.streams.consumers.holdups import ConsumerHoldups
from fdn.services.streams.consumers.moments import resolve_moment
from fdn.services.streams.consumers.options import DurableOptions
from fdn.services.streams.consumers.prefetch import Prefetch
from fdn.services.streams.consumers.readers import (
    AsyncLoopIterator,
    Closers,
    Reader,
    ReadRequest,
    has_returned,
    requests_var,
    thread_var,
)
from fdn.services.streams.consumers.replay import find_former_streams, find_streams, stream_exists, stream_uid
from fdn.services.streams.consumers.requests import (
    POLL_S,
    PULL_EVENTS_MAX,
    JoinGroup,
    SettleEvents,
)
from fdn.services.streams.consumers.spanning_keys import SpanningKeyDetector
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration, to_seconds
from fdn.values.exception_reports import release_frames
from fdn.warnings.kinds import WarningKind
from fdn.warnings.state import BATCH_ACKNOWLEDGED, EVENT_STILL_RUNNING, FAILURE_WITHOUT_EVENT, LOOP_ACKNOWLEDGES

__all__ = ("DeliveryInterrupted", "DurableSubscription", "StoredHandler")

T = TypeVar("T")
StoredHandler = Callable[[str, StoredEvent, int], Awaitable[object]]  # takes the stream, the event and the attempt
# a started event: its run, the event, the attempt, and the loop time of the start
_Started = tuple[EventRun, StoredEvent, int, float]
_log = logging.getLogger(__name__)
_YIELD_INTERVAL_S: Final = 0.005  # how long handlers that never wait may run before they yield to the event loop
_LEAVE_S: Final = 3.0
_FINISH_S: Final = 5.0  # how long a close waits for other readers, which may be idle; half of a node's default drain
_KEPT_S: Final = 10.0  # how long an owner outside a `for` loop keeps a key from another owner's request
_REJOIN_S: Final = 0.5  # between the attempts to join of a subscription that has no stream, or is refused
# the subscription whose handler runs in this context
_handling: contextvars.ContextVar[object] = contextvars.ContextVar("fdn_durable", default=None)


class DurableSubscription(Generic[T]):
    """The result of `subscribe(..., durable=NAME)`. Closing it keeps the group and its position.

    Without a handler, iterate over it. An event is acknowledged when its task requests the next event, or calls
    `mark_handled`, or leaves `async with` without an exception. An exception that leaves `async with` or ends the task
    fails the event.

    Attributes:
        pattern: The subject or pattern.
        durable: The name of the group.
        handled: Events that this consumer has finished.
        failed: Runs that raised, and payloads that did not fit.
        error: The reason why the subscription has stopped by itself, or None.
    """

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
        self._is_on_member = is_on_member  # on a member, the part renews long polls and announces new streams
        self.pattern, self.durable = options.pattern, options.group
        self.handled = self.failed = 0
        self.error: Exception | None = None
        self._port, self._options, self._consumer = access, options, consumer
        self._handler, self._on_closed = handler, on_closed
        self._decoder = PLAIN if payload is None else decoder_for(payload, selects=True)
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._context.run(scope_var.set, None)
        self._failures = FailureLog(self._loop, f"%d event(s) failed in group {self.durable}, the last of %s: %s")
        # `options.since` as a time, with 0 for the beginning; None until the first join resolves it
        self._since: float | None = None
        self._problem = ""
        self._is_declared = is_declared  # declared by an app, so no caller could handle a refusal
        self._refusal: Error | None = None  # why the last attempt to join has failed, unless that was an outage
        # whether an attempt of `_join_forever` has ended, and whether any join has ever succeeded
        self._has_tried = self._has_joined = False
        self._is_noticed = False  # whether the program has closed the subscription, or has seen its error
        self._is_paused = False
        self._has_looped = False  # whether the program has begun a `for` loop, or has read more than once
        self._has_read = self._is_aborted = False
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
        self._idle: dict[asyncio.Future[None], None] = {}  # workers and readers that wait for an event
        # the unfinished event of each task that iterates over the subscription
        self._reading: dict[Reader | None, _Started] = {}
        # By reading task, the task or thread for which it reads: `asyncio.wait_for` reads in a task of its own.
        self._owners: dict[Reader | None, Reader] = {}
        self._held: dict[Reader | None, ReadRequest] = {}  # the request of each task in `_reading`
        self._readers: weakref.WeakSet[Reader] = weakref.WeakSet()  # the tasks and threads that have been owners
        self._waiting: dict[Reader | None, Reader | None] = {}  # by reading task, the owner of each open request
        # Whether two owners have read side by side. Until then, they may take turns, and count as one reader.
        self._is_shared = False
        self._released: set[Reader | None] = set()  # reading tasks whose owners have left their loops
        # the reading tasks whose events another owner's request has spared, each with the timer of `_on_overdue`
        self._passed_over: dict[Reader | None, asyncio.TimerHandle] = {}
        self._last_reads: dict[object, Reader | None] = {}  # the last reading task of each thread's open `for` loop
        self._marks = PostedCalls(self._loop)  # of other threads
        self._closers = Closers()
        self._batches = BatchDetector()
        self._tasks: set[asyncio.Task[None]] = set()
        self._workers: set[asyncio.Task[None]] = set()
        self._closing: asyncio.Task[None] | None = None
        self._ended = asyncio.Event()
        # Detects a long handler run for which the group's other events wait.
        self._holdups = ConsumerHoldups(access, self.durable, self._feeds.keys)
        self._keys = SpanningKeyDetector(access.warnings, options)
        self._may_watch = handler is not None and may_list_groups

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} durable={self.durable!r} pending={self.pending}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            if not self._reading:  # a batch's write has failed after an empty read
                self._check_batch()
            self._end_reading(error)
        elif error is None and not self.closed:
            for reader in [it for it, request in self._held.items() if request.is_cancelled]:
                self._end_read(reader, "interrupted")
            if self._has_looped and self._holds_event():
                report_close(self._port.warnings, f"the durable group {self.durable}")
            self._end_reading(None)
        await self.close()

    def __aiter__(self) -> Self:
        self._begin_loop(isinstance(sys.exception(), Exception))
        task = asyncio.current_task() if asyncio._get_running_loop() is self._loop else None
        return self if task is None else cast("Self", AsyncLoopIterator(self, task))

    def _begin_loop(self, is_after_error: bool) -> None:
        """Warn or refuse if a new loop would acknowledge the event at which the last loop was left.

        After an exception that is a mistake. Without one, it may be harmless.
        """
        self._has_looped = True
        if self._holds_event() and not self.closed:
            place = f"the loop over the durable group {self.durable}"
            detail = "a new loop acknowledges the event at which the last loop was left"
            kind = LOOP_ACKNOWLEDGES if is_after_error else LOOP_ACKNOWLEDGES.never_refused
            try:
                self._port.warnings.warn_or_refuse(kind, place, detail)
            except BadRequest as refusal:
                self._end_reading(refusal)  # otherwise a program that catches every error would be refused for ever
                raise

    @property
    def _has_live_reader(self) -> bool:
        """Whether a task or thread that has not ended iterates over the subscription."""
        return any(not it.done() for it in self._readers)

    @property
    def _is_in_handler(self) -> bool:
        return _handling.get() is self

    def _holds_event(self) -> bool:
        """Return whether the caller's next request would acknowledge an event."""
        self._marks.flush()
        caller = self._caller()
        holders = (self._holder(it) for it in self._reading)
        return any(it is None or it is caller or has_returned(it) for it in holders)

    def __anext__(self) -> Coroutine[Any, Any, DurableEvent[T]]:
        # A coroutine function would see neither the caller of `asyncio.wait_for`, nor its context.
        request = ReadRequest(self)
        requests_var.set((request, *[it for it in requests_var.get() if it.subscription() not in (self, None)]))
        return self._next_for(self._caller(), request)

    async def _next_for(self, owner: Reader | None, request: ReadRequest) -> DurableEvent[T]:
        if self._handler is not None:
            raise TypeError(f"the events of {self.pattern!r} go to its handler; subscribe without one to iterate")
        reader = asyncio.current_task()
        self._has_looped |= self._has_read
        self._has_read = True
        if self._waiting and not self._is_shared:
            self._is_shared = any(it is not owner for it in self._waiting.values())
        if self._owners and not self._is_shared:
            for earlier, its_owner in self._owners.items():
                self._held[earlier].is_taken_over = its_owner is not owner
        self._end_reading(None, (owner, reader))
        for spared in self._owners:
            if spared not in self._passed_over:
                self._passed_over[spared] = self._loop.call_later(_KEPT_S, self._on_overdue, spared)
        if owner is not None:
            self._readers.add(owner)
        self._fail_without_stream()
        self._waiting[reader] = owner
        try:
            event = await self._take(reader, owner)
        finally:
            self._waiting.pop(reader, None)
        request.reader = reader
        self._held[reader] = request
        self._batches.on_read(event)
        return event

    async def _take(self, reader: Reader | None, owner: Reader | None) -> DurableEvent[T]:
        """Wait for an event whose payload fits, and hold it for the reading task and its owner."""
        while started := await self._begin():
            try:
                event = decode_event(started[0].feed.stream, started[1], self._decoder, started[2])
            except BadRequest as invalid:
                self._end(started, "failed", invalid)
            else:
                self._reading[reader] = started
                if reader is not None:
                    reader.add_done_callback(self._on_reader_done)
                if owner is not None and owner is not reader:
                    self._owners[reader] = owner
                    owner.add_done_callback(self._on_reader_done)
                return event
        self._is_noticed = True
        raise self.error or StopAsyncIteration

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

    async def next(self, timeout: Duration) -> DurableEvent[T] | None:
        """Return the next event, or None after `timeout` or after `close`."""
        with contextlib.suppress(TimeoutError, StopAsyncIteration):
            async with asyncio.timeout(to_seconds("timeout", timeout, required=True)):
                return await anext(self)
        return None

    def mark_handled(self) -> None:
        """Acknowledge this task's last event without requesting the next one."""
        self._mark(None)

    def mark_failed(self, error: BaseException) -> None:
        """Fail this task's last event, as a handler does by raising `error`.

        A task or thread that this task has started for the event may call it too, as it may call `mark_handled`.
        """
        if not isinstance(error, BaseException):
            raise TypeError(f'mark_failed takes an exception, such as ValueError("why"), and got {error!r:.100}')
        self._mark(error)

    def _mark(self, error: BaseException | None) -> None:
        """End the event of the caller, or of the task whose helper the caller is."""
        request = next((it for it in requests_var.get() if it.subscription() is self), None)
        self._batches.on_marked()
        if asyncio._get_running_loop() is not self._loop and self._loop.is_running():
            # A plain thread inherits no context. It may be late, so it may cause a retry, but acknowledges nothing.
            if request is None and error is not None and len(held := list(self._held.values())) == 1:
                request = held[0]
            self._marks.post(self._mark_request, request, error)
        elif self._caller() not in self._readers:
            ended = self.handled + self.failed
            if request is None or request.reader is None:
                self._end_reading(error, is_helper=True, is_marked=True)
            if self.handled + self.failed == ended:
                self._mark_request(request, error)
        elif request is not None and request.is_taken_over and error is not None:
            self._is_shared = True  # the owners work side by side after all
            self._mark_request(request, error)
        else:
            self._end_reading(error, is_marked=True)

    def _mark_request(self, request: ReadRequest | None, error: BaseException | None) -> None:
        """End the event of a request, or warn of a mark that comes too late."""
        if request is not None and request.reader is not None:
            self._end_read(request.reader, "handled" if error is None else "failed", error)
        elif error is not None and not self.closed:
            detail = f"mark_failed has found no event for a {type(error).__name__}"
            self._warn_of_loop(FAILURE_WITHOUT_EVENT, detail)
        elif request is None and self._has_read and not self.closed:
            detail = "mark_handled has no effect in a task or thread that has not got the event"
            self._warn_of_loop(BATCH_ACKNOWLEDGED, detail)

    async def close(self) -> None:
        """Let running handlers finish, and give all other events back to the group. Repeated calls are harmless.

        The loop of another task gets 5 s to finish its event, which goes back unless that task marks it.
        """
        self._is_noticed = True
        self._add_closer()
        self._stop()
        if not self._is_in_handler:  # a handler cannot wait for its own end
            await self._ended.wait()

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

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
            self._add_closer()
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
        self._is_aborted = True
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
            self._wake(len(self._idle))

    def _stop(self) -> None:
        if self._closing is None:
            self._closing = start_task(self._close(), self._loop, context=self._context.copy())
            self._give_back(list(self._runs))
            self._wake(len(self._idle))

    async def _close(self) -> None:
        try:
            await asyncio.gather(*self._workers, return_exceptions=True)
            await self._finish_reading()
            await cancel_all(*self._tasks)
            async with asyncio.timeout(self._leave_s):
                await asyncio.gather(*(feed.leave() for feed in self._feeds.values()), return_exceptions=True)
        except TimeoutError:
            _log.warning("durable subscription %s reached no leader; its last events may run again", self.durable)
        finally:
            self._ended.set()
            self._on_closed(self)

    async def _finish_reading(self) -> None:
        """Let the readers finish their events, so that no other consumer overtakes them. Give back the rest."""
        ends_at = self._loop.time() + _FINISH_S
        while self._has_busy_reader() and not (self._is_aborted or self.error) and self._loop.time() < ends_at:  # noqa: ASYNC110
            await asyncio.sleep(_YIELD_INTERVAL_S)
        if self._has_busy_reader() and self._leave_s and self.error is None:
            self._warn_still_running()
        for reader in tuple(self._reading):
            self._end_read(reader, "interrupted")

    def _add_closer(self) -> None:
        if self._reading:
            self._closers.add(self._caller())

    def _has_busy_reader(self) -> bool:
        readers = (it for it, request in self._held.items() if not request.is_left and it not in self._released)
        return any(self._closers.awaits(it, self._owners.get(it, it)) for it in readers)

    def _warn_still_running(self) -> None:
        detail = "the end of the subscription gives back an event that may still be running"
        self._port.warnings.warn(EVENT_STILL_RUNNING, f"the durable group {self.durable}", detail)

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
                uid = await stream_uid(self._port, stream, self.pattern, timeout_s)
                group_id = await self._port.send_request(join, timeout_s)
                consumer = f"{self._consumer}-{next(self._joins)}"  # each feed numbers its pulls from 1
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
        return min(len(self._idle) + max(0, ahead), PULL_EVENTS_MAX)

    def _on_runs(self, runs: list[EventRun]) -> None:
        """Queue the runs of one pull, and schedule the return of those that do not start in time."""
        self._unstarted += sum(len(run.events) for run in runs)
        self._runs += runs
        if len(self._feeds) > 1:
            self._keys.examine(runs)
        self._wake(len(runs))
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

    def _wake(self, count: int) -> None:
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

    async def _begin(self) -> _Started | None:
        """Wait for an event that may begin. Returns None once the subscription is closed."""
        if self._runs and self._loop.time() > self._yield_at:
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # overdue timers run only after the first loop iteration
            self._yield_at = self._loop.time() + _YIELD_INTERVAL_S
        while self._closing is None:
            for feed in self._feeds.values():
                feed.capacity_changed.set()
            while self._runs and not self._is_paused:
                # after a suspension of the process, this may run before the timer
                if (run := self._runs.popleft()).stale_at < self._loop.time():
                    self._on_stale([run])
                elif run.events:
                    self._unstarted, self._running = self._unstarted - 1, self._running + 1
                    return run, *run.events.pop(), self._loop.time()
            waiter = self._loop.create_future()
            self._idle[waiter] = None
            try:
                await waiter
            finally:
                self._idle.pop(waiter, None)
            self._yield_at = self._loop.time() + _YIELD_INTERVAL_S
        return None

    def _end(self, started: _Started, kind: str, error: BaseException | None = None) -> None:
        """Report an event's outcome, adapt the prefetch count, and continue or give back the rest of its run.

        `kind` is one of `EventOutcome.kind`.
        """
        run, event, _, began = started
        self._running -= 1
        self._prefetch.on_finished(self._loop.time() - began)
        self.handled += kind == "handled"
        run.feed.report(run.pull, event.sequence, kind, error)
        if error is not None:
            self.failed += 1
            self._failures.report(event.subject, error)
        if kind == "unbegun":
            self._rewind(run.feed, [run])
        elif kind != "handled" or self._closing is not None:
            self._give_back([run])
        elif run.events:
            self._runs.appendleft(run)

    def _caller(self) -> Reader | None:
        """Return the task or thread that calls a method."""
        if thread := thread_var.get():
            return thread
        return asyncio.current_task() if asyncio._get_running_loop() is self._loop else None

    def _holder(self, reader: Reader | None, is_helper: bool = False) -> Reader | None:
        """Return the task or thread that works on a reading task's event.

        Owners that do not read side by side count as one reader. So do a helper and the owners.
        """
        owner = self._owners.get(reader)
        if owner is None or reader is None or not has_returned(reader):
            return reader
        is_kept = self._is_shared and not is_helper and reader not in self._released
        return owner if is_kept or owner.done() else reader

    def _end_reading(
        self, error: BaseException | None, own: Sequence[object] = (), is_helper: bool = False, is_marked: bool = False
    ) -> None:
        """End the caller's event, and those of finished tasks and threads.

        Args:
            own: The tasks and threads that count as the caller. The default is `_caller()`.
            is_helper: Whether the caller has never read, and so can only mean an event that an owner has passed to it.
            is_marked: Whether the program has stated the outcome.
        """
        self._marks.flush()
        own = own or (self._caller(),)
        for reader in tuple(self._reading):
            holder = self._holder(reader, is_helper) if self._owners else reader
            if holder is not None and holder.cancelled():
                self._end_read(reader, "interrupted")
            elif holder is None or holder.done() or holder in own:
                cause = (holder.exception() if holder is not None and holder.done() else None) or error
                if self.closed and (not is_marked or (holder is not None and self._owners.get(reader, holder).done())):
                    self._end_read(reader, "interrupted")  # the reader may have abandoned it because of the close
                else:
                    self._end_read(reader, "handled" if cause is None else "failed", cause)

    def _on_reader_done(self, done: Reader) -> None:
        """Release the event of a task or thread that has died. No other one may ever read again."""
        for reader in [it for it in self._reading if done in (it, self._owners.get(it))]:
            if done.cancelled() or (self.closed and done is self._owners.get(reader, reader)):
                self._end_read(reader, "interrupted")
            elif isinstance(error := done.exception(), Exception):
                self._end_read(reader, "failed", error)
            elif error is not None:  # Ctrl-C or an exit
                self._end_read(reader, "interrupted")
            elif reader is not None and reader is not done and reader.done():
                self._release(reader)

    def _release(self, reader: Reader | None) -> None:
        """Let any request acknowledge an event that its owner has left, even a request that already waits.

        The waiting request may need the next event of the same key, so no further request may ever come.
        """
        if reader in self._passed_over and self._waiting and not self.closed:
            self._end_read(reader, "handled")
        elif reader in self._reading:
            self._released.add(reader)

    def _on_loop_left(self, reader: Reader | None) -> None:
        """Release the last event of a thread's `for` loop."""
        is_exposed = self._is_shared and reader in self._reading and not self.closed
        self._release(reader)
        if is_exposed:
            detail = "another thread acknowledges the event at which a loop was left"
            self._warn_of_loop(LOOP_ACKNOWLEDGES, detail)

    def _on_overdue(self, reader: Reader | None) -> None:
        """Release an event that holds up its key. Outside a `for` loop, its owner may never read again."""
        is_keyed = order_key(self._reading[reader][1], self._options.ordered_by)
        if is_keyed and reader not in self._last_reads.values() and not self.closed:
            self._release(reader)
            detail = f"another reader acknowledges an event with a key, which its reader has kept for {_KEPT_S:g} s"
            self._warn_of_loop(LOOP_ACKNOWLEDGES, detail)

    def _abandon(self, reader: "asyncio.Task[Any]") -> None:
        """Cancel a task whose thread waits no longer, and give back the event that it may have read."""
        reader.cancel()
        if reader in self._reading:
            self._end_read(reader, "unbegun")

    def _check_batch(self) -> None:
        """At a failure, warn if the only reader has kept an acknowledged event."""
        if len(self._reading) <= 1 and not self._waiting and not self._is_shared and self._batches.is_collecting():
            self._warn_of_loop(BATCH_ACKNOWLEDGED, "the program still holds an earlier event, which no failure repeats")

    def _warn_of_loop(self, kind: WarningKind, detail: str) -> None:
        self._port.warnings.warn(kind, f"the loop over the durable group {self.durable}", detail)

    def _end_read(self, reader: Reader | None, kind: str, error: BaseException | None = None) -> None:
        if error is not None:
            self._check_batch()
        if reader is not None:
            reader.remove_done_callback(self._on_reader_done)
        if (owner := self._owners.pop(reader, None)) is not None and owner not in self._owners.values():
            owner.remove_done_callback(self._on_reader_done)
        if (request := self._held.pop(reader, None)) is not None:
            request.reader = None
        self._released.discard(reader)
        if (timer := self._passed_over.pop(reader, None)) is not None:
            timer.cancel()
        self._end(self._reading.pop(reader), kind, error)

    async def _work(self, handler: StoredHandler) -> None:
        """Run the handler for one event after another, as one worker task."""
        _handling.set(self)
        context = contextvars.copy_context()
        task, began = asyncio.current_task(), self._holdups.began
        assert task is not None
        while started := await self._begin():
            began[task] = started[3]
            try:
                await handler(started[0].feed.stream, started[1], started[2])
            except DeliveryInterrupted as end:
                self._end(started, end.kind)
            except BaseException as error:
                if ends_task(error):
                    self._end(started, "interrupted")
                    self._loop.call_later(UNSTARTED_S, self._add_worker)  # the handler may have cancelled its own task
                    raise
                self._end(started, "failed", error)
                release_frames(error)
            else:
                self._end(started, "handled")
            finally:
                del began[task]
            if contextvars.copy_context() != context:  # the next event must not see this handler's variables
                self._add_worker()
                return
