"""Moves the running calls and streams of a client to the client's next node: make before break.

A leaving client names its next connection. For each of its calls, in either direction, this node then:

1. *detaches* the call from its task, as a `CallRelay`;
2. asks the member at the call's other end whether it can follow, and reserves the relay at the next node;
3. sends both ends a *marker* behind its last item. Each end *echoes* it behind its own last item, and sends its further
   frames to the next node, which buffers them;
4. sends the relay's counts and queued frames to the next node, which goes on with them.

So both ends keep their ids, counts and windows, and nothing is sent twice. Until step 3 nothing has changed for them,
and a call stays here if a member does not reply. If two neighbouring relays move at once, their markers cross, and
each counts as the other's echo. A relay whose serving client has finished moves to the caller's node.
Wire format: spec 0001, section 6.5, and spec 0002, section 6.5.1.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from fdn.calls.stream_calls import StreamCaller
from fdn.errors import DeadlineExceeded, Error, Unreachable
from fdn.forwarding.call_ends import CallEnds, marker
from fdn.forwarding.call_relay import CallRelay, Leg, LegState, is_from_caller
from fdn.forwarding.client_notices import CALL_MOVE
from fdn.forwarding.client_probe import ClientProbe
from fdn.handlers.stream_flow_control import Window
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel_all
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("CallMoves",)

_POLL_S: Final = 0.05  # between two searches for calls to move; most calls end sooner by themselves
_DRAIN_POLL_S: Final = 0.005
_REPLY_S: Final = 1.0  # the wait for a member's reply before step 3, after which the move begins again
_EARLY_WINDOWS: Final = 8  # a reservation buffers this many windows of frames
_EARLY_FRAMES_MIN: Final = 64
_NEXT: Final = int(MetaKey.NEXT)
# A leg's place in the table: whether it leads to the caller, its client's session or None, and its call id.
_Key = tuple[bool, Origin | None, int]


class _Follow(msgspec.Struct, tag="follow"):
    """Asks whether a member could send the frames of a call to the member `node`."""

    call_id: int
    is_callee: bool
    node: str
    target: str


class _Reserve(msgspec.Struct, tag="reserve"):
    """Asks a member to buffer the frames of a relay. `client`, `epoch` and `key` name the client's connection there."""

    target: str
    left_s: float
    window: Window
    caller: LegState
    callee: LegState
    client: str = ""
    epoch: int = 0
    key: bytes = b""


class _Commit(msgspec.Struct, tag="commit"):
    """The final state of a reserved relay, and the number of its queued frames."""

    caller: LegState
    callee: LegState
    frames: int


class _Abort(msgspec.Struct, tag="abort"):
    """Ends a reservation. With `has_begun`, the ends may have switched, and the call fails."""

    has_begun: bool


class _Reply(msgspec.Struct, tag="answer"):
    ok: bool


_decode = msgspec.msgpack.Decoder(_Follow | _Reserve | _Commit | _Abort | _Reply).decode
_decode_next = msgspec.msgpack.Decoder(tuple[str, int]).decode


class _Entry:
    """A relay at this node.

    Attributes:
        service: The name under which its serving client has registered the target.
        keys: Its places in the table of legs.
        cleanups: Called when it leaves this node.
        source: The former node and the move's id, while the relay is only reserved.
        early: The frames that the ends have sent to the reservation.
        window: The former node's window, which bounds those frames.
        early_left: The frames and bytes that `early` may still take.
        commit: The former node's final state, while some of its frames are missing.
        changed: Set after each frame, for that task.
    """

    def __init__(self, relay: CallRelay, service_of: Callable[[str, str], str]) -> None:
        self.relay = relay
        callee = relay.callee.origin
        self.service = relay.target if callee is None else service_of(callee.peer, relay.target)
        self.keys: list[_Key] = []
        self.cleanups: list[Callable[[], object]] = []
        self.source: tuple[str, int] | None = None
        self.early: list[tuple[Origin, Envelope]] = []
        self.window: Window = (0, 0)
        self.early_left: Window = (0, 0)
        self.commit: _Commit | None = None
        self.is_moving = False
        self.changed = asyncio.Event()

    @property
    def client_leg(self) -> Leg:
        return self.relay.callee if self.relay.caller.state.node else self.relay.caller


