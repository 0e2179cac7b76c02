"""The call gateway's record of one call of a client."""

import asyncio
from typing import TYPE_CHECKING, Any

from fdn.calls.attempts import abandoned_call
from fdn.calls.switch import SwitchedCall
from fdn.handlers.stream_flow_control import StreamReceiver, StreamSender
from fdn.runtime.data.data_plane import Ticket
from fdn.runtime.data.send_options import SendOptions, options_from_wire
from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.scopes.context import Scope
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, MetaKey

if TYPE_CHECKING:
    from fdn.forwarding.call_gateway import Gateway
    from fdn.forwarding.client_jobs import ForwardedJob

__all__ = ("ForwardedCall",)


class ForwardedCall(SwitchedCall, eq=False):
    """One CALL of a client that the gateway forwards.

    Attributes:
        scope: Its trace and headers. None for a switched call that has neither.
        node: The node that load balancing has chosen, or empty.
        instance: The instance that it has chosen there, or empty.
        link: The link to that node; None for this node.
        first: See `OpenCall.first_reply`.
        task: None while the call is switched.
        ticket: The credit of its batch. It is held until the task begins, or for a large call until it is sent.
        turn: Resolves when the earlier casts of its flow have left. None if no cast was queued.
        at_turn: The task that runs the call from its turn on, while `task` waits for it. Otherwise None.
        sender: The sender of the streamed reply. None while the call is switched.
        watched: Whether the client is probed while this call is in flight.
        job: The job of a client of this node that bypasses the dispatcher, or None. See `ClientJobs.begin_local`.
        is_withdrawn: Whether the client has lost its session or its permission.
    """

    gateway: "Gateway"
    origin: Session
    envelope: Envelope
    began: float
    timeout_s: float
    scope: Scope | None = None
    node: str = ""
    instance: str = ""
    link: Link | None = None
    first: "asyncio.Future[None] | None" = None
    task: "asyncio.Task[None] | None" = None
    ticket: Ticket | None = None
    turn: "asyncio.Future[None] | None" = None
    at_turn: "asyncio.Task[None] | None" = None
    sender: StreamSender | None = None
    incoming: StreamReceiver | None = None
    watched: bool = False
    job: "ForwardedJob | None" = None
    is_withdrawn: bool = False

    @property
    def target(self) -> str:
        """The called name."""
        return self.envelope.to

    @property
    def options(self) -> SendOptions | None:
        return options_from_wire(self.envelope.meta)

    @property
    def has_stream(self) -> bool:
        return self.incoming is not None or self.reads_stream

    @property
    def reads_stream(self) -> bool:
        return MetaKey.WINDOW in (self.envelope.meta or ())

    @property
    def has_retry(self) -> bool:
        """Whether the client repeats the call if this attempt fails."""
        return self.incoming is None and bool((self.envelope.meta or {}).get(MetaKey.RETRIES))

    def abandon(self, why: str) -> None:
        """See `Attempt.abandon`. The call must be switched."""
        self.gateway.abandon(self, abandoned_call(self, why))

    def cancel_as_late(self) -> bool:
        """Pass a client's timeout on to the callee. Return False if no callee has the call."""
        calls: list[Any] = [] if self.sender is None else [*self.sender.sources]
        for call in calls:
            call.cancel_as_late()
        return bool(calls)

    def forward_reply(self, body: Body) -> bool:
        return self.gateway.forward_reply(self, body)

    def forward_refusal(self, body: Body) -> bool:
        return self.gateway.forward_refusal(self, body)

    def promote(self) -> "asyncio.Task[None]":
        return self.task or self.gateway.promote(self)

    def release(self) -> None:
        """Release the batch's credit. Idempotent."""
        ticket, self.ticket = self.ticket, None
        if ticket is not None:
            ticket.release()
