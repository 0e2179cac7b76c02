"""The part of the client's protocol core that runs *jobs*: the incoming calls and casts for its handlers. No I/O.

A job has two ends. It is `over` when its caller needs no reply any more, and `done` when its handler has finished. Only
`_finish_job` frees its slot, so the driver must end every job that it was told to start, even a cancelled one.

A deadline travels as the time that is left, and a paused client cannot tell how long a call has waited in its socket.
So after a silence that is longer than a call's timeout, the client pings first. The node's CANCEL precedes the reply.
A cast has no CANCEL, so its deadline is shortened by its age: see `fdn.values.transit_time`.
"""

from collections.abc import Callable
from typing import Any, Final

from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import TO_CALLEE, Kind, Meta, ReceivedEnvelope, encode
from fdn.client.connection import ConnectionEffect
from fdn.client.core_notices import CoreNotices
from fdn.client.pending import Confirmation
from fdn.client.serving import CancelJob, ClientJob, ServedName, StartJob
from fdn.errors import (
    BadRequest,
    Cancelled,
    Error,
    NotFound,
    Overloaded,
    from_wire,
    may_have_run,
    to_wire,
)
from fdn.messages.drop_log import EXPIRED, DropLog
from fdn.metrics.error_share import blame_handler, is_handler_fault
from fdn.values.transit_time import CLOCK
from fdn.values.unfit_arguments import is_own_refusal, returned_meta

__all__ = ("TO_CALLER", "CoreJobs", "as_unhandled", "refuse")

TO_CALLER: Final = "reply"
# A node delivers faster than most handlers run. While a queue is half full, the client pauses its reading, so that the
# burst waits in the socket.
_READ_PAUSE_S: Final = 50e-6  # the read pause for each message to a half-full queue
_READ_PAUSE_MESSAGES: Final = 64  # messages that share one read pause
_SILENCE_S_MIN: Final = 0.05
_HOLD_S_MAX: Final = 1.0  # a node drops the reply to a ping if the connection is full


