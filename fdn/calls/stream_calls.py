"""The calling side of streaming calls: it opens them, receives their items, and ends them.

`fdn.calls.caller` has the calls with a single reply. Both modules share call ids, links and routing.

A call is open until END, REPLY or ERROR arrives, the callee is lost, or the caller abandons it. The last two cases send
CANCEL, so that no remote generator waits for credit for ever.

A *switched* call is one that this node forwards without a task; see `fdn.calls.switch`. *Promoting* it turns it into an
`OpenCall` with the same id.
"""

import asyncio
import functools
import logging
import math
from collections.abc import AsyncIterable, Callable, Container, Generator, Iterable, Sequence
from typing import Any, Final

from fdn.calls.caller import Caller
from fdn.calls.open_calls import MovedCalls
from fdn.calls.pending_calls import decode_error, lost_call
from fdn.calls.switch import CallSwitch, SwitchedCall
from fdn.errors import BadRequest, Cancelled, DeadlineExceeded, Error, Overloaded, Unreachable, may_have_run
from fdn.handlers.request_stream import LATE, WITHDRAWN
from fdn.handlers.stream_flow_control import (
    REPLY_STREAM,
    REQUEST_STREAM,
    StreamReceiver,
    StreamSender,
    Window,
    read_window,
)
from fdn.messages.observers import begin, end, observe_instant, observed_items
from fdn.messages.payloads import encode
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TimeSlice, done_within, start_task
from fdn.scopes.context import DEADLINE_S_MAX, current_meta, scope_var
from fdn.settings import Settings
from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.parcel import Body, Parcel
from fdn.transports.wire.envelope import NIL, Envelope, Kind, MetaKey
from fdn.values.late_streams import REASON_WAIT_S, slot_error

__all__ = ("Items", "OpenCall", "StreamCaller")

_log = logging.getLogger(__name__)
Items = Iterable[Any] | AsyncIterable[Any]
_PROGRESS: Final = "progress"  # the `to` of an ITEM that is no part of the reply
_END_TIMEOUT_S: Final = 30.0  # the timeout for sending the END of a complete request stream


