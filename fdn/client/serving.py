"""The services that a client offers, and their *jobs*: the calls and casts that its node forwards to them.

Each service limits its running jobs, and queues further jobs up to a bound. Wire format: `docs/spec/0001-wire.md`,
section 4.7.
"""

import collections
import contextvars
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fdn.client.backlog_reports import BacklogReports
from fdn.client.bodies import Body
from fdn.client.codec import Meta, ReceivedEnvelope, pair_of
from fdn.client.pending import WINDOW_BYTES, WINDOW_ITEMS
from fdn.client.scopes import enter
from fdn.client.signals import Signal
from fdn.client.stream_windows import StreamReceiveWindow, StreamSendWindow
from fdn.errors import (
    BadRequest,
    Cancelled,
    ConfigError,
    Conflict,
    Denied,
    Error,
    NotFound,
    Overloaded,
    VersionMismatch,
)
from fdn.messages.conflation import LATEST, Series, series_of
from fdn.messages.handler_spans import begin_span
from fdn.messages.retries_argument import retries_of
from fdn.receiving.source import own_subscription_var
from fdn.scopes.submissions import UNAWAITED, set_submissions
from fdn.values.unfit_arguments import mark_unfit

if TYPE_CHECKING:
    from fdn.client.client_link import ClientLink
    from fdn.client.connection import ClientConnection

__all__ = ("WAITING_MAX", "CancelJob", "ClientJob", "ServedName", "StartJob", "own_service_var", "too_old_error")

WAITING_MAX: Final = 131_072  # queued jobs; the node's window admits a quarter, which leaves space for reconnections
_NAME_CHARACTERS_MAX: Final = 256
# The title of the service whose handler runs the current code, or has started the current task.
own_service_var: Final = contextvars.ContextVar("fdn_own_service", default="")


class ClientJob:
    """One incoming CALL or CAST for a handler of this client.

    Args:
        link: The link that has delivered the job, and that carries its reply.

    Attributes:
        target: The called name.
        handler: The object with which the driver runs the job.
        number: The node's request id; 0 for a CAST.
        body: The encoded arguments of the handler.
        meta: The envelope's meta, which holds the trace.
        deadline_at: The deadline of the caller, or 0.0.
        retries: The number of reruns after the handler has raised.
        request: The caller's request stream, or None.
        streamed: Whether the handler has sent an item of a reply stream.
        over: Whether the job has been replied to, or needs no reply any more.
        is_cancelled: Whether the handler should stop. The node still awaits the reply of a task worker's run.
        done: Whether the handler has finished.
        series: The conflation series of a waiting cast with `latest=`, or None.
        leads_run: Whether the other casts of its RUN wait, although slots are free. The driver runs them in this job's
            slot with `ServedName.take_cast`, and then calls `Core.fill_slots`.
    """

    leads_run = False
    series: Series | None = None

    def __init__(self, service: "ServedName", received: ReceivedEnvelope, link: "ClientLink", now: float) -> None:
        _, to, number, deadline_ms, meta, body = received
        self.service = service
        if service.methods:
            self.target, self.handler = to, service.methods[to]
        else:
            self.target, self.handler = service.name, service.handler
        self.number = number
        self.link = link
        self.body: Body = body
        self.meta = meta
        self.deadline_at = now + deadline_ms / 1000 if deadline_ms else 0.0
        if Meta.DELIVERY in meta:  # an at-least-once cast arrives as a CALL
            self.retries = retries_of(service.retries, True)
        else:
            self.retries = 0 if number else service.retries or 0
        streams = meta.get(Meta.REQUEST_STREAM) is True
        # The caller gets no credit until the handler begins to read.
        self.request = StreamReceiveWindow(WINDOW_ITEMS, WINDOW_BYTES, granted=False) if streams else None
        self._reply: StreamSendWindow | None = None
        self.streamed = False
        self.over = False
        self.is_cancelled = False
        self.done = False
        self._signal: Signal | None = None

    @property
    def signal(self) -> Signal:
        """Fires when the job is over or cancelled, and when an item or credit arrives. Only streams wait for it."""
        if self._signal is None:
            self._signal = Signal()
        return self._signal

    @property
    def headers(self) -> Mapping[str, str]:
        """A copy of the caller's headers, because the casts of a RUN share their meta."""
        headers = self.meta.get(Meta.HEADERS)
        return dict(headers) if isinstance(headers, dict) else {}

    @property
    def caller(self) -> str:
        """The id of the calling node or client."""
        return str(self.meta.get(Meta.ORIGIN, ""))

    def begin_span(self) -> Any:
        """See `fdn.messages.handler_spans.begin_span`."""
        activity = "task.in" if self.service.replies_if_cancelled else "call.in" if self.number else "cast.in"
        return begin_span(activity, self.target, self.meta)

    @property
    def reply(self) -> StreamSendWindow:
        """The window of a streamed reply."""
        if self._reply is None:
            self._reply = StreamSendWindow(pair_of(self.meta.get(Meta.WINDOW)))
        return self._reply

    def is_expired(self, now: float) -> bool:
        """Return whether a job with a deadline must not begin. An earlier handler may have blocked the loop."""
        return self.deadline_at <= now and not self.service.replies_if_cancelled

    def end(self) -> None:
        """Mark the job as needing no further reply, and wake a handler that waits on one of its streams."""
        self.over = True
        if self.request is not None:
            self.abort_items()
        elif self._signal is not None:
            self._signal.fire()

    def abort_items(self, **facts: bool) -> None:
        """Make an incomplete request stream raise, so that the handler cannot mistake it for a complete one."""
        if self.request is not None and not self.request.ended:
            hint = "the caller has failed or given up, or the connection was lost; discard the items"
            error = Cancelled(f"the call of {self.service.name} has ended before its last item", hint=hint)
            error.facts.update(facts)
            self.request.end(error)
        self.signal.fire()


