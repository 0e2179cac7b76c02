"""The call gateway: it forwards a client's calls and casts to any node of the cluster.

A client's CALL or CAST is made again by this node, balanced like its own, with the client's deadline, trace and
headers. Payloads and the items of streams pass through as they are, each stream within the windows of both sides.
A call of an actor has one answer, so it goes on as a plain call.

A cast waits for room without a timeout, and keeps its batch's credit meanwhile, which slows its client down.
The node logs a cast that it must drop. It sends no ERROR, because that would make a released client's `flush` raise.

A call belongs to the session that it came in on, and not to the client's id: a client chooses its own id, so two may
have the same.
"""

import asyncio
import collections
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.client_probe import ClientProbe
from fdn.calls.relay import relay
from fdn.calls.retry import Retries, Retry
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import BadRequest, DeadlineExceeded, Denied, Error, Overloaded, Unreachable, to_wire
from fdn.handlers.jobs import STREAMED
from fdn.handlers.request_items import RequestItems, announces_items, receive_items, take_item
from fdn.handlers.stream_flow import REPLY_STREAM, StreamReceiver, StreamSender, Window, read_window
from fdn.messages.observers import observed
from fdn.messages.payloads import encode
from fdn.parts import DATA_REQUESTS, MEMBERS_ONLY
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions, options_from_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.context import forwarded_scope, patient_scope, scope_var
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("Gateway",)

_raw = msgspec.msgpack.Decoder(msgspec.Raw)
_TRIES_MAX = 3  # at nodes that are about to stop


class _Forwarded:
    """One CALL of a client.

    Attributes:
        sender: Of the streamed reply.
        incoming: The request stream, or None.
        watched: Whether the client is probed as long as this is under way.
    """

    __slots__ = ("_ticket", "envelope", "incoming", "origin", "sender", "task", "watched")

    def __init__(self, origin: Origin, envelope: Envelope) -> None:
        self.origin = origin
        self.envelope = envelope
        self._ticket: Ticket | None = None
        self.sender: StreamSender
        self.incoming: StreamReceiver | None = None
        self.watched = False
        self.task: asyncio.Task[None]

    def hold(self, ticket: Ticket) -> None:
        """Keep the credit of its batch until `release`."""
        ticket.held += 1
        self._ticket = ticket

    def release(self) -> None:
        """Release the batch's credit. Idempotent."""
        ticket, self._ticket = self._ticket, None
        if ticket is not None:
            ticket.release()