class OpenCall:
    """An outgoing call whose reply or request may be a stream.

    Attributes:
        node: The node id or client id of the callee.
        instance: The id of the instance that serves the call. Its node may correct it with the first frame.
        callee: The identity that the callee's frames must have: its node id, or a client's session.
        received: The buffer of the reply.
        send_exempt: Sends a frame that needs no credit, such as CANCEL or CREDIT, to the callee.
        pump: The task that sends the request stream, or None.
        first_reply: Resolves at the first reply, item or error, for the route's watcher. None without a watcher.
            At an item, its result is `stream_end`.
        stream_end: Resolves when a watched reply stream has ended. None before its first item.
        on_end: Reports the end of the call, with its error, to the observer. None without an observer.
        on_progress: Receives the progress that a worker reports, or None.
        has_moved: Whether a `CallRelay` has taken the call over.
        is_withdrawn: Returns whether the client of a relayed request stream has lost its session or permission.
    """

    __slots__ = (
        "_cancel",
        "call_id",
        "callee",
        "ends_at",
        "first_reply",
        "has_moved",
        "instance",
        "is_withdrawn",
        "node",
        "on_end",
        "on_progress",
        "pump",
        "received",
        "send_exempt",
        "sender",
        "stream_end",
        "to",
    )

    def __init__(
        self,
        to: str,
        node: str,
        callee: object,
        call_id: int,
        received: StreamReceiver,
        send_exempt: Callable[[Envelope], object],
        cancel: "Callable[[OpenCall, Exception | None], None]",
    ) -> None:
        self.to = to
        self.node = self.instance = node
        self.callee = callee
        self.call_id = call_id
        self.received = received
        self.send_exempt = send_exempt
        self.ends_at = math.inf
        self.sender: StreamSender | None = None
        self.pump: asyncio.Task[None] | None = None
        self.first_reply: asyncio.Future[Any] | None = None
        self.stream_end: asyncio.Future[None] | None = None
        self.on_end: Callable[[BaseException | None], None] | None = None
        self.on_progress: Callable[[Body], None] | None = None
        self.is_withdrawn: Callable[[], bool] = bool
        self.has_moved = False
        self._cancel = cancel

    def send_cancel(self) -> None:
        """Send CANCEL to the callee, with its cause."""
        self.send_exempt(Envelope(Kind.CANCEL, "", self.call_id, 0, None, WITHDRAWN if self.is_withdrawn() else NIL))

    def close(self) -> None:
        """Abandon the call, and send CANCEL unless it has ended. Idempotent; never waits."""
        self._cancel(self, None)
        self.received.end(discard=True)

    async def wait_closed(self) -> None:
        """Return when the producer of the request stream has ended, including its cleanup."""
        pump = self.pump
        if pump is not None and pump is not asyncio.current_task():
            await asyncio.wait((pump,))

    async def next_body(self, timeout_s: float) -> Body | None:
        """Return the next item's body, or None at the end.

        Raises:
            TimeoutError: Nothing arrived within the timeout, or before the call's deadline.
            Error: The error that has ended the stream. All earlier items are returned first.
        """
        received = self.received
        while True:
            body = received.take()
            if body is not None:
                return body
            if received.ended:
                if received.failure is not None:
                    raise received.failure
                return None
            async with asyncio.timeout_at(min(asyncio.get_running_loop().time() + timeout_s, self.ends_at)):
                await received.wait()

    async def single_reply(self, timeout_s: float) -> Body:
        """Return the single reply of a handler that does not stream.

        Raises:
            BadRequest: The reply is a stream.
            DeadlineExceeded: Nothing arrived within the timeout.
            Error: The handler raised it.
        """
        try:
            body = await self.next_body(timeout_s)
        except TimeoutError as late:
            # The callee's own `DeadlineExceeded` is a `TimeoutError` too, and passes unchanged.
            if isinstance(late, Error):
                raise
            raise self.time_out(timeout_s) from None
        if body is None or not self.received.is_single_reply:
            raise BadRequest(f"{self.to} answers with a stream", hint="use `node.stream` and iterate over it")
        return body

    def resolve_first_reply(self, error: Exception | None) -> None:
        """Resolve `first_reply`, at most once: the first frame of the reply has arrived, or the call has failed."""
        first, self.first_reply = self.first_reply, None
        if first is None or first.done():
            return
        if error is None:
            first.set_result(self.stream_end)
        else:
            first.set_exception(error)
            first.exception()  # mark it as retrieved: the stream raises it, and the watcher may never read it

    def time_out(self, timeout_s: float) -> DeadlineExceeded:
        """Close the call after a timeout, and return the error to raise."""
        late = self._report_timeout(timeout_s)
        self.close()
        return late

    async def time_out_first(self, timeout_s: float) -> Error:
        """Act as `time_out` for a stream without any item. Return the callee's error if the call has had no slot."""
        late = self._report_timeout(timeout_s)
        try:
            self.cancel_as_late()
            await done_within(REASON_WAIT_S, self.received.wait())
            return slot_error(self.received.failure) or late
        finally:
            self.close()

    def cancel_as_late(self) -> None:
        """Cancel the handler, but keep the call open for the ERROR in which the callee tells how far it has come."""
        if self.first_reply is not None:  # for load balancing, that ERROR is no failure of the instance
            self.first_reply.cancel()
        self.send_exempt(Envelope(Kind.CANCEL, "", self.call_id, 0, None, LATE))

    def _report_timeout(self, timeout_s: float) -> DeadlineExceeded:
        passed = asyncio.get_running_loop().time() >= self.ends_at
        when = "before the deadline" if passed else f"in {timeout_s:g} s"
        late = DeadlineExceeded(
            f"nothing came from {self.to} on node {self.node} {when}",
            hint="it may have been carried out; allow more time, or see `fdn members` for a stalled node",
            node=self.node,
        )
        self.report_end(late)
        return late

    def report_end(self, error: BaseException | None) -> None:
        """Call `on_end`, at most once."""
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end(error)


