"""A client's services, and the calls that its node forwards to them. Wire format: section 4.7."""

import collections
import contextvars
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from fdn.client.backlog import BacklogReports
from fdn.client.codec import Meta, ReceivedEnvelope, pair_of
from fdn.client.flow import Inflow, Outflow
from fdn.client.pending import WINDOW_BYTES, WINDOW_ITEMS
from fdn.client.scopes import enter
from fdn.client.signals import Signal
from fdn.errors import BadRequest, Cancelled, ConfigError, Conflict, Denied, Error, NotFound, Overloaded
from fdn.events.handler_options import own_subscription_var
from fdn.messages.latest import LATEST, Series, series_of

__all__ = ("WAITING_MAX", "ClientJob", "ServedName", "StartJob", "Stop")

WAITING_MAX: Final = 1024  # casts, and calls beyond `concurrency` from a node that does not keep to it
_NAME_CHARACTERS_MAX: Final = 256


class ClientJob:
    """One CALL or CAST to a handler here.

    Args:
        service: Whose.
        received: The envelope.
        epoch: Of the connection that it came in on; an answer goes there or nowhere.
        now: Now.

    Attributes:
        number: The node's id for it; 0 for a CAST.
        payload: The argument, plain values.
        meta: The envelope's meta, which holds the trace.
        deadline_at: The deadline of the caller, or 0.0.
        request: The items that the caller streams, if it does.
        streamed: Whether an item has been sent.
        over: Whether it has been answered, or needs no answer any more.
        is_cancelled: Whether the node has cancelled a worker's run, whose answer it still awaits.
        done: Whether the handler has come to its end.
        signal: Fires when any of these changes.
        series: The series of a waiting cast with `latest=`, or None.
    """

    series: Series | None = None

    def __init__(self, service: "ServedName", received: ReceivedEnvelope, epoch: int, now: float) -> None:
        meta = received.meta
        self.service = service
        self.number = received.id
        self.epoch = epoch
        self.payload = received.body
        self.meta = meta
        self.deadline_at = now + received.deadline_ms / 1000 if received.deadline_ms else 0.0
        streams = meta.get(Meta.REQUEST_STREAM) is True
        self.request = Inflow(WINDOW_ITEMS, WINDOW_BYTES, granted=False) if streams else None
        self._reply: Outflow | None = None
        self.streamed = False
        self.over = False
        self.is_cancelled = False
        self.done = False
        self.signal = Signal()

    @property
    def headers(self) -> Mapping[str, str]:
        """The caller's headers."""
        headers = self.meta.get(Meta.HEADERS)
        return headers if isinstance(headers, dict) else {}

    @property
    def caller(self) -> str:
        """The id of the calling node or client."""
        return str(self.meta.get(Meta.ORIGIN, ""))

    @property
    def reply(self) -> Outflow:
        """The window of a streamed reply."""
        if self._reply is None:
            self._reply = Outflow(pair_of(self.meta.get(Meta.WINDOW)))
        return self._reply

    def end(self) -> None:
        """No answer is needed any more."""
        self.over = True
        if self.request is None:
            self.signal.fire()
        else:
            self.abort_items()

    def abort_items(self) -> None:
        """Let an incomplete request stream raise, so that the handler cannot take it for the whole."""
        if self.request is not None and not self.request.ended:
            hint = "the caller has failed or given up, or the connection was lost; discard the items"
            self.request.end(Cancelled(f"the call of {self.service.name} has ended before its last item", hint=hint))
        self.signal.fire()


