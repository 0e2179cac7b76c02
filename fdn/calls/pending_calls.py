"""The table of calls that await a reply: their ids, deadlines and cancellation.

Invariants:

- Call ids begin at a random number at every start, so a late reply to an earlier process never matches a new call.
- A reply is accepted only from the node to which the call was sent.

The deadline travels as the remaining milliseconds. A call that times out, or whose `await` is cancelled, sends CANCEL.
"""

import asyncio
import logging
import random
from asyncio import Future  # bound once, because nest_asyncio replaces `asyncio.Future`
from collections.abc import Container
from typing import Any, Final

from fdn.calls.connector import Connector, LaneSender
from fdn.calls.loopback import Loopback
from fdn.calls.open_calls import OpenCalls
from fdn.calls.returned_casts import ReturnedCasts
from fdn.errors import BadRequest, DeadlineExceeded, Error, Overloaded, Unreachable, from_wire
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.payloads import decode
from fdn.messages.timing_wheel import TimingWheel
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.outlets import does_not_fit_frame
from fdn.settings import Settings
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.parcel import Body
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.request_ids import request_id_counter
from fdn.values.unfit_arguments import REASON

__all__ = ("PendingCalls", "decode_error", "lost_call")

_log = logging.getLogger(__name__)
_set_result: Final = Future.set_result  # bound once, for the hot path
_CALL: Final = int(Kind.CALL)
# A pending call: the callee's node id, the future of the reply, the target, and the call's bucket in `TimingWheel`.
_Pending = tuple[str, "asyncio.Future[Body]", str, set[int]]


