"""A running call between a client and a member, in a form that can move to another node: no task holds its state.

A relay has two *legs*, one to the caller and one to the callee. Each leg has its own call id and its own windows. A
frame waits in the queue of the leg that it goes to, and the relay grants credit only for the items that it has passed
on. `fdn.forwarding.call_moves` moves relays. Wire format: spec 0001, sections 4.6 and 6.5.
"""

import collections
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from fdn.errors import BadRequest, Error, Unreachable, may_have_run, to_wire
from fdn.handlers.request_stream import WITHDRAWN
from fdn.handlers.stream_flow_control import REPLY_STREAM, REQUEST_STREAM, Window, read_window
from fdn.messages.payloads import encode, received_form
from fdn.runtime.data.data_plane import Origin
from fdn.runtime.data.outlets import Outlet
from fdn.scopes.background import TaskSet
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import NIL, Envelope, Kind, MetaKey

__all__ = ("CallRelay", "Leg", "LegState", "RelayHost", "error_body", "is_from_caller")

_COPIED_BYTES_MAX: Final = 16 * 1024  # a small body is copied, or it would keep its whole batch alive
_INSTANCE: Final = int(MetaKey.INSTANCE)
_REFRAMED_BYTES: Final = 4  # a transport may add this many bytes to a large item after its sender has counted it


def is_from_caller(frame: Envelope) -> bool:
    """Return whether a frame of an open call goes from the caller to the callee."""
    if frame.kind == Kind.CREDIT:
        return frame.to == REPLY_STREAM
    return frame.kind == Kind.CANCEL or frame.to == REQUEST_STREAM


def error_body(error: BaseException, node: str) -> Body:
    """Return the body of an ERROR or END, as it would arrive."""
    return received_form(encode(to_wire(error, node=node)))


class LegState(msgspec.Struct):
    """What moves of a leg, besides its queued frames. The windows are totals since the CALL.

    Attributes:
        node: The id of the member at the leg's end. Empty for the client.
        credit: The items that the leg's end has granted.
        granted: The items that the relay has granted. None if the leg's end sends no stream.
        is_over: Whether the leg's end has ended the call, or is lost.
        instance: The id of the serving instance, until the first frame of the reply has told it to the caller.
    """

    node: str
    call_id: int
    sent: Window = (0, 0)
    credit: Window = (0, 0)
    received: Window = (0, 0)
    granted: Window | None = None
    is_over: bool = False
    instance: str = ""


class RelayHost(NamedTuple):
    """What a relay needs of its node.

    Attributes:
        window: The items and bytes that a relay buffers for each direction.
        address_of: Returns the text that addresses an instance.
    """

    node: str
    window: Window
    address_of: Callable[[str], str]
    tasks: TaskSet


class Leg:
    """One side of a relay.

    Attributes:
        origin: The route to the leg's end. None if that end had finished before the relay came to this node.
        outlet: Carries the leg's items in order. None before its first use.
        queued: The number and the bytes of the items among `frames`.
        has_switched: Whether the leg's end sends its further frames to the relay's next node.
        is_blocked: Whether a frame is being sent, or waits for space in the outlet.
    """

    def __init__(self, state: LegState, origin: Origin | None, outlet: Outlet | None = None) -> None:
        self.state = state
        self.origin = origin
        self.outlet = outlet
        self.frames: collections.deque[Envelope] = collections.deque()
        self.queued: Window = (0, 0)
        self.has_switched = False
        self.is_blocked = False

    def put(self, kind: int, to: str, body: Body) -> None:
        if kind == Kind.ITEM:
            self.queued = _plus(self.queued, 1, len(body))
        self.frames.append(Envelope(kind, to, 0, 0, None, body.copy() if len(body) <= _COPIED_BYTES_MAX else body))

    def clear(self) -> None:
        self.frames.clear()
        self.queued = (0, 0)

    def open_outlet(self) -> Outlet:
        """Return the leg's outlet.

        Raises:
            Unreachable: The leg's end cannot be reached.
        """
        assert self.origin is not None
        self.outlet = self.outlet or self.origin.outlet()
        return self.outlet