class ServedName:
    """One name that this client serves, made known again on every connection.

    Args:
        name: `service.method`, or a plain function's.
        number: Its id.
        version: The service's own.
        capabilities: Labels.
        concurrency: Jobs under way at once.
        takes_items: Whether the handler wants a request stream.
        handler: The driver's.

    Attributes:
        context: The context of the code that offers the name, without its trace and deadline.
        confirmed: Whether the node offers it on this connection.
        error: Why it ended, once it has.
        withdrawn: Whether that was this client's wish.
        running: Jobs under way.
        refusals: The refusals of nodes in a row.
        dropped: Casts that came while `WAITING_MAX` waited.
        superseded: Waiting casts that a newer cast of their series has replaced.
        expired: Casts that have expired in the queue, and that the core has not reported yet.
        signal: Fires when `confirmed` or `error` changes.
        answers_cancelled: Whether a cancelled job is answered too, as section 4.24 demands of a worker.
    """

    answers_cancelled = False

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
    ) -> None:
        if not 0 < len(name) <= _NAME_CHARACTERS_MAX or name.startswith("fdn.") or "@" in name:
            raise ConfigError(f"{name!r} cannot be served", hint="use `service.method`, or a plain name")
        if concurrency < 1:
            raise ConfigError(f"concurrency={concurrency}", hint="expected at least 1")
        self.name = name
        self.number = number
        self.wish = {"version": version, "capabilities": sorted(capabilities), "concurrency": concurrency}
        self.concurrency = concurrency
        self.takes_items = takes_items
        self.handler = handler
        self.context = contextvars.copy_context()
        self.context.run(enter, {})
        self.context.run(own_subscription_var.set, None)
        self.confirmed = False
        self.error: Error | None = None
        self.withdrawn = False
        self.running = 0
        self.dropped = self.superseded = self.expired = self.refusals = 0
        self._was_confirmed = False
        self.backlog = BacklogReports()
        self.title = f"service {name}"
        self.signal = Signal()
        self._waiting: collections.deque[ClientJob] = collections.deque()
        self._places: dict[Series, ClientJob] = {}

    @property
    def queued(self) -> int:
        """The number of jobs that wait for the handler."""
        return len(self._waiting)

    def on_confirmed(self) -> None:
        """The node offers it."""
        self.confirmed = self._was_confirmed = True
        self.refusals = 0
        self.signal.fire()

    def tries_again(self, refusal: Error, seed_count: int) -> bool:
        """Count a refusal. A name that was served before tries without end, and a new worker once for each seed."""
        self.refusals += 1
        if self._was_confirmed:
            return not self.confirmed and not isinstance(refusal, Denied | NotFound)
        return self.answers_cancelled and isinstance(refusal, Conflict | Overloaded) and self.refusals < seed_count

    def on_lost(self) -> None:
        """Handle a lost connection: no answer can reach its caller any more. Casts need none, so they stay."""
        self.confirmed = False
        self.backlog.clear()
        self._waiting = collections.deque(job for job in self._waiting if not job.number)

    def clear(self) -> int:
        """Empty the queue, and return the number of casts that it held."""
        casts = sum(not job.number for job in self._waiting)
        self._waiting.clear()
        self._places.clear()
        return casts

    def end(self, error: Error) -> None:
        """The node does not offer it any more, or never did."""
        self.confirmed = False
        self.error = self.error or error
        self.signal.fire()

    def misfit(self, job: ClientJob) -> Error | None:
        """Why this job cannot be done, if it cannot."""
        if self.takes_items == (job.request is not None):
            return None
        wants = "takes a stream of items" if self.takes_items else "takes no stream of items"
        return BadRequest(f"{self.name} {wants}", hint="see the handler's signature")

    @property
    def crowding(self) -> int:
        """0 until half of the queue is taken. Each further eighth doubles it, from 1 to 4."""
        eighths = 8 * len(self._waiting) // WAITING_MAX
        return 0 if eighths < 4 else 1 << min(eighths - 4, 2)

    def begin(self) -> bool:
        """Count a new job as running, unless it has to wait."""
        if self._waiting or self.running >= self.concurrency:
            return False
        self.running += 1
        return True

    def admit(self, job: ClientJob) -> bool:
        """Put a job last in the queue, or in the place of its series. Return False if the queue is full."""
        if LATEST in job.meta and not job.number:
            job.series = series_of(job.caller, self.name, job.meta)
        if job.series is not None and (older := self._places.get(job.series)) is not None:
            older.payload = job.payload
            older.meta = job.meta
            older.deadline_at = job.deadline_at
            self.superseded += 1
            return True
        if len(self._waiting) >= WAITING_MAX:
            return False
        if job.series is not None:
            self._places[job.series] = job
        self._waiting.append(job)
        return True

    def next_job(self, now: float) -> ClientJob | None:
        """One to begin now: `running` counts it until `on_done`."""
        while self._waiting and self.running < self.concurrency:
            job = self._waiting.popleft()
            if self.backlog:
                self.backlog.on_taken()
            if job.series is not None:
                del self._places[job.series]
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
        return bool(self._waiting)


class StartJob(NamedTuple):
    """Effect: start the job's handler. It ends with `Core.reply`, `.fail` or `.end_reply`."""

    job: ClientJob


class Stop(NamedTuple):
    """Effect: cancel the job's handler if possible, because its caller has stopped waiting."""

    job: ClientJob