class ServedName:
    """One name that this client serves, with its queue of jobs. The core offers it again on every connection.

    Args:
        name: `service.method`, or the name of a function service.
        number: The service's id on the wire.
        capabilities: The capabilities that callers can select with `match`.
        concurrency: The maximum number of running jobs.
        takes_items: Whether the handler takes a request stream.
        handler: The object with which the driver runs a job of a function.
        methods: The handlers of a class, by their full names.

    Attributes:
        offer_body: The body of the SUBSCRIBE that offers the name to the node.
        needs_instances: The options of the offer that only a node with the feature `instances` obeys.
        retries: The number of reruns of a cast whose handler has raised. None depends on the cast's delivery class.
        serial_targets: The plain handlers that run one at a time. Their at-least-once casts wait for `cast_turn`.
        cast_turn: The asyncio lock that keeps the order of those casts across reruns.
        overdue: By a cast's key, the end of its handler's thread, which has outlasted its time limit.
        own_thread: The only thread of a blocking client's service with `threads=1`, or None.
        on_end: Called when the service ends.
        finished: The number of jobs that have ended.
        context: The context of the code that offers the name, without its trace and deadline.
        confirmed: Whether the node has accepted the offer on this connection.
        error: The error with which the service has ended, or None.
        withdrawn: Whether this client has ended the service itself.
        is_draining: Whether the program wants no further jobs.
        is_drained: Whether the last job of a drain has arrived.
        running: The number of running jobs.
        holds: The number of links that keep it from beginning a job, because a CANCEL may be unread.
        refusals: The number of consecutive refusals of the offer.
        dropped: The number of casts that found the queue full, or did not match the handler.
        superseded: The number of waiting casts that a newer cast of their series has replaced.
        expired: The number of casts that have expired in the queue, and that the core has not reported yet.
        signal: Fires when `confirmed`, `is_drained` or `error` changes.
        replies_if_cancelled: Whether a cancelled job also gets a reply, as section 4.24 demands of a task worker.
        chains_casts: Whether the driver accepts a job with `leads_run`.
    """

    channel = "data"
    replies_if_cancelled = False
    chains_casts = False
    needs_instances: Collection[str] = ()
    retries: int | None = 0
    serial_targets: Collection[str] = ()
    cast_turn: Any = None
    own_thread: Any = None
    on_end: Callable[[], object] = bool

    def __init__(
        self,
        name: str,
        number: int,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int = 64,
        takes_items: bool = False,
        handler: Any = None,
        methods: Mapping[str, Any] | None = None,
    ) -> None:
        if not 0 < len(name) <= _NAME_CHARACTERS_MAX or name.startswith("fdn.") or "@" in name:
            raise ConfigError(f"{name!r} cannot be served", hint="use `service.method`, or a plain name")
        if concurrency < 1:
            raise ConfigError(f"concurrency={concurrency}", hint="expected at least 1")
        self.name = name
        self.number = number
        self.offer_body: dict[str, Any] = {
            "version": version,
            "capabilities": sorted(capabilities),
            "concurrency": concurrency,
        }
        self.concurrency = concurrency
        self.overdue: dict[str | bytes, Any] = {}
        self.takes_items = takes_items
        self.handler = handler
        self.methods = methods or {}
        self.context = contextvars.copy_context()
        # Handlers inherit neither the offering code's trace and deadline, nor the subscription in whose handler it may
        # run.
        self.context.run(enter, {})
        self.context.run(own_subscription_var.set, None)
        self.context.run(set_submissions, UNAWAITED)
        self.confirmed = False
        self.error: Error | None = None
        self.withdrawn = False
        self.is_draining = self.is_drained = False
        self.running = self.holds = self.finished = 0
        self.dropped = self.superseded = self.expired = self.refusals = 0
        # Whether any node has ever accepted the offer.
        self._was_confirmed = False
        # Answers the node's queries about this queue. It is true while marks wait for jobs to be taken.
        self.backlog = BacklogReports()
        self.title = f"service {name}"
        self.signal = Signal()
        self._waiting: collections.deque[ClientJob] = collections.deque()
        self._queued_by_series: dict[Series, ClientJob] = {}

    @property
    def targets(self) -> Collection[str]:
        """The full names of the handlers."""
        return self.methods or (self.name,)

    def ignored_by(self, connection: "ClientConnection") -> Error | None:
        """Return an error if the connected node would ignore a part of the offer, or else None."""
        if not self.needs_instances or "instances" in connection.links["data"].features:
            return None
        return too_old_error(connection.endpoint, self.name, self.needs_instances)

    @property
    def queued(self) -> int:
        """The number of jobs that wait for the handler."""
        return len(self._waiting)

    @property
    def expects_messages(self) -> bool:
        """Whether further jobs may arrive."""
        return not self.is_drained and self.error is None

    @property
    def is_busy(self) -> bool:
        """Whether jobs run, wait, or may still arrive."""
        return bool(self.running or self._waiting) or self.expects_messages

    @property
    def is_backlogged(self) -> bool:
        """Whether the queue is at least half full."""
        return 2 * len(self._waiting) >= WAITING_MAX

    def on_drained(self) -> None:
        """Note that the last job of a drain has arrived."""
        self.is_drained = True
        self.signal.fire()

    def on_confirmed(self) -> None:
        """Note that the node has accepted the offer."""
        self.confirmed = self._was_confirmed = True
        self.refusals = 0
        self.signal.fire()

    def should_retry(self, refusal: Error, seed_count: int) -> bool:
        """Count a refusal of the offer, and return whether to retry it.

        A name that was served before retries without limit, except after `Denied` or `NotFound`, or when the node ends
        an accepted offer. A new task worker tries once for each seed, after `Conflict` or `Overloaded`.
        """
        self.refusals += 1
        if self._was_confirmed:
            return not self.confirmed and not isinstance(refusal, Denied | NotFound)
        # Only a task worker has `replies_if_cancelled`.
        return self.replies_if_cancelled and isinstance(refusal, Conflict | Overloaded) and self.refusals < seed_count

    def on_left(self) -> None:
        """Note that the client has left or lost the node that has accepted the offer."""
        self.confirmed = False
        self.backlog.clear()

    def on_leg_ended(self, *, has_gap: bool) -> None:
        """Forget the marks of a former node, whose last job has arrived."""
        self.backlog.clear()

    def drop_ended_calls(self) -> None:
        """Drop the queued calls of a lost connection, because no reply can reach their callers. Casts stay."""
        self._waiting = collections.deque(job for job in self._waiting if not job.over)

    def clear(self) -> int:
        """Empty the queue, and return the number of casts that it held."""
        casts = sum(not job.number for job in self._waiting)
        self._waiting.clear()
        self._queued_by_series.clear()
        return casts

    def end(self, error: Error) -> None:
        """End the service with an error: it was withdrawn, refused or lost."""
        self.confirmed = False
        self.error = self.error or error
        self.on_end()
        self.signal.fire()

    def validate(self, job: ClientJob) -> Error | None:
        """Return an error if only one of the job and the handler has a request stream, or else None."""
        takes_items = job.handler.takes_items if self.methods else self.takes_items
        if takes_items == (job.request is not None):
            return None
        wants = "takes a stream of items" if takes_items else "takes no stream of items"
        return mark_unfit(BadRequest(f"{job.target} {wants}", hint="see the handler's signature"), job.target)

    @property
    def backlog_weight(self) -> int:
        """The factor for the client's read pause: 0 below a half-full queue, and then 1, 2 and 4 by eighths."""
        eighths = 8 * len(self._waiting) // WAITING_MAX
        return 0 if eighths < 4 else 1 << min(eighths - 4, 2)

    def begin(self) -> bool:
        """Count a new job as running, and return True. Return False if the job has to wait."""
        if self._waiting or self.running >= self.concurrency or self.holds:
            return False
        self.running += 1
        return True

    def admit(self, job: ClientJob) -> bool:
        """Queue a job, or let it replace the waiting cast of its series. Return False if the queue is full."""
        if LATEST in job.meta and not job.number:
            job.series = series_of(job.caller, job.target, job.meta)
        if job.series is not None and (older := self._queued_by_series.get(job.series)) is not None:
            older.body = job.body
            older.meta = job.meta
            older.deadline_at = job.deadline_at
            self.superseded += 1
            return True
        if len(self._waiting) >= WAITING_MAX:
            return False
        if job.series is not None:
            self._queued_by_series[job.series] = job
        self._waiting.append(job)
        return True

    def admit_run(self, run: ReceivedEnvelope, link: "ClientLink", now: float) -> bool:
        """Queue a job for each cast of a RUN. Return False, without effect, if the queue would become half full."""
        takes_items = self.methods[run.to].takes_items if self.methods else self.takes_items
        if takes_items or run.deadline_ms or len(self._waiting) + len(run.body) >= WAITING_MAX // 2:
            return False
        for body in run.body.bodies():
            job = ClientJob(self, run, link, now)
            job.body = body
            self._waiting.append(job)
        return True

    def take_cast(self, job: ClientJob) -> bool:
        """Give a job the body of the next waiting cast, if that belongs to the same RUN. Otherwise return False."""
        if not self._waiting or self._waiting[0].meta is not job.meta or self._waiting[0].handler is not job.handler:
            return False
        job.body = self._waiting.popleft().body
        if self.backlog:
            self.backlog.on_taken()
        return True

    def next_job(self, now: float) -> ClientJob | None:
        """Take the next job that may begin, or return None. Skip expired jobs.

        `running` counts the job until `on_done`.
        """
        while self._waiting and self.running < self.concurrency and not self.holds:
            job = self._waiting.popleft()
            if self.backlog:
                self.backlog.on_taken()
            if job.series is not None:
                del self._queued_by_series[job.series]
            if job.over or (job.deadline_at and job.deadline_at <= now):
                job.over = True  # the caller no longer waits
                self.expired += not job.number
                continue
            self.running += 1
            return job
        return None

    def on_done(self) -> bool:
        """Note the end of a job. Return whether another one waits."""
        self.running -= 1
        self.finished += 1
        return bool(self._waiting)


def too_old_error(endpoint: str, name: str, options: Collection[str]) -> Error:
    """Return the error for a node that would ignore `options` of a service."""
    return VersionMismatch(
        f"the node at {endpoint} is too old for the {', '.join(options)} of the service {name}",
        hint="upgrade the nodes first, or serve plain functions without these options",
    )


class StartJob:
    """Effect: start the job's handler. The driver ends the job with `Core.reply`, `Core.fail` or `Core.end_reply`."""

    __slots__ = ("job",)  # a named tuple costs three times as much to make

    def __init__(self, job: ClientJob) -> None:
        self.job = job


class CancelJob(NamedTuple):
    """Effect: cancel the job's handler if possible, because its caller has stopped waiting."""

    job: ClientJob