class PendingCalls:
    """The base class of `Caller`, which documents the attributes.

    It is a base class, and not a separate object, to save an attribute look-up on the hot path.
    """

    # The hot attributes: CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = ("__dict__", "_buckets", "_deadlines", "_ids", "_in_flight_max", "_links", "_loop", "_pending")

    def __init__(
        self,
        node: str,
        connector: Connector,
        dispatcher: Dispatcher,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
    ) -> None:
        self._node = node
        self._dispatcher = dispatcher
        self._loop = loop
        self._in_flight_max = settings.calls.in_flight_max
        self._pending: dict[int, _Pending] = {}
        self._deadlines: TimingWheel[int] = TimingWheel(self._on_deadline, loop)
        # The call ids by the tick of their deadline. The hot path of `Caller.call` adds to these sets directly.
        self._buckets = self._deadlines.by_tick
        self._ids = request_id_counter(rng)
        self.next_id = self._ids.__next__
        self._links = connector.links  # the hot path checks this cache first
        self.loopback = Loopback(node, dispatcher, self)
        self.streams: OpenCalls
        self.returned: ReturnedCasts
        # Counters for `Caller.stats`: missed deadlines, abandoned calls, and replies that match no call.
        self._n_late = self._n_cancelled = self._n_stray = 0

    def fail_peer(self, node: str, reason: str) -> None:
        """Fail all plain and streaming calls in flight to a lost node."""
        for call_id in [call_id for call_id, pending in self._pending.items() if pending[0] == node]:
            self._fail(call_id, lost_call(node, reason))
        self._links.pop(node, None)
        broken = Unreachable(  # a client's plain call may travel as a stream
            f"node {node} was lost in the middle of a stream or call: {reason}",
            hint="the call may have been carried out; begin it again where that does no harm",
        )
        self.streams.fail_peer(node, broken)

    def fail_services(self, node: str, services: Container[str], reason: str) -> None:
        for call_id, (callee, _, to, _) in list(self._pending.items()):
            # A target is `service.method`.
            if callee == node and to.rpartition(".")[0] in services:
                self._fail(call_id, lost_call(node, reason))

    def awaits(self, node: str, call_id: int) -> bool:
        """Return whether a plain call waits for a node's reply."""
        return call_id in self._pending and self._pending[call_id][0] == node

    def redirect(self, call_id: int, member: Origin) -> None:
        """Await the reply of a plain call from another node, to which its serving client has moved."""
        _, future, to, bucket = self._pending[call_id]
        self._pending[call_id] = member.peer, future, to, bucket
        # `_send_cancel` knows only the links that this node's own calls have used. An ended call ignores the CANCEL.
        future.add_done_callback(lambda _: member.reply(Envelope(Kind.CANCEL, "", call_id)))

    def on_reply(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received REPLY: complete its call, take its returned cast, or count it as stray."""
        call_id = envelope.id
        pending = self._pending.get(call_id)
        if pending is None or pending[0] != origin.peer or origin.is_client:
            if not call_id and envelope.meta and REASON in envelope.meta:
                self.returned.on_reply(origin, envelope)
            elif not self.streams.on_reply(origin, envelope):
                self._n_stray += 1
            return
        # `_forget`, inlined: `pending[3]` is the deadline's bucket, and `pending[1]` the future.
        del self._pending[call_id]
        pending[3].discard(call_id)
        try:  # cheaper than checking `done`
            _set_result(pending[1], envelope.body)
        except asyncio.InvalidStateError:
            pass  # the caller was cancelled

    def on_error(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received ERROR: fail its plain or streaming call, or count it as stray."""
        # it concerns a cast or an event of this node, so no caller waits for it
        if not envelope.id and not origin.is_client:
            self._dispatcher.results.report_failed_cast(f"node {origin.peer}", decode_error(envelope.body))
            return
        pending = self._pop_pending(origin, envelope)
        if pending is None:
            if not self.streams.on_error(origin, envelope):
                self._n_stray += 1
        elif not pending[1].done():
            pending[1].set_exception(decode_error(envelope.body))

    def on_refused(self, node: str, message: Envelope, error: Error) -> None:
        """Handle a node's refusal of a large message: fail its call, or log the loss."""
        pending = self._pending.get(message.id) if message.kind == Kind.CALL else None
        if pending is not None:
            self._fail(message.id, error)
        elif message.kind in (Kind.CALL, Kind.ITEM):
            self.streams.on_refused(node, message.id, error)
        else:  # at most once, so no caller waits for the outcome
            _log.warning("a large message to %s is lost: %s", message.to, error, extra={"peer": node})

    def on_stray_item(self, origin: Origin, envelope: Envelope) -> None:
        """Handle an ITEM or END that belongs to no open stream. Fail its plain call, or else count it as stray."""
        pending = self._pop_pending(origin, envelope)
        if pending is None:
            self._n_stray += 1
            return
        self._send_cancel(envelope.id, pending[0])
        if not pending[1].done():
            pending[1].set_exception(
                BadRequest("the handler answers with a stream", hint="use `node.stream(...)` and iterate over it")
            )

    def _send_call(
        self,
        to: str,
        node: str,
        connection: Connection | LaneSender | None,
        meta: dict[int, Any] | None,
        body: Any,
        deadline_at: float,
    ) -> "tuple[int, asyncio.Future[Body]]":
        """Register and send a CALL. Return its id and the future of its reply."""
        if len(self._pending) >= self._in_flight_max:
            raise Overloaded(
                f"{len(self._pending)} calls of this node await an answer (calls.in_flight_max)",
                hint="make fewer at once, or raise calls.in_flight_max",
            )
        call_id = next(self._ids)
        future: asyncio.Future[Body] = Future(loop=self._loop)
        self._pending[call_id] = node, future, to, self._deadlines.add(call_id, deadline_at)
        envelope = Envelope(_CALL, to, call_id, 0, meta, body)
        try:
            if connection is None:
                self.loopback.send(envelope, deadline_at)
            else:
                connection.send(envelope, deadline_at)
        except OversizedEnvelope as error:
            self._forget(call_id)
            raise does_not_fit_frame(error, node) from error
        except BaseException:
            self._forget(call_id)
            raise
        return call_id, future

    def _pop_pending(self, origin: Origin, envelope: Envelope) -> _Pending | None:
        """Remove and return the call to which an envelope replies. Return None unless `origin` is its callee."""
        pending = self._pending.get(envelope.id)
        if pending is None or pending[0] != origin.peer or origin.is_client:
            return None
        return self._forget(envelope.id)

    def _forget(self, call_id: int) -> _Pending | None:
        pending = self._pending.pop(call_id, None)
        if pending is not None:
            pending[3].discard(call_id)
        return pending

    def _fail(self, call_id: int, error: Error) -> None:
        pending = self._forget(call_id)
        if pending is None:
            return
        if (link := self._links.get(pending[0])) is not None:
            for lane in (link, *link.siblings):
                if lane.connection is not None:
                    # take back a CALL that is still unsent, because the caller may refill its arguments' buffers
                    lane.connection.withdraw((_CALL,), call_id)
        if not pending[1].done():
            pending[1].set_exception(error)

    def _on_abandoned(self, call_id: int) -> None:
        """Cancel a call whose caller has stopped waiting."""
        self._n_cancelled += 1
        pending = self._forget(call_id)
        if pending is not None:
            pending[1].cancel()  # for watchers: closing a coroutine does not cancel the future
            self._send_cancel(call_id, pending[0])

    def _on_deadline(self, call_id: int) -> None:
        pending = self._forget(call_id)
        if pending is None or pending[1].done():
            return
        node, future, to, _ = pending
        self._n_late += 1
        self._send_cancel(call_id, node)
        future.set_exception(
            DeadlineExceeded(
                f"no answer to {to} from node {node} before the deadline",
                hint="it may have been carried out; allow more time, or see `fdn members` for a stalled node",
                node=node,
            )
        )

    def _send_cancel(self, call_id: int, node: str) -> None:
        cancel = Envelope(Kind.CANCEL, "", call_id)
        if node == self._node:
            self.loopback.send(cancel)
            return
        link = self._links.get(node)
        if link is not None:
            link.send_exempt(cancel)  # the link may have been closed as idle while the call ran
            # the CALL may have used any lane, and only on that lane is the CANCEL ordered after it
            for lane in link.siblings:
                if lane.connection is not None:
                    lane.connection.send_exempt(cancel)


def lost_call(node: str, reason: str) -> Unreachable:
    """Return the error of a call that `node` may have received, and will not reply to."""
    return Unreachable(
        f"node {node} was lost while a call to it was under way: {reason}",
        hint="the call may have been carried out; give a Retry where that does no harm",
        maybe_carried_out=True,
    )


def decode_error(body: Body) -> Error:
    """Return the error that the body of an ERROR or END holds."""
    try:
        return from_wire(decode(body))
    except BadRequest as unreadable:
        # The fault is the peer's. A traceback would blame this process in the log, and its frames hold the body.
        unreadable.__cause__ = unreadable.__context__ = None
        return unreadable.with_traceback(None)
