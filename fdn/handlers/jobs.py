"""Jobs: a call or cast that is queued in a service's mailbox or runs on a worker, and its handler's scope.

A *cast* is a call without a reply. A *scope* holds the trace, the deadline and the headers of the running code.
*Admission control* sheds the calls that cannot finish in time under overload.
"""

from typing import Any, ClassVar, Final

import msgspec

from fdn.handlers.services import Method
from fdn.handlers.stream_flow_control import StreamReceiver, StreamSender
from fdn.messages.conflation import Series
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.observers import Activity, Observer, observe_instant
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.scopes.context import Scope, new_span, new_trace, received_scope, scope_var, unpack_trace
from fdn.scopes.submissions import Submissions
from fdn.transports.wire.batch_trace import BatchTrace
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("SMALL_JOB_BYTES_MAX", "STREAMED", "BegunCast", "CallJob", "Job", "scope_of")

SMALL_JOB_BYTES_MAX: Final = 4096  # the largest job that may wait for a client without holding its sender's credit
STREAMED: Final[Any] = object()  # the result of a job that has sent its reply itself, as a stream
_CALL: Final = int(Kind.CALL)  # looking up an enum member costs as much as making an envelope
_TRACE: Final = int(MetaKey.TRACE)
_WINDOW: Final = int(MetaKey.WINDOW)
_NO_CONTEXT: Final = Scope()


class Job(msgspec.Struct, eq=False):  # made for every message: a plain class costs three times as much
    """A received CAST on its way through a mailbox and a worker. `CallJob` extends it for calls.

    Attributes:
        origin: The sender, and the route for replies.
        ticket: The sender's flow-control credit, which the job holds while it is queued.
        deadline_at: The deadline as loop time, or 0.0 for none.
    """

    is_call: ClassVar[bool] = False
    activity: ClassVar[Activity] = "cast.in"

    method: Method
    origin: Origin
    envelope: Envelope
    ticket: Ticket
    deadline_at: float
    cancelled: bool = False  # calls only: a cast has no waiting caller to cancel it
    receipt: Receipt | None = None  # of an at-least-once cast
    peer: str = ""  # set only for an observer
    began: float = 0.0  # loop time at which the handler began
    scope: Scope | None = None  # of the handler
    series: Series | None = None  # of a cast with `latest=`
    is_ticket_kept: bool = False
    arguments: tuple[Any, ...] | None = None  # of a cast, until its handler's first run takes them

    def keep_ticket(self) -> None:
        """Keep holding the sender's credit after the job has left the mailbox, until `release_kept`."""
        self.is_ticket_kept = True
        self.ticket.held += 1

    def release_kept(self) -> None:
        """Release the credit that `keep_ticket` has kept, if any. Idempotent."""
        if self.is_ticket_kept:
            self.is_ticket_kept = False
            self.ticket.release()

    def report_not_started(self, observer: Observer, error: BaseException) -> None:
        """Report to `observer`, in this job's span, the error because of which the handler will not run."""
        context = self.method.fresh_context()
        context.run(scope_var.set, scope_of(self.envelope, self.deadline_at))
        context.run(observe_instant, observer, self.activity, self.envelope.to, self.envelope, self.origin.peer, error)


class BegunCast(Job, eq=False, kw_only=True):
    """An at-least-once cast whose first run, inline, has raised `error` or has left `submissions` unstored.

    A worker waits for those, and runs the retries.
    """

    error: BaseException | None
    submissions: Submissions

    async def finish(self) -> None:
        """End the first run."""
        await self.submissions.confirm()
        if self.error is not None:
            raise self.error


class CallJob(Job, eq=False):
    """A received CALL on its way through a mailbox and a worker.

    Attributes:
        admitted_at: The loop time at which a call that has queued got its worker, or 0.0.
        is_passed_on: Whether the call was forwarded to another node, which has run and counted it.
        is_withdrawn: Whether its CANCEL had the body `WITHDRAWN`.
        submissions: The tasks that its handler has submitted with `delay`, from the handler's start until its reply.
    """

    is_call: ClassVar[bool] = True
    activity: ClassVar[Activity] = "call.in"

    sender: StreamSender | None = None
    incoming: StreamReceiver | None = None
    admitted_at: float = 0.0
    is_passed_on: bool = False
    is_withdrawn: bool = False
    submissions: Submissions | None = None

    def admits(self, now: float) -> bool:
        """Apply admission control to a call that is about to begin.

        Returns:
            False if the call must be shed: other calls queue, and it cannot finish in time.
        """
        method, left_s, budget_s = self.method, self.deadline_at - now, self.envelope.deadline_ms / 1000
        if (
            not method.admission.should_check(left_s, budget_s, now)
            or self.sender is not None
            or self.incoming is not None
        ):
            return True  # a stream always begins
        assert method.workers is not None
        has_queue = method.workers.queued or (
            method.executor and method.executor.slots and method.executor.slots.waiting
        )
        if has_queue and method.admission.should_refuse(left_s, budget_s, now):
            self.admitted_at = 0.0
            method.counts.expired += 1
            return False
        self.admitted_at = now if method.service.learns_run_times else 0.0
        return True


def scope_of(envelope: Envelope, deadline_at: float) -> Scope:
    """Return the scope of a received message's handler: its trace with a new span, its deadline and its headers.

    A CALL without a trace starts a new trace. The deadline of a cast or event is its expiry.
    """
    meta = envelope.meta
    arrived_at = deadline_at - envelope.deadline_ms / 1000 if envelope.deadline_ms else None
    if type(meta) is BatchTrace:  # checked once for the whole batch
        return Scope(
            meta.trace_id, new_span(), deadline_at, None, 0.0, meta.span_id, meta.flags, "", envelope.id, arrived_at
        )
    if not meta or (len(meta) == 1 and _WINDOW in meta):  # a gateway adds a window to each call
        if envelope.kind == _CALL:
            # a new trace without parent or headers
            return Scope(new_trace(), new_span(), deadline_at, None, 0.0, b"", 0, "", envelope.id, arrived_at)
        return Scope(b"", b"", deadline_at, inherited_expiry_at=deadline_at) if deadline_at else _NO_CONTEXT
    is_call = envelope.kind == _CALL
    if is_call and len(meta) == 1 and _TRACE in meta:  # the fast path: most traced calls carry nothing else
        trace_id, parent_id = unpack_trace(meta[_TRACE])
        if trace_id:
            flags = meta[_TRACE][2] & 0xFF
            return Scope(trace_id, new_span(), deadline_at, None, 0.0, parent_id, flags, "", envelope.id, arrived_at)
    return received_scope(meta, deadline_at, is_call, envelope.id, arrived_at, 0.0 if is_call else deadline_at)