class Gateway:
    """Forwards for clients; at most `calls.in_flight_max` calls at once, and `calls.client_calls_max` for one.

    Casts count apart from calls, up to `calls.in_flight_max`, so that a stuck service blocks no other client's calls.

    Attributes:
        dropped: Casts past their bound.
        overruns: Items of clients' request streams past what was granted.
    """

    def __init__(
        self,
        caller: Caller,
        streams: StreamCaller,
        probe: ClientProbe,
        node: str,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        load: Callable[[str], Awaitable[Any]],
    ) -> None:
        self._caller = caller
        self._load = load
        self._cast = observed(caller.observer, "cast.out", caller.cast)
        self._cast_with = observed(caller.observer, "cast.out", caller.cast_with)
        self._streams = streams
        self._probe = probe
        self._node = node
        self._loop = loop
        self._in_flight_max = settings.calls.in_flight_max
        self._client_max = settings.calls.client_calls_max
        self._owner_max = max(1, self._in_flight_max // 2)  # a client that connects often leaves room for others
        self._by_client: collections.Counter[Origin] = collections.Counter()
        self._by_owner: collections.Counter[object] = collections.Counter()  # one owner may have several connections
        self._default_timeout_s = settings.calls.timeout_s
        self._retries = Retries(Retry(settings.calls.retries), loop.time())
        self._window: Window = (settings.calls.stream_window_items, settings.calls.stream_window_bytes)
        self._forwarded: dict[tuple[Origin, int], _Forwarded] = {}
        self._no_options = NO_OPTIONS if settings.data.parallelism > 1 else None
        self._casts: dict[asyncio.Task[None], None] = {}
        self._drops = caller.recorder.drops
        self._n_calls = 0
        self.dropped = 0
        self.overruns = 0

    @property
    def count(self) -> int:
        """Calls and casts of clients under way."""
        return len(self._forwarded) + len(self._casts)

    def forward(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Take a client's CALL or CAST."""
        if envelope.kind != Kind.CALL:
            self._take_cast(envelope, ticket)
            return
        owner = _owner(origin)
        if (
            len(self._forwarded) >= self._in_flight_max
            or self._by_client[origin] >= self._client_max
            or self._by_owner[owner] >= self._owner_max
        ):
            self._fail(origin, envelope.id, self._full(origin))
            return
        self._n_calls += 1
        key = (origin, envelope.id)
        if key in self._forwarded:
            self._fail(origin, envelope.id, BadRequest(f"call {envelope.id} is under way", hint="choose another id"))
            return
        forwarded = _Forwarded(origin, envelope)
        self._give_streams(forwarded)
        forwarded.hold(ticket)
        forwarded.task = self._loop.create_task(self._forward(forwarded), name="fdn-gateway")
        self._forwarded[key] = forwarded
        self._by_client[origin] += 1
        self._by_owner[owner] += 1
        forwarded.task.add_done_callback(lambda _: self._done(key))

    def cancel(self, origin: Origin, call_id: int) -> None:
        """The client gave this call up."""
        forwarded = self._forwarded.get((origin, call_id))
        if forwarded is not None:
            forwarded.task.cancel()

    def on_item(self, origin: Origin, envelope: Envelope) -> None:
        """An ITEM, or the END, of a client's request stream."""
        forwarded = self._forwarded.get((origin, envelope.id))
        if forwarded is None or forwarded.incoming is None:
            return
        if not take_item(forwarded.incoming, envelope):
            self.overruns += 1
            overrun = BadRequest("more was sent than granted", hint="keep to CREDIT")
            forwarded.incoming.end(overrun, at_once=True)
            self._fail(origin, envelope.id, overrun)
            forwarded.task.cancel()

    def on_credit(self, origin: Origin, envelope: Envelope) -> None:
        """A client's CREDIT for a streamed reply."""
        forwarded = self._forwarded.get((origin, envelope.id))
        window = read_window(envelope.body)
        if forwarded is not None and window is not None:
            forwarded.sender.grant(window)

    def session_closed(self, session: Session) -> None:
        """Cancel the calls of a client whose session has ended. Its casts continue, because they have no waiting
        caller.
        """
        for key in [key for key in self._forwarded if key[0] is session]:
            self._forwarded[key].task.cancel()

    def judge_again(self, object_to: Callable[[str, str, str], Error | None]) -> None:
        """Other rules are in force now: end the calls, and so the streams, that clients may not make any more."""
        for (origin, number), forwarded in list(self._forwarded.items()):
            target = forwarded.envelope.to.partition("@")[0]
            if forwarded.envelope.to not in DATA_REQUESTS and (denied := object_to(origin.peer, "call", target)):
                forwarded.task.cancel()
                self._fail(origin, number, denied)

    async def drain(self) -> None:
        """Return when nothing is under way; bound it with a timeout."""
        while tasks := self._tasks():
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Give up everything under way."""
        tasks = self._tasks()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _tasks(self) -> list[asyncio.Task[None]]:
        return [*(forwarded.task for forwarded in self._forwarded.values()), *self._casts]

    def _take_cast(self, envelope: Envelope, ticket: Ticket) -> None:
        if len(self._casts) >= self._in_flight_max:
            self.dropped += 1
            self._drops.report("cast", envelope.to, f"{len(self._casts)} casts of clients wait (calls.in_flight_max)")
            return

        def on_done(task: asyncio.Task[None]) -> None:
            del self._casts[task]
            ticket.release()
            if reason := "the node has stopped" if task.cancelled() else task.exception():
                self._drops.report("cast", envelope.to, reason)

        ticket.held += 1
        task = self._loop.create_task(self._forward_cast(envelope), name="fdn-gateway")
        self._casts[task] = None
        task.add_done_callback(on_done)

    async def _forward_cast(self, envelope: Envelope) -> None:
        _check_public(envelope.to)
        scope_var.set(patient_scope(envelope.meta, envelope.deadline_ms, self._loop.time()))
        options = options_from_wire(envelope.meta) or self._no_options
        if options is None:
            await self._cast(envelope.to, envelope.body)
        else:
            await self._cast_with(envelope.to, envelope.body, options)

    def _full(self, origin: Origin) -> Overloaded:
        count, whose, bound = self._owner_max, "clients of one name", "half of calls.in_flight_max"
        if len(self._forwarded) >= self._in_flight_max:
            count, whose, bound = self._in_flight_max, "clients", "calls.in_flight_max"
        elif self._by_client[origin] >= self._client_max:
            count, whose, bound = self._client_max, "this client", "calls.client_calls_max"
        return Overloaded(
            f"node {self._node} forwards {count} calls of {whose} ({bound})",
            hint="use another node as well, or make fewer at once",
        )

    def _give_streams(self, forwarded: _Forwarded) -> None:
        origin, envelope = forwarded.origin, forwarded.envelope
        window = read_window((envelope.meta or {}).get(MetaKey.WINDOW))
        forwarded.sender = StreamSender(REPLY_STREAM, envelope.id, origin.outlet(), window, self._loop)
        if announces_items(envelope):
            forwarded.incoming = receive_items(origin, envelope.id, self._window, self._loop)
        if (window is not None or forwarded.incoming is not None) and isinstance(origin, Session):
            forwarded.watched = True  # its stream may be silent for as long as it grants, or sends, nothing
            self._probe.watch(origin)

    def _done(self, key: tuple[Origin, int]) -> None:
        forwarded = self._forwarded.pop(key)
        forwarded.release()  # a task that is cancelled before its first step has not
        self._by_client[forwarded.origin] -= 1
        if not self._by_client[forwarded.origin]:
            del self._by_client[forwarded.origin]
        owner = _owner(forwarded.origin)
        self._by_owner[owner] -= 1
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        if forwarded.watched and isinstance(forwarded.origin, Session):
            self._probe.release(forwarded.origin)

    async def _forward(self, forwarded: _Forwarded) -> None:
        forwarded.release()
        envelope, sender = forwarded.envelope, forwarded.sender
        timeout_s = envelope.deadline_ms / 1000 or self._default_timeout_s
        scope_var.set(forwarded_scope(envelope.meta, self._loop.time() + timeout_s))
        options = options_from_wire(envelope.meta) or self._no_options
        try:
            _check_public(envelope.to)
            self._caller.check_ready(envelope.to)  # the stop would cut new work off; a refusal is safe to repeat
            if envelope.to in DATA_REQUESTS:
                answer = await self._ask_part(forwarded, sender, timeout_s)
            elif options is self._no_options and self._is_plain(forwarded):
                answer = await self._caller.call(envelope.to, envelope.body, timeout_s, _raw, None, options)
            else:
                answer = await self._call(forwarded, sender, timeout_s, options)
        except Error as error:
            kind, answer = Kind.ERROR, encode(to_wire(error, node=self._node))
        else:
            kind = Kind.REPLY
        if answer is not STREAMED:
            await self._answer(forwarded.origin, Envelope(kind, "", envelope.id, 0, None, answer))

    def _is_plain(self, forwarded: _Forwarded) -> bool:
        """Whether a call needs neither streams nor the watch over an attempt that has a retry."""
        meta = forwarded.envelope.meta or {}
        is_special = forwarded.incoming is not None or MetaKey.WINDOW in meta or meta.get(MetaKey.RETRIES)
        return not is_special and self._caller.relays_plainly(forwarded.envelope.to)

    async def _answer(self, origin: Origin, answer: Envelope) -> None:
        """Waits where another stream keeps the client's queue full."""
        outlet = origin.outlet()
        with contextlib.suppress(Unreachable):  # the client is then gone
            try:
                while not outlet.try_send(answer):
                    await outlet.wait_room()
            except BadRequest as too_large:
                self._fail(origin, answer.id, too_large)

    async def _ask_part(self, forwarded: _Forwarded, sender: StreamSender, timeout_s: float) -> object:
        """Answer a system request with large values. The part checks the permission."""
        envelope = forwarded.envelope
        try:
            async with asyncio.timeout(timeout_s):
                part = await self._load("client_workers")
                return await part.answer_on_data(forwarded.origin.peer, envelope, forwarded.incoming, sender)
        except TimeoutError:
            raise DeadlineExceeded(f"{envelope.to} has not ended within {timeout_s:g} s") from None

    async def _call(
        self, forwarded: _Forwarded, sender: StreamSender, timeout_s: float, options: SendOptions | None
    ) -> object:
        envelope, incoming = forwarded.envelope, forwarded.incoming
        tried: list[str] = []
        while True:
            call: OpenCall | None = None
            try:
                items = None if incoming is None else RequestItems(incoming, _raw)
                call = await self._streams.open(envelope.to, envelope.body, items, timeout_s, tried, options)
                if incoming is not None:
                    incoming.open()
                has_retry = incoming is None and (envelope.meta or {}).get(MetaKey.RETRIES)
                begin = self._caller.attempts.begin
                with begin(call.node, envelope.to, options) if has_retry else contextlib.nullcontext():
                    return await relay(call, sender, timeout_s, lambda error: encode(to_wire(error, node=self._node)))
            except Error as error:
                tried.append("" if call is None else call.node)
                if error.facts.get("not_begun") and incoming is None and len(tried) < _TRIES_MAX:
                    continue  # that node went away just then, and surely has not done it
                pause = None
                if incoming is None:
                    calls, now = self._n_calls, self._loop.time()
                    pause = self._retries.pause_before(tried, error, None, calls, now, self._caller.rng)
                if pause is None:
                    raise
                await self._caller.pause(pause)

    def _fail(self, origin: Origin, call_id: int, error: Error) -> None:
        origin.answer(Envelope(Kind.ERROR, "", call_id, 0, None, encode(to_wire(error, node=self._node))))


def _check_public(target: str) -> None:
    if target.startswith(MEMBERS_ONLY):
        raise Denied(f"only members may call {target}", hint="call the public name of the service")


def _owner(origin: Origin) -> object:
    return origin.owner if isinstance(origin, Session) else origin.peer