class CallMoves:
    """The relays of one node, and its part in each move: as the former node, the next node, or the other end.

    Args:
        occupy: Counts a running call of a serving client, and returns the function that ends the count.
        service_of: Takes a client's id and one of its targets. Returns the name of the target's service.
        relays_max: The number of relays above which this node reserves none.

    Attributes:
        check_access: Takes a peer's id, an action and a name. Returns the denial, or None.
        explicit_denial: As `check_access`, but only a deny rule counts, and not a missing allow rule.
    """

    def __init__(
        self,
        node: str,
        ends: CallEnds,
        streams: StreamCaller,
        sessions: Collection[Session],
        probe: ClientProbe,
        occupy: Callable[[Session, str], Callable[[], None]],
        service_of: Callable[[str, str], str],
        relays_max: int,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.check_access: Callable[[str, str, str], Error | None] = lambda peer, act, name: None
        self.explicit_denial: Callable[[str, str, str], Error | None] = self.check_access
        self._node = node
        self._ends = ends
        self._streams = streams
        self._sessions = sessions
        self._probe = probe
        self._occupy = occupy
        self._service_of = service_of
        self._relays_max = relays_max
        self._loop = loop
        self._entries: dict[_Entry, None] = {}
        self._legs: dict[_Key, _Entry] = {}
        self._reserved: dict[tuple[str, int], _Entry] = {}  # by `_Entry.source`
        self._next: dict[Session, tuple[str, int]] = {}  # each leaving client's next node, and its epoch there
        self._replies: dict[tuple[str, int], asyncio.Future[bool]] = {}  # by member and request id
        self._is_draining = False
        self._poller: asyncio.Task[None] | None = None
        self._tasks = TaskSet("fdn-call-moves")
        self._echoes = TaskSet("fdn-call-moves")

    @property
    def count(self) -> int:
        """The number of calls that still need this node."""
        return len(self._entries) + len(self._echoes)

    def begin_drain(self) -> None:
        """Also move the replies that finished clients have left here."""
        self._is_draining = True
        self._start_polling()

    async def drain(self) -> None:
        while self.count:  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_S)

    async def close(self) -> None:
        """Fail the calls that have not moved."""
        self._is_draining = False
        await cancel_all(*self._tasks, *self._echoes)
        for entry in list(self._entries):
            message = f"node {self._node} has stopped during the call of {entry.relay.target}"
            self._give_up(entry, Unreachable(message, hint="call again through a running node"))
        await cancel_all(*self._tasks)

    def session_closed(self, session: Session) -> None:
        """Fail the calls of a client that is gone. The replies that a leaving client has finished go on."""
        if self._next.pop(session, None) is not None:
            self._adopt(self._ends.detach((), takes_finished=True, tasks=self._tasks))
        error = Unreachable(f"client {session.peer} is gone", hint="call again")
        for entry in list(self._entries):
            if (leg := entry.client_leg).origin is session and not leg.has_switched:
                self._fail(entry, leg, error, is_withdrawn=leg is entry.relay.caller)

    def recheck_access(self) -> None:
        """After a change of the access rules, end the calls that they do not allow."""
        for entry in list(self._entries):
            if (denied := self._denial(entry)) is not None:
                self._fail(entry, entry.client_leg, denied, is_withdrawn=entry.client_leg is entry.relay.caller)

    def on_peer_lost(self, node: str, error: Error) -> None:
        """Fail the calls that need a lost member."""
        for (member, _), reply in self._replies.items():
            if member == node and not reply.done():
                reply.set_result(False)
        for entry in list(self._entries):
            if entry.source is not None and entry.source[0] == node:
                self._give_up(entry, error)
            elif entry.source is None:
                for leg in entry.relay.legs:
                    if leg.state.node == node and not leg.has_switched:
                        self._fail(entry, leg, error)

    # -- received envelopes

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client that names its next connection, or a member's step in a move."""
        if not isinstance(origin, Session) or origin.channel is not Channel.DATA:
            return
        self._streams.moves = self
        try:
            message = _decode_next(envelope.body) if origin.is_client else _decode(envelope.body)
        except ValueError, RecursionError:
            origin.listener.count_unexpected(origin.source, 1)
            return
        source = origin.peer, envelope.id
        match message:
            case tuple():
                self._next[origin] = message
                self._start_polling()
            case _Follow():
                self._notify(*source, _Reply(self._can_follow(origin.peer, message)))
            case _Reserve():
                self._notify(*source, _Reply(self._reserve(source, message)))
            case _Commit() if source in self._reserved:
                self._reserved[source].commit = message
                self._resume_if_complete(self._reserved[source])
            case _Commit():
                self._notify(*source, _Reply(False))
            case _Abort(has_begun=True) if source in self._reserved:
                self._give_up(self._reserved[source], _failed_move(self._reserved[source]))
            case _Abort() if source in self._reserved:
                self._remove(self._reserved[source])
            case _Reply() if source in self._replies and not self._replies[source].done():
                self._replies[source].set_result(message.ok)

    def on_frame(self, origin: Origin, frame: Envelope) -> bool:
        """Handle a frame of a relay, or a marker. Return False for any other frame."""
        if not self._entries and frame.kind != Kind.END:
            return False
        from_caller = is_from_caller(frame)
        if not origin.is_client and (entry := self._reserved.get((origin.peer, frame.id))) is not None:
            (entry.relay.callee if from_caller else entry.relay.caller).put(frame.kind, frame.to, frame.body)
            self._resume_if_complete(entry)
            return True
        entry = self._legs.get((from_caller, origin if origin.is_client else None, frame.id))
        next_node = frame.meta.get(_NEXT) if frame.kind == Kind.END and frame.meta else None
        if entry is None:
            if next_node and isinstance(next_node, str) and not origin.is_client:
                self._echo(self._ends.redirect(origin.peer, frame.id, next_node, is_callee=from_caller), frame)
            return next_node is not None
        leg = entry.relay.caller if from_caller else entry.relay.callee
        if entry.source is not None:
            self._buffer(entry, origin, frame)
        elif not origin.is_client and origin.peer != leg.state.node:
            return False
        elif next_node is None:
            entry.relay.on_frame(leg, frame)
        else:
            self._on_marker(entry, leg, frame, next_node)
        entry.changed.set()
        return True

    def _on_marker(self, entry: _Entry, leg: Leg, frame: Envelope, next_node: object) -> None:
        """Handle the echo of a leg's end, or the marker of a neighbouring relay."""
        leg.has_switched = entry.relay.is_frozen
        if next_node and isinstance(next_node, str) and leg.state.node:
            if not entry.relay.is_frozen:
                with contextlib.suppress(Unreachable):
                    self._echo(leg.open_outlet(), frame)
            leg.state.node = next_node
            leg.origin = self._ends.member(next_node)
            leg.outlet = None

    def _echo(self, outlet: Outlet | None, received: Envelope) -> None:
        echo = marker(received.id, "", to_callee=not is_from_caller(received))
        if outlet is not None and not outlet.try_send(echo):
            self._echoes.spawn(_send_or_drop(outlet, echo))

    def _can_follow(self, former: str, request: _Follow) -> bool:
        if not self._ends.is_member(request.node):
            return False
        if request.is_callee and request.node != self._node and self.check_access(request.node, "call", request.target):
            return False
        is_relayed = (request.is_callee, None, request.call_id) in self._legs
        return is_relayed or self._ends.has_call(former, request.call_id, is_callee=request.is_callee)

    # -- as the next node

    def _reserve(self, source: tuple[str, int], request: _Reserve) -> bool:
        """Add a frozen relay. Its client must have the same id and key here as at the former node."""
        named = request.client, request.epoch, request.key, Channel.DATA
        session = next(
            (it for it in self._sessions if (it.peer, it.hello.epoch, it.key or b"", it.channel) == named), None
        )
        legs = []
        for state in (request.caller, request.callee):
            is_known = (
                self._ends.is_member(state.node) if state.node else session is not None and session not in self._next
            )
            if not is_known and not state.is_over:
                return False
            legs.append(Leg(state, self._ends.member(state.node) if state.node else session))
        ends_at = self._loop.time() + request.left_s
        relay = self._ends.make_relay(request.target, legs[0], legs[1], ends_at, self._tasks)
        entry = _Entry(relay, self._service_of)
        is_taken = source in self._reserved or any(key in self._legs for key in _keys_of(entry.relay))
        if is_taken or len(self._entries) >= self._relays_max or self._denial(entry) is not None:
            return False
        entry.relay.is_frozen = True
        entry.source = source
        entry.window = request.window
        entry.early_left = _EARLY_WINDOWS * request.window[0] + _EARLY_FRAMES_MIN, _EARLY_WINDOWS * request.window[1]
        self._reserved[source] = entry
        self._add(entry)
        return True

    def _buffer(self, entry: _Entry, origin: Origin, frame: Envelope) -> None:
        """Keep a frame until the relay has arrived. A large item counts as one window."""
        frames, size = entry.early_left
        if frames <= 0 or size <= 0:
            self._give_up(entry, _failed_move(entry))
        else:
            entry.early_left = frames - 1, size - min(len(frame.body), entry.window[1])
            entry.early.append((origin, frame))

    def _resume_if_complete(self, entry: _Entry) -> None:
        relay, commit = entry.relay, entry.commit
        if entry.source is None or commit is None or sum(len(it.frames) for it in relay.legs) < commit.frames:
            return
        self._notify(*entry.source, _Reply(True))
        del self._reserved[entry.source]
        entry.source = entry.commit = None
        for leg, state in zip(relay.legs, (commit.caller, commit.callee), strict=True):
            leg.state = state
            if state.node:  # the member may have changed, if its own relay has moved meanwhile
                leg.origin = self._ends.member(state.node)
        early, entry.early = entry.early, []
        relay.is_frozen = False
        for origin, frame in early:
            self.on_frame(origin, frame)
        relay.grant_all()
        relay.flush()
        self._start_polling()

    def _denial(self, entry: _Entry) -> Error | None:
        leg, target = entry.client_leg, entry.relay.target
        if leg.origin is None:
            return None
        if leg is entry.relay.caller:
            return self.check_access(leg.origin.peer, "call", target)
        client, service = leg.origin.peer, entry.service
        denied = self.check_access(client, "serve", service) or self.explicit_denial(client, "serve", target)
        return denied or self.check_access(self._node, "serve", service)

    # -- as the former node

    def _start_polling(self) -> None:
        if self._poller is None or self._poller.done():
            self._poller = self._tasks.spawn(self._poll())

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self._adopt(self._ends.detach(self._next, takes_finished=self._is_draining, tasks=self._tasks))
            for entry in list(self._entries):
                if entry.source is None and not entry.is_moving and (goal := self._goal_of(entry)) is not None:
                    entry.is_moving = True
                    self._tasks.spawn(self._move(entry, *goal))
            if not self._next and not (self._is_draining and self._entries):
                return

    def _adopt(self, relays: list[CallRelay]) -> None:
        for relay in relays:
            self._streams.moves = self
            self._add(_Entry(relay, self._service_of))
        for relay in relays:
            relay.grant_all()
            relay.flush()

    def _goal_of(self, entry: _Entry) -> tuple[str, int] | None:
        """Return the relay's next node and the client's epoch there, or None if the relay stays."""
        leg, caller = entry.client_leg, entry.relay.caller.state
        goal = None
        if leg.state.is_over:
            goal = (caller.node, 0) if self._is_draining else None
        elif isinstance(leg.origin, Session):
            goal = self._next.get(leg.origin)
        return None if goal is None or goal[0] == self._node or caller.is_over else goal

    async def _move(self, entry: _Entry, node: str, epoch: int) -> None:
        relay, number = entry.relay, self._streams.next_id()
        is_moved = False
        try:
            if not await self._prepare(entry, node, epoch, number):
                return
            relay.is_frozen = True
            ends = [(leg, leg.open_outlet()) for leg in relay.legs if not leg.state.is_over]
            # The reply is False if the next node is lost meanwhile.
            reply = self._replies[node, number] = self._loop.create_future()
            reply.add_done_callback(lambda _: entry.changed.set())
            for leg, outlet in ends:
                value = node if leg.state.node else epoch
                await _send_or_drop(outlet, marker(leg.state.call_id, value, to_callee=leg is relay.callee))
            while not reply.done() and not all(it.has_switched or it.state.is_over for it in relay.legs):
                entry.changed.clear()
                await entry.changed.wait()
            if not reply.done():
                await self._send_state(entry, node, number)
                is_moved = await reply
        except Error:
            pass  # the next node is lost, or cannot take a frame
        finally:
            self._replies.pop((node, number), None)
            entry.is_moving = False
            if is_moved:
                self._remove(entry)
            else:
                self._notify(node, number, _Abort(relay.is_frozen))
                if relay.is_frozen:
                    self._give_up(entry, _failed_move(entry))

    async def _prepare(self, entry: _Entry, node: str, epoch: int, number: int) -> bool:
        """Return whether the other end can follow, and the next node has reserved the relay."""
        relay, client = entry.relay, entry.client_leg
        far = relay.other(client)
        follow = _Follow(far.state.call_id, far is relay.callee, node, relay.target)
        if far.state.node == self._node and not far.state.is_over:
            if not self._can_follow(self._node, follow):
                return False
        elif not far.state.is_over and not await self._request(far.state.node, self._streams.next_id(), follow):
            return False
        left_s = relay.ends_at - self._loop.time()
        request = _Reserve(relay.target, left_s, self._streams.window, relay.caller.state, relay.callee.state)
        if isinstance(session := client.origin, Session) and not client.state.is_over:
            request.client = session.peer
            request.epoch = epoch
            request.key = session.key or b""
        if entry not in self._entries or not await self._request(node, number, request):
            return False
        return entry in self._entries and not relay.caller.state.is_over

    async def _send_state(self, entry: _Entry, node: str, number: int) -> None:
        relay, member = entry.relay, self._ends.member(node)
        frames = [frame for leg in relay.legs for frame in leg.frames]
        self._notify(node, number, _Commit(relay.caller.state, relay.callee.state, len(frames)))
        outlet = member.outlet()
        for queued in frames:
            frame = Envelope(queued.kind, queued.to, number, 0, None, queued.body)
            if frame.kind not in (Kind.ITEM, Kind.END):
                member.reply(frame)
                continue
            while not outlet.try_send(frame):
                await outlet.wait_capacity()

    async def _request(self, node: str, number: int, request: _Follow | _Reserve) -> bool:
        reply = self._replies[node, number] = self._loop.create_future()
        try:
            self._notify(node, number, request)
            await asyncio.wait([reply], timeout=_REPLY_S)
        finally:
            del self._replies[node, number]
        return reply.done() and reply.result()

    def _notify(self, node: str, number: int, message: msgspec.Struct) -> None:
        body = msgspec.Raw(msgspec.msgpack.encode(message))
        self._ends.member(node).reply(Envelope(Kind.CORE, CALL_MOVE, number, 0, None, body))

    # -- the table

    def _add(self, entry: _Entry) -> None:
        relay, client = entry.relay, entry.client_leg
        self._entries[entry] = None
        entry.keys = _keys_of(relay)
        self._legs |= dict.fromkeys(entry.keys, entry)
        relay.on_end = functools.partial(self._remove, entry)
        late = DeadlineExceeded(f"{relay.target} has not ended before the deadline", hint="allow more time")
        entry.cleanups.append(self._loop.call_at(relay.ends_at, self._fail, entry, relay.caller, late).cancel)
        if isinstance(session := client.origin, Session) and not client.state.is_over:
            self._probe.watch(session)
            entry.cleanups.append(functools.partial(self._probe.release, session))
            if client is relay.callee:
                entry.cleanups.append(self._occupy(session, relay.target))

    def _remove(self, entry: _Entry) -> None:
        if entry not in self._entries:
            return
        del self._entries[entry]
        if entry.source is not None:
            del self._reserved[entry.source]
            entry.source = None
        for key in entry.keys:
            if self._legs.get(key) is entry:
                del self._legs[key]
        for cleanup in entry.cleanups:
            cleanup()

    def _fail(self, entry: _Entry, leg: Leg, error: Error, is_withdrawn: bool = False) -> None:
        if entry.source is not None:
            self._give_up(entry, error)
        else:
            entry.relay.fail(leg, error, is_withdrawn=is_withdrawn)
            entry.changed.set()

    def _give_up(self, entry: _Entry, error: Error) -> None:
        """Remove a relay at once, and tell both ends."""
        self._remove(entry)
        entry.relay.is_frozen = False
        entry.relay.fail(entry.relay.caller, error)
        entry.relay.flush()


def _keys_of(relay: CallRelay) -> list[_Key]:
    legs = (it for it in relay.legs if it.state.node or it.origin is not None)
    return [(it is relay.caller, None if it.state.node else it.origin, it.state.call_id) for it in legs]


def _failed_move(entry: _Entry) -> Unreachable:
    return Unreachable(f"the call of {entry.relay.target} was lost on its way to another node", hint="call again")


async def _send_or_drop(outlet: Outlet, frame: Envelope) -> None:
    """Send a marker or an echo. The loss of its receiver is reported separately."""
    with contextlib.suppress(Unreachable):
        while not outlet.try_send(frame):
            await outlet.wait_capacity()