class CallRelay:
    """Passes the frames of one call between its two legs, each within its window.

    Attributes:
        is_frozen: Whether the relay only queues frames, because it moves.
        on_end: Called once, when the call's last frame has been passed on.
    """

    def __init__(self, target: str, caller: Leg, callee: Leg, ends_at: float, host: RelayHost) -> None:
        self.target = target
        self.caller = caller
        self.callee = callee
        self.legs = caller, callee
        self.ends_at = ends_at
        self.is_frozen = False
        self.on_end: Callable[[], None] = lambda: None
        self._host = host

    @property
    def is_done(self) -> bool:
        """Whether the call has ended, and no frame waits."""
        return any(it.state.is_over for it in self.legs) and not any(it.frames for it in self.legs)

    def other(self, leg: Leg) -> Leg:
        return self.callee if leg is self.caller else self.caller

    def on_frame(self, leg: Leg, frame: Envelope) -> None:
        """Handle a frame that has arrived on a leg."""
        state, other = leg.state, self.other(leg)
        if state.is_over:
            return
        if other.state.instance and frame.meta and isinstance(instance := frame.meta.get(_INSTANCE), str):
            other.state.instance = (instance or state.node) if state.node else other.state.instance
        if frame.kind == Kind.CREDIT:
            if (window := read_window(frame.body)) is not None:
                state.credit = max(state.credit[0], window[0]), max(state.credit[1], window[1])
        elif frame.kind == Kind.ITEM:
            granted, (items, size) = state.granted or (0, 0), state.received
            if items >= granted[0] or size >= granted[1] + _REFRAMED_BYTES * items:
                self.fail(leg, BadRequest(f"{self.target} was sent more than was granted", hint="keep to CREDIT"))
                return
            state.received = _plus(state.received, 1, len(frame.body))
        elif frame.kind != Kind.END or leg is self.callee:
            state.is_over = True
            leg.clear()
            if frame.kind in (Kind.CANCEL, Kind.ERROR):
                other.clear()
        elif state.granted is None:
            return  # the request stream has ended already
        else:
            state.granted = None
        if frame.kind != Kind.CREDIT and not other.state.is_over:
            other.put(frame.kind, frame.to, frame.body)
        self.flush()

    def fail(self, leg: Leg, error: Error, *, is_withdrawn: bool = False) -> None:
        """End the call because of one leg. The caller gets the error, behind the items if the callee has failed."""
        if self.caller.state.is_over or leg.state.is_over:
            return
        if not self.callee.state.is_over:
            self.callee.clear()
            self.callee.put(Kind.CANCEL, "", WITHDRAWN if is_withdrawn else NIL)
        if leg is self.caller:
            leg.clear()
        has_items = leg is self.callee and leg.state.received[0] > 0
        body = error_body(may_have_run(error), self._host.node)
        self.caller.put(Kind.END if has_items else Kind.ERROR, "", body)
        leg.state.is_over = True
        self.flush()

    def flush(self) -> None:
        """Send what the windows and the outlets allow."""
        for leg in self.legs:
            if not self.is_frozen and not leg.is_blocked:
                self._flush(leg)
        if self.is_done and not self.is_frozen:
            on_end, self.on_end = self.on_end, lambda: None
            on_end()

    def _flush(self, leg: Leg) -> None:
        # An end on this node answers within the send. `is_blocked` keeps that answer from sending the frame again.
        leg.is_blocked = True
        try:
            while leg.frames and self._has_credit(leg):
                if not self._send_first(leg):
                    self._host.tasks.spawn(self._wait_capacity(leg))
                    return
                self._grant(self.other(leg), leg.queued)
        except Error as error:
            self._on_unsendable(leg, error)
        else:
            leg.is_blocked = False

    def _has_credit(self, leg: Leg) -> bool:
        sent, credit = leg.state.sent, leg.state.credit
        return leg.frames[0].kind != Kind.ITEM or (sent[0] < credit[0] and sent[1] < credit[1])

    def _send_first(self, leg: Leg) -> bool:
        first, origin = leg.frames[0], leg.origin
        frame = Envelope(first.kind, first.to, leg.state.call_id, 0, None, first.body)
        if instance := leg.state.instance:
            frame.meta = {_INSTANCE: instance if leg.state.node else self._host.address_of(instance)}
        if origin is None:
            pass
        elif first.kind in (Kind.ITEM, Kind.END) or (first.kind == Kind.REPLY and origin.is_client):
            if not leg.open_outlet().try_send(frame):
                return False
        else:
            origin.reply(frame)
        if leg.frames and leg.frames[0] is first:
            leg.frames.popleft()
            leg.state.instance = ""
            if first.kind == Kind.ITEM:
                leg.queued = _plus(leg.queued, -1, -len(first.body))
                leg.state.sent = _plus(leg.state.sent, 1, len(frame.body))  # the outlet may have removed type notes
        return True

    def grant_all(self) -> None:
        """Send the credit that is due on both legs."""
        for leg in self.legs:
            self._grant(leg, self.other(leg).queued)

    def _grant(self, leg: Leg, queued: Window) -> None:
        """Grant a leg more credit if half a window of its items has been passed on. `queued` are the others."""
        state, (items, size) = leg.state, self._host.window
        if state.granted is None or state.is_over or leg.origin is None or self.is_frozen:
            return
        due = _plus(state.received, items - queued[0], size - queued[1])
        if 2 * (due[0] - state.granted[0]) >= items or 2 * (due[1] - state.granted[1]) >= size:
            state.granted = max(due[0], state.granted[0]), max(due[1], state.granted[1])
            stream = REQUEST_STREAM if leg is self.caller else REPLY_STREAM
            leg.origin.reply(Envelope(Kind.CREDIT, stream, state.call_id, 0, None, encode(state.granted)))

    async def _wait_capacity(self, leg: Leg) -> None:
        outlet = leg.outlet
        try:
            if outlet is not None:
                await outlet.wait_capacity()
        except Unreachable as error:
            if outlet is leg.outlet and not self.is_frozen:
                self._on_unsendable(leg, error)
                return
        leg.is_blocked = False
        self.flush()

    def _on_unsendable(self, leg: Leg, error: Error) -> None:
        leg.clear()
        leg.is_blocked = False
        self.fail(leg, error)
        self.flush()


def _plus(window: Window, items: int, size: int) -> Window:
    return window[0] + items, window[1] + size