class CoreJobs:
    """The base of `fdn.client.core.Core` that starts, queues and ends jobs. That class creates the attributes."""

    drops: DropLog
    notices: CoreNotices
    reads_paused_until: float
    _effects: list[ConnectionEffect | StartJob | CancelJob]
    _services: dict[str, ServedName]  # by target
    _backlogged_count: int
    may_note: Callable[[], bool]
    confirm: Callable[[ClientLink], Confirmation]

    # -- called by the driver

    def fill_slots(self, service: ServedName, now: float) -> None:
        """Start the waiting jobs of a service, as far as its `concurrency` allows."""
        while (job := service.next_job(now)) is not None:
            self._effects.append(StartJob(job))
        if service.expired:
            self.drops.report("cast", service.name, EXPIRED, service.expired)
            service.expired = 0

    def grant_items(self, job: ClientJob) -> None:
        """Send credit for a job's request stream, because its handler is ready to read."""
        granted = job.request.grant() if job.request is not None and not job.over else None
        if granted is not None:
            job.link.send_queue.put(QueuedEnvelope(Kind.CREDIT, TO_CALLEE, job.number, encode(granted)))

    def take_request(self, job: ClientJob) -> Any:
        """Take the oldest item of a job's request stream, and send new credit if it is due. There must be an item."""
        assert job.request is not None
        item = job.request.take()
        self.grant_items(job)
        return item

    def reply(self, job: ClientJob, value: Any, now: float) -> None:
        """End a job with its handler's result. A result that cannot be sent fails the job."""
        if not job.number:  # the result of a cast is discarded
            self._finish_job(job, Kind.REPLY, b"", now)
            return
        if Meta.DELIVERY in job.meta:  # an at-least-once cast, whose reply only says that it is handled
            value = None
        try:
            body = encode(value, self.may_note, is_result=True)
            job.link.send_queue.check_size(body)
        except BadRequest as error:
            self.fail(job, blame_handler(error), now)
            return
        self._finish_job(job, Kind.REPLY, body, now)

    def abandon(self, job: ClientJob, reason: str, now: float) -> None:
        """End a job whose handler cannot run or finish."""
        if not job.number and not job.done:
            self.drops.report("cast", job.service.name, reason)
        error = as_unhandled(job, Error(reason))
        self._finish_job(job, Kind.END if job.streamed else Kind.ERROR, encode(to_wire(error)), now)

    def expire(self, job: ClientJob, now: float) -> None:
        """End a job whose deadline has passed before its handler began. Its caller needs no reply."""
        job.end()
        self.abandon(job, EXPIRED, now)

    def fail(self, job: ClientJob, error: BaseException, now: float) -> None:
        """End a job with its handler's exception. The exception is logged if no caller waits for it."""
        from fdn.values.exception_reports import release_frames, summary_of

        if not job.done and (not job.number or _is_failed_cleanup(job, error)):
            failure = summary_of(error)
            if job.number:
                self.notices.warn(f"the handler of {job.service.name} has failed after its cancellation: {failure}")
            else:
                self.drops.report("cast", job.service.name, f"the handler has failed with {failure}")
                _return_if_unfit(job, error)
        # Called for its side effect: it stores its verdict on the error.
        is_handler_fault(error)
        body = encode(to_wire(may_have_run(error) if job.streamed else error))
        release_frames(error)
        # After items, the error travels in an END. An ERROR needs no credit, and would overtake the items.
        self._finish_job(job, Kind.END if job.streamed else Kind.ERROR, body, now)

    def reply_item(self, job: ClientJob, body: bytes) -> None:
        job.streamed = True
        job.link.send_queue.put(item := QueuedEnvelope(Kind.ITEM, "", job.number, body))
        job.reply.sent(len(item.body))  # the queue may have removed type notes

    def report_begun(self, job: ClientJob) -> None:
        """Notify the node that a task worker's function begins."""
        if not job.over:
            job.link.send_queue.put(QueuedEnvelope(Kind.ACK, "begun", job.number))

    def report_progress(self, job: ClientJob, progress: Any) -> None:
        """Send the progress of a worker's run, unless the connection is busy."""
        if not job.over and not job.link.send_queue.full:
            job.link.send_queue.put(QueuedEnvelope(Kind.ITEM, "progress", job.number, encode(progress)))

    def end_reply(self, job: ClientJob, now: float) -> None:
        """End a job's reply stream, because its generator has finished."""
        self._finish_job(job, Kind.END, encode(None), now)

    # -- received envelopes

    def _on_call(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Start, queue or refuse an incoming CALL or CAST."""
        if now - link.called_at > _SILENCE_S_MIN or link.held_services:
            self._note_silence(link, now)
        link.called_at = now
        if CLOCK in received.meta and (age_s := link.transit.age_s(received.meta, now)) and received.deadline_ms:
            received = received._replace(deadline_ms=received.deadline_ms - int(age_s * 1000))
            if received.deadline_ms <= 0:
                self.drops.report("cast", received.to, EXPIRED)
                return
        service = self._services.get(received.to)
        if service is None:
            if received.kind == Kind.CALL:
                refuse(link, received.id, NotFound(f"this client does not serve {received.to!r} any more"))
            else:
                self.drops.report("cast", received.to, "the client does not serve it any more")
            return
        job = ClientJob(service, received, link, now)
        if now < link.silence_counts_until and job.number and 0 < received.deadline_ms <= 1000 * link.silence_s:
            self._hold(service, link, now)
        rejection = service.validate(job)
        # `begin` takes a free slot, and `admit` otherwise queues the job. Both return False if they have no capacity.
        if rejection is None and ((begins := service.begin()) or service.admit(job)):
            if job.number:
                link.jobs[job.number] = job
            if begins:
                self._effects.append(StartJob(job))
            elif backlog_weight := service.backlog_weight:
                self._on_backlogged(backlog_weight, now)
        elif job.number:
            refuse(
                link,
                job.number,
                rejection or Overloaded(f"{service.name} has too many requests waiting", hint="call it less"),
            )
        else:
            service.dropped += 1
            self.drops.report("cast", service.name, rejection or "too many requests wait for the handler")
            _return_if_unfit(job, rejection)

    def _note_silence(self, link: ClientLink, now: float) -> None:
        """Record the pause before a call, and end the holds whose ping has got no reply."""
        silence_s = now - max(link.called_at, link.dialled_at)
        if silence_s > link.silence_s or now >= link.silence_counts_until:
            link.silence_s = silence_s
            link.silence_counts_until = now + silence_s
        for service, since in list(link.held_services.items()):
            if now >= since + _HOLD_S_MAX:
                self._end_hold(service, link, now)

    def _hold(self, service: ServedName, link: ClientLink, now: float) -> None:
        """Begin no job of a service until the node's earlier messages are read."""
        # A task worker announces each run instead, and the node revokes the unannounced ones.
        if service in link.held_services or service.replies_if_cancelled or not link.ready:
            return

        def on_reply() -> None:
            link.silence_s = 0.0
            self._end_hold(service, link, now)

        service.holds += 1
        link.held_services[service] = now
        self.confirm(link).signal.add(on_reply)

    def _end_hold(self, service: ServedName, link: ClientLink, now: float) -> None:
        if link.held_services.pop(service, None) is not None:
            service.holds -= 1
            self.fill_slots(service, now)

    def _on_cast_run(self, link: ClientLink, run: ReceivedEnvelope, now: float) -> None:
        """Start or queue the casts of a RUN. If the service cannot take them together, handle each as a CAST."""
        service = self._services.get(run.to)
        if service is None or not service.admit_run(run, link, now):
            for body in run.body.bodies():
                self._on_call(link, run._replace(kind=Kind.CAST, body=body), now)
            return
        if service.chains_casts and service.queued == len(run.body) and (first := service.next_job(now)):
            first.leads_run = True
            self._effects.append(StartJob(first))
        else:
            self.fill_slots(service, now)
        # Let the handlers run before the next read. Otherwise a burst would fill the queue, and cause read pauses.
        self.reads_paused_until = max(self.reads_paused_until, now)

    def _on_cancel(self, job: ClientJob, cause: object) -> None:
        if cause == "withdrawn":
            job.abort_items(withdrawn=True)
        # A task worker's job stays in its link's `jobs`, because the node still awaits its reply.
        if job.service.replies_if_cancelled:
            job.is_cancelled = True
            job.abort_items()
            self._effects.append(CancelJob(job))
        else:
            self._cancel_job(job.link.jobs.pop(job.number))

    def _on_item(self, job: ClientJob, received: ReceivedEnvelope, now: float) -> None:
        if job.request is None:
            return
        if received.kind == Kind.END:
            job.request.end(None if received.body is None else from_wire(received.body))
        elif not job.request.ended and not job.request.put(received.body, len(received.body)):
            refuse(job.link, job.number, BadRequest(f"more items for {job.service.name} than were asked for"))
            self._cancel_job(job.link.jobs.pop(job.number))
        job.signal.fire()

    def _finish_job(self, job: ClientJob, kind: int, body: bytes, now: float) -> None:
        """End a job, send its last envelope if the caller still waits, and start the next job. Idempotent."""
        if job.done:
            return
        job.done = True
        # After a lost connection, another job may have the same id.
        if job.number and job.link.jobs.get(job.number) is job:
            del job.link.jobs[job.number]
            if not job.over:
                job.link.send_queue.put(QueuedEnvelope(kind, "", job.number, body))
        job.end()
        # Frees the job's slot, and returns whether another job waits.
        if job.service.on_done():
            self.fill_slots(job.service, now)

    def _cancel_job(self, job: ClientJob) -> None:
        job.is_cancelled = True
        job.end()
        self._effects.append(CancelJob(job))

    def _end_jobs(self, link: ClientLink) -> None:
        for job in link.jobs.values():
            self._cancel_job(job)
        link.jobs.clear()
        for service, since in list(link.held_services.items()):
            self._end_hold(service, link, since)

    def _on_backlogged(self, messages: int, now: float) -> None:
        """Count messages to a half-full queue, and pause reading after every `_READ_PAUSE_MESSAGES` of them."""
        self._backlogged_count += messages
        if self._backlogged_count >= _READ_PAUSE_MESSAGES:
            self.reads_paused_until = max(self.reads_paused_until, now) + self._backlogged_count * _READ_PAUSE_S
            self._backlogged_count = 0


def as_unhandled(job: ClientJob, error: Error) -> Error:
    """Mark the error of an at-least-once cast whose handler could not finish, so that its sender repeats it."""
    if Meta.DELIVERY in job.meta:
        error.facts["unhandled"] = True
    return error


def refuse(link: ClientLink, number: int, error: Error) -> None:
    """Answer an incoming call with an error."""
    link.send_queue.put(QueuedEnvelope(Kind.ERROR, "", number, encode(to_wire(error))))


def _return_if_unfit(cast: ClientJob, error: BaseException | None) -> None:
    """Send a cast back to the node if the handler's parameters have refused it, so that another instance gets it."""
    if error is not None and is_own_refusal(error, cast.target) and cast.link.ready:
        from fdn.client.typed import inlined

        body, meta = inlined(cast.body), returned_meta(cast.meta, error)
        cast.link.send_queue.put(QueuedEnvelope(Kind.REPLY, cast.target, 0, body, cast.deadline_at, meta))


def _is_failed_cleanup(job: ClientJob, error: BaseException) -> bool:
    """Return whether a cancelled handler has raised something other than its cancellation."""
    if not job.over or job.service.replies_if_cancelled:
        return False
    handler = job.handler
    is_cancellable = handler.may_suspend or handler.wraps_generator or handler.is_generator
    return is_cancellable and isinstance(error, Exception) and not isinstance(error, Cancelled)