class StreamCaller:
    """All open streaming calls of one node. All methods run on the data plane's loop.

    Attributes:
        overruns: The number of items that exceeded the granted credit.
        switch: The calls that this node forwards without a task. Their replies may still turn out to be streams.
        moves: Gets the frames of the calls that move with their clients. None before the first such move.
        next_id: Returns an id that no open call has.
    """

    def __init__(self, caller: Caller, node: str, settings: Settings, loop: asyncio.AbstractEventLoop) -> None:
        self._caller = caller
        self._observer = caller.recorder.combined_with(caller.observer)
        self._node = node
        self._loop = loop
        self.window: Window = (settings.calls.stream_window_items, settings.calls.stream_window_bytes)
        self._open_max = settings.calls.in_flight_max
        # By call id.
        self._open: dict[int, OpenCall] = {}
        self._closed = False
        self.overruns = 0
        self.switch = CallSwitch(loop)
        self.moves: MovedCalls | None = None
        self.next_id = caller.next_id
        caller.streams = self
        caller.loopback.switched = self.switch.calls

    @property
    def count(self) -> int:
        """The number of open and switched calls."""
        return len(self._open) + len(self.switch.calls)

    def has_capacity(self) -> bool:
        """Return whether one more call may be opened or switched."""
        return len(self._open) + len(self.switch.calls) < self._open_max and not self._closed

    async def open(
        self,
        target: str,
        payload: Any,
        items: Items | None,
        timeout_s: float,
        tried: Sequence[str] = (),
        options: SendOptions | None = None,
        first: str = "",
        *,
        fails_over: bool = False,
    ) -> OpenCall:
        """Send the CALL to one of the instances of `target`, and return the open call.

        Args:
            items: The request stream, or None. It is consumed as fast as the callee reads.
            tried: The instances to choose only if there is no other.
            options: As for `Caller.cast_with`. The items of both directions use the same lane.
            first: As for `Caller.open_path`.
            fails_over: Whether the caller opens the call again if an instance has not begun it.

        Raises:
            Error: As `Caller.cast` raises.
        """
        if self._observer is None:
            return await self._send_call(target, payload, items, timeout_s, tried, options, first, fails_over)
        observer, recorder = self._caller.observer, self._caller.recorder
        token = None if observer is None else begin(observer, "call.out", target)
        recorded = recorder.begin("call.out", target, None)

        def on_end(node: str, call_id: int, error: BaseException | None) -> None:
            recorder.end(recorded, node, error, call_id)
            if observer is not None:
                end(observer, token, node, error)

        try:
            call = await self._send_call(target, payload, items, timeout_s, tried, options, first, fails_over)
        except BaseException as error:
            on_end("", 0, error)
            raise
        call.on_end = functools.partial(on_end, call.node, call.call_id)
        if call.received.ended:  # this node has replied inline
            call.report_end(call.received.failure)
        return call

    async def _send_call(
        self,
        target: str,
        payload: Any,
        items: Items | None,
        timeout_s: float,
        tried: Sequence[str],
        options: SendOptions | None,
        first: str,
        fails_over: bool,
    ) -> OpenCall:
        body = self._caller.checked_body(target, payload)
        scope = scope_var.get()
        deadline_at = scope.deadline_at if scope is not None and scope.deadline_at else 0.0
        send_by = self._loop.time() + timeout_s
        path = await self._caller.open_path(
            target, min(send_by, deadline_at) if deadline_at else send_by, tried, options, first
        )
        exempt: Callable[[Envelope], object] = (
            path.link.send_exempt if path.link is not None else lambda envelope: path.send(envelope, 0.0)
        )
        call = self._begin(path.to, path.node, path.node, path.outlet, items, exempt)
        call.ends_at = deadline_at or self._loop.time() + DEADLINE_S_MAX
        call.instance = path.instance
        if path.watch is not None:
            call.first_reply = self._loop.create_future()
            path.watch(path.instance, call.first_reply)
        try:
            meta = {} if options is None else options.add_to({})
            if path.route.hosts or path.route.marks_calls:
                meta = path.route.mark(meta, path.instance, is_exact=bool(options and options.on_reply))
                if fails_over and items is None and path.instance not in tried:
                    path.route.allow_return(meta, tried)
            path.send(self._envelope(call, body, items is not None, meta or {}), call.ends_at)
        except BaseException:
            call.close()
            raise
        return call

    async def open_to_client(
        self, session: Session, target: str, body: Any, items: Items | None, meta: dict[int, Any], deadline_at: float
    ) -> OpenCall:
        """Send a CALL to a client that serves `target`. Wait while the client's queue is full.

        Raises:
            Unreachable: The client is gone, or accepts no messages.
        """
        call = self._begin(target, session.peer, session, session.outlet, items, session.reply)
        envelope = self._envelope(call, body, items is not None, meta)
        outlet = session.outlet()
        try:
            while True:
                if deadline_at:
                    envelope.deadline_ms = max(1, int((deadline_at - self._loop.time()) * 1000))
                if outlet.try_send(envelope):
                    return call
                await outlet.wait_capacity()
        except BaseException:
            call.close()
            raise

    def reopen(self, switched: SwitchedCall, to: str, node: str, send_exempt: Callable[[Envelope], object]) -> OpenCall:
        """Replace a switched call by an open call with the same id."""
        del self.switch.calls[switched.call_id]
        return self._add(switched.call_id, to, node, switched.callee, send_exempt)

    def call_to(self, node: str, call_id: int) -> OpenCall | None:
        """Return an open call to a member, or None. A switched call is promoted first."""
        if (switched := self.switch.calls.get(call_id)) is not None and switched.callee == node:
            switched.promote()
        call = self._open.get(call_id)
        return call if call is not None and call.callee == node else None

    def redirect(self, call: OpenCall, member: Origin) -> None:
        """Go on with a call whose serving client has moved to another node.

        Raises:
            Unreachable: There is no route to that node.
        """
        if call.sender is not None:
            call.sender.redirect(observed_items(self._observer, member.outlet(), call.to, member.peer))
        call.callee = call.node = member.peer
        call.send_exempt = member.reply
        call.received.redirect(functools.partial(_grant_reply, member.reply, call.call_id))

    def detach(self, call: OpenCall) -> None:
        """Forget a relayed call that goes on elsewhere. No frame is sent."""
        call.has_moved = True
        if call.first_reply is not None:
            call.first_reply.cancel()
        call.report_end(None)
        self._drop(call)
        call.received.end(discard=True)

    def fail_peer(self, callee: object, error: Exception) -> None:
        """Fail all calls to a lost callee, which is a node id or a client's session."""
        self.switch.promote(lambda call: call.callee == callee)
        for call in [call for call in self._open.values() if call.callee == callee]:
            self.fail(call, error)
        if self.moves is not None and isinstance(callee, str) and isinstance(error, Error):
            self.moves.on_peer_lost(callee, error)

    def fail_services(self, node: str, services: Container[str], reason: str) -> None:
        self.switch.promote(lambda call: call.callee == node)
        for call in list(self._open.values()):
            if call.callee == node and call.to.rpartition(".")[0] in services:
                self.fail(call, lost_call(node, reason))

    def fail(self, call: OpenCall, error: Exception, begun: bool = True) -> None:
        """Fail a call, and send CANCEL to the callee. The reader gets the error after the buffered items.

        Args:
            begun: Whether the callee may have run the call.
        """
        if begun:
            may_have_run(error)
        call.resolve_first_reply(error)
        call.report_end(error)
        if self._drop(call):
            call.received.end(error)
            call.send_cancel()

    # -- received frames

    def on_item(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received ITEM of a reply."""
        call = self._call_of(origin, envelope)
        if call is None:
            self._caller.on_stray_item(origin, envelope)
            return
        if call.on_progress is not None and envelope.to == _PROGRESS:
            call.on_progress(envelope.body)
            return
        if call.first_reply is not None:
            call.stream_end = self._loop.create_future()
            call.resolve_first_reply(None)
        if self._observer is not None:
            observe_instant(self._observer, "item.in", call.to, envelope, call.node)
        if not call.received.put(envelope.body):
            self.overruns += 1
            error = BadRequest(f"{call.to} sent more than it was granted", hint="see the wire specification, 4.6")
            self.fail(call, error)

    def on_end(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle the received END of a reply."""
        call = self._call_of(origin, envelope)
        if call is None:
            self._caller.on_stray_item(origin, envelope)
        else:
            # An END with a nil body is the normal end. Any other body is an error.
            self._end(call, None if envelope.body == NIL else decode_error(envelope.body))

    def on_reply(self, origin: Origin, envelope: Envelope) -> bool:
        """Handle a received REPLY. Return whether it belongs to an open or switched call."""
        switched, sender = self.switch.calls.get(envelope.id), origin if origin.is_client else origin.peer
        if switched is not None and switched.callee == sender and switched.forward_reply(envelope.body):
            return True
        call = self._call_of(origin, envelope)
        if call is None:
            return self.moves is not None and self.moves.on_frame(origin, envelope)
        if call.received.items_received:
            self._end(call, BadRequest(f"{call.to} sent a REPLY after ITEMs", hint="see the wire specification, 4.6"))
            return True
        call.received.is_single_reply = True
        call.received.put(envelope.body)
        self._end(call, None)
        return True

    def on_error(self, origin: Origin, envelope: Envelope) -> bool:
        """Handle a received ERROR. Return whether it belongs to an open or switched call."""
        switched, sender = self.switch.calls.get(envelope.id), origin if origin.is_client else origin.peer
        if switched is not None and switched.callee == sender and switched.forward_refusal(envelope.body):
            return True
        call = self._call_of(origin, envelope)
        if call is None:
            return self.moves is not None and self.moves.on_frame(origin, envelope)
        self._end(call, decode_error(envelope.body), discard=True)
        return True

    def on_credit(self, origin: Origin, envelope: Envelope) -> None:
        call = self._call_of(origin, envelope)
        window = read_window(envelope.body)
        if call is not None and call.sender is not None and window is not None:
            call.sender.grant(window)

    def on_refused(self, node: str, call_id: int, error: Error) -> None:
        """Fail a call because its node has refused a large message: the CALL, or an item of its request stream."""
        call = self._open.get(call_id)
        if call is not None and call.callee == node:
            # If items were sent, the refused message is an item, and the handler has begun. Otherwise it is the CALL.
            self.fail(call, error, begun=call.sender is not None and call.sender.items > 0)

    def close(self) -> None:
        """Fail all open calls, and refuse new calls."""
        self._closed = True
        self.switch.promote(lambda call: True)
        self.switch.deadlines.close()
        for call in list(self._open.values()):
            # This node may only relay the call, so the reader can be another process.
            message = f"node {self._node} has stopped during the call of {call.to}"
            self.fail(call, Unreachable(message, hint="call again through a running node"))

    # -- one call

    def _begin(
        self,
        to: str,
        node: str,
        callee: object,
        outlet: Callable[[], Outlet],
        items: Items | None,
        send_exempt: Callable[[Envelope], object],
    ) -> OpenCall:
        if self._closed:
            raise Unreachable("this node has stopped", hint="create a new Node")
        if not self.has_capacity():
            raise Overloaded(
                f"{self.count} streams of this node are open (calls.in_flight_max)",
                hint="open fewer at once, or raise calls.in_flight_max",
            )
        call = self._add(self.next_id(), to, node, callee, send_exempt)
        if items is not None:
            items_outlet = observed_items(self._observer, outlet(), to, node)
            # The window of (items, bytes) begins empty, so no item is sent before the callee's first CREDIT.
            call.sender = StreamSender(REQUEST_STREAM, call.call_id, items_outlet, (0, 0), self._loop)
            call.pump = start_task(self._send_items(call, call.sender, items), self._loop, name=f"fdn-items-{to}")
        return call

    def _add(
        self, call_id: int, to: str, node: str, callee: object, send_exempt: Callable[[Envelope], object]
    ) -> OpenCall:
        received = StreamReceiver(self.window, functools.partial(_grant_reply, send_exempt, call_id), self._loop)
        call = self._open[call_id] = OpenCall(to, node, callee, call_id, received, send_exempt, self._cancel)
        return call

    def _envelope(self, call: OpenCall, body: Any, has_items: bool, meta: dict[int, Any]) -> Envelope:
        meta = {**current_meta(), int(MetaKey.WINDOW): self.window, **meta}
        if has_items:
            meta[int(MetaKey.REQUEST_STREAM)] = True
        return Envelope(Kind.CALL, call.to, call.call_id, 0, meta, body)

    async def _send_items(self, call: OpenCall, sender: StreamSender, items: Items) -> None:
        """Send a request stream and its END. Fail the call if the producer of the items fails."""
        failure: Exception | None = None
        try:
            try:
                await self._send_all(call.to, sender, items)
            finally:
                await _close_producer(items)
            async with asyncio.timeout(_END_TIMEOUT_S):
                await sender.end()
        except asyncio.CancelledError:
            if call.call_id not in self._open:  # `_drop` has cancelled this task
                raise
            failure = Cancelled(f"the producer of the items for {call.to} was cancelled")
        except Exception as error:  # raised by the producer of the items, which is the caller's own code
            failure = error
        if failure is None:
            return
        if call.call_id in self._open:
            call.pump = None  # this task, which ends here
            # Send no END, or the handler would take the partial stream for complete. CANCEL stops the handler.
            self.fail(call, failure)
        # `sender.failure` is the error with which `_drop` has stopped this stream, and needs no warning.
        elif failure is not sender.failure:
            _log.warning("the items for %s failed after the call had ended: %r", call.to, failure)

    async def _send_all(self, to: str, sender: StreamSender, items: Items) -> None:
        """Send each item with its own buffers, because a generator may refill them for the next item."""
        checked_body = self._caller.checked_body
        time_slice = TimeSlice()
        if isinstance(items, AsyncIterable):
            async for item in items:
                body = checked_body(to, item)
                if type(body) is Parcel:
                    body = owned_parcel(body)
                if not sender.try_send(body):
                    await sender.send(body)
                if time_slice.is_used_up():
                    await time_slice.pause()
        else:
            for item in items:
                body = checked_body(to, item)
                if type(body) is Parcel:
                    body = owned_parcel(body)
                if not sender.try_send(body):
                    await sender.send(body)
                if time_slice.is_used_up():
                    await time_slice.pause()

    def _end(self, call: OpenCall, error: Exception | None, discard: bool = False) -> None:
        """End a call that its callee has ended, so no CANCEL is sent. `discard` drops the unread items."""
        if error is not None and call.received.items_received:
            may_have_run(error)
        call.resolve_first_reply(error)
        call.report_end(error)
        self._drop(call)
        call.received.end(error, discard)

    def _cancel(self, call: OpenCall, error: Exception | None) -> None:
        """End a call that its caller has abandoned: drop the unread items, and send CANCEL if it was open."""
        if call.first_reply is not None:
            call.first_reply.cancel()
        if call.on_end is not None:
            call.report_end(Cancelled(f"{call.to} was given up by its caller"))
        if self._drop(call):
            call.received.end(error, discard=True)
            call.send_cancel()

    def _drop(self, call: OpenCall) -> bool:
        """Remove a call from the table, and stop its request stream. Return False if it was not open."""
        if self._open.pop(call.call_id, None) is None:
            return False
        if call.stream_end is not None:
            call.stream_end.set_result(None)
        if call.sender is not None:
            call.sender.fail(Unreachable(f"{call.to} has answered, or was given up"))
        if call.pump is not None:
            call.pump.cancel()
        return True

    def _call_of(self, origin: Origin, envelope: Envelope) -> OpenCall | None:
        """Return the call of a frame, if the frame comes from its callee. A switched call is promoted first."""
        call, sender = self._open.get(envelope.id), origin if origin.is_client else origin.peer
        if call is None and (switched := self.switch.calls.get(envelope.id)) is not None and switched.callee == sender:
            switched.promote()
            call = self._open[envelope.id]
        if call is None or call.callee != sender:
            return None
        if envelope.meta and isinstance(instance := envelope.meta.get(MetaKey.INSTANCE), str):
            call.instance = instance or call.node
        return call


def _grant_reply(send_exempt: Callable[[Envelope], object], call_id: int, window: Window) -> None:
    send_exempt(Envelope(Kind.CREDIT, REPLY_STREAM, call_id, 0, None, encode(window)))


async def _close_producer(items: Items) -> None:
    """Close a generator or stream that was abandoned before its end. Nothing else closes it in time."""
    if isinstance(items, Generator):
        items.close()
    elif isinstance(items, AsyncIterable) and hasattr(items, "aclose"):
        await items.aclose()
