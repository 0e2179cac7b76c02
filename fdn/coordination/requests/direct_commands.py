"""The fast path for a busy writer: commands go from the user's loop straight to the Raft leader.

This saves two thread hand-overs per command. Only a command's first attempt takes this route. It has a sequence number
of the node's session like any other, so the control plane can take it over at any time and retry it safely. That
happens after any error, lost connection, new leader or late reply.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from fdn.consensus.machine import Failure, Operation, SessionCommand, encode_command
from fdn.coordination.requests.errors import stopped_in_flight_error
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusReply,
    ConsensusReplyBatch,
    ConsensusRequest,
    ConsensusRequestBatch,
    ConsensusRequestKind,
    decode,
    encode,
)
from fdn.coordination.requests.requester import OnReply, Requester, SentCommand
from fdn.errors import Error, Unreachable
from fdn.runtime.control.control_links import DIRECT_LANE
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import REPLY_ROUND_TRIPS, Link
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.transports.channel import Channel
from fdn.transports.transport import Batch, ConnectionEvent
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Refused, Welcome

__all__ = ("Command", "DirectCommands")

_BUSY_BATCHES: Final = 8  # this many batches within `_IDLE_S` make a node open a direct link to the leader
_IDLE_S: Final = 10.0  # the direct link closes after this time without a command
_CHECK_S: Final = 0.25  # the interval of the check for late replies
_LATE_S: Final = 0.25  # the control plane retries a command after this time without a reply
_TIMEOUT_S_MIN: Final = 1.0  # a shorter timeout could pass before the control plane has the command
_BACKOFF_S: Final = 10.0  # no new link is opened for this time after a link has failed
_BYTES_MAX: Final = 128 * 1024  # for the commands in one message; every frame limit is higher
_CORE: Final = int(Kind.CORE)
_COMMAND: Final = ConsensusRequestKind.COMMAND

Command = tuple["asyncio.Future[ConsensusReply]", Operation, float]  # the last element is the timeout
_Settle = Callable[[Sequence[tuple["asyncio.Future[ConsensusReply]", ConsensusReply | Error]]], None]


class DirectCommands:
    """One node's direct link to the leader, on the user's loop. It owns that link.

    Args:
        requester: Lives on the control plane, in another thread.
        settle: Delivers replies to the callers, on the user's loop.
        done_for: Returns the callback with which the control plane delivers the reply for a future.
    """

    def __init__(
        self,
        requester: Requester,
        host: PlaneHost,
        links: DataLinks,
        loop: asyncio.AbstractEventLoop,
        settle: _Settle,
        done_for: Callable[["asyncio.Future[ConsensusReply]"], OnReply],
    ) -> None:
        self._requester = requester
        # Shared with the control plane's thread. The thread that pops a command must deliver its reply.
        self._sent = requester.sent_directly
        self._host = host
        self._now = host.loop.time
        self._links = links
        self._loop = loop
        self._settle = settle
        self._done_for = done_for
        self._link: Link | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._batches = 0  # since `_used_at`, while there is no link
        self._used_at = self._backoff_until = -math.inf

    def __len__(self) -> int:
        """Return the number of commands that wait for a reply on this link."""
        return len(self._sent)

    def try_send(self, commands: Sequence[Command]) -> bool:
        """Send all of the commands, or none. Return False if the control plane must send them."""
        requester, link, now = self._requester, self._link, self._now()
        session = requester.session
        # `addressee` is the node to which the requester sends its commands: the leader.
        if link is None or link.peer != requester.addressee:
            self._prepare(now)
            return False
        self._used_at = now
        if link.connection is None or session is None:
            return False
        first, acknowledged = session.reserve(len(commands))
        # 0 means that the session's window has no space for these commands.
        if not first:
            return False
        sent: list[SentCommand] = []
        size = 0
        for sequence, (future, operation, timeout_s) in enumerate(commands, first):
            try:
                body = encode_command(SessionCommand(session.handle, sequence, acknowledged, operation))
            except TypeError, ValueError, OverflowError:
                break  # the control plane reports the error
            size += len(body)
            if size > _BYTES_MAX or timeout_s < _TIMEOUT_S_MIN:
                break
            request = ConsensusRequest(next(requester.request_ids), _COMMAND, body)
            sent.append(SentCommand(request, operation, session, sequence, link.peer, now, now + timeout_s, future))
        else:
            # `question` is the command's `ConsensusRequest`.
            self._sent.update([(each.question.id, each) for each in sent])
            # `True` is `is_direct`: the replies return on this link.
            message = encode(ConsensusRequestBatch(tuple([each.question for each in sent]), True))
            # This send needs no flow-control credit.
            link.connection.send_exempt(Envelope(_CORE, PROTOCOL, 0, 0, None, msgspec.Raw(message)))
            return True
        # One command cannot take this route, so none is sent. Release the reserved sequence numbers.
        for sequence in range(first, first + len(commands)):
            session.end(sequence)
        return False

    def close(self) -> None:
        """Close the connection, and fail the commands that wait. The node calls this when it stops."""
        # An endless backoff: no link is opened again.
        self._close_link(math.inf)
        self._settle([(it.future, stopped_in_flight_error()) for it in self._requester.take_direct()])

    # -- link callbacks

    def on_link_open(self, link: Link, welcome: Welcome) -> None:
        """Do nothing: `try_send` finds the link open."""

    def on_link_refused(self, link: Link, refused: Refused) -> None:
        self._fall_back()

    def on_link_lost(self, link: Link, event: ConnectionEvent, was_open: bool, dropped: int) -> None:
        self._fall_back()

    def on_link_batch(self, link: Link, batch: Batch) -> None:
        for envelope in batch.envelopes:
            try:
                message = decode(envelope.body)
            except ValueError, RecursionError:
                self._fall_back()
                return
            if isinstance(message, ConsensusReplyBatch):
                self._on_replies(message.answers)

    def _on_replies(self, replies: Sequence[ConsensusReply]) -> None:
        """Settle the successful replies here, and pass all others to the control plane."""
        settled, others = [], []
        for reply in replies:
            is_plain = reply.error is None and type(reply.result) is not Failure
            if is_plain and (command := self._sent.pop(reply.id, None)) is not None:
                command.session.end(command.sequence)
                settled.append((command.future, reply))
            else:
                others.append(reply)
        if others:
            self._host.post(self._requester.on_replies, others)
        self._settle(settled)

    # -- the connection

    def _prepare(self, now: float) -> None:
        """Count a batch that goes over the control plane, and dial the leader if there are many."""
        if self._link is not None:
            self._fall_back(0.0)  # the leader has changed
        if now - self._used_at > _IDLE_S:
            self._used_at, self._batches = now, 0
        self._batches += 1
        if self._batches < _BUSY_BATCHES or now < self._backoff_until or not (leader := self._requester.addressee):
            return
        try:
            self._link = self._links.private_link(leader, Channel.COORDINATION, DIRECT_LANE, self)
        except Unreachable:
            return
        self._requester.done_for = self._done_for
        self._used_at, self._timer = now, self._loop.call_later(_CHECK_S, self._check)
        self._link.open()

    def _check(self) -> None:
        """Abandon the link if a reply is late, or close it if it is idle."""
        now = self._now()
        late_s = max(_LATE_S, 0.0 if self._link is None else REPLY_ROUND_TRIPS * self._link.round_trip_s)
        if any(now - each.sent_at > late_s for each in list(self._sent.values())):
            self._fall_back()
        elif now - self._used_at > _IDLE_S:
            self._close_link(0.0)
        else:
            self._timer = self._loop.call_later(_CHECK_S, self._check)

    def _fall_back(self, backoff_s: float = _BACKOFF_S) -> None:
        """Close the link. The control plane retries the commands whose replies may be lost with it."""
        if self._link is not None:
            self._host.post(self._requester.retry_direct)
            self._close_link(backoff_s)

    def _close_link(self, backoff_s: float) -> None:
        link, self._link = self._link, None
        self._batches, self._backoff_until = 0, max(self._backoff_until, self._now() + backoff_s)
        if self._timer is not None:
            self._timer.cancel()
        if link is not None:
            self._links.close_private(link)
