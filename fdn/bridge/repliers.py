"""Serves REP and ROUTER programs: offers them to the cluster as a service, a task's worker or a durable consumer.

The name is offered exactly while a program can accept a request. A request keeps its slot until its reply or its
failure, even after its caller has left. So stale requests cannot pile up, and a late reply is never matched with
another request.

The casts that wait when the last program leaves are the *backlog* of the withdrawn service. They wait for the next
program within the socket's timeout, and precede the casts of the next offer.

A durable event is a request too, and its reply acknowledges it. The bridge is in the group only while a program is
connected. A program that leaves without a reply counts as a crashed consumer, so the group isolates a poison message.

A reply finds its request in one of three ways:

- By id, with `envelope=id`, which is the default for a REP. Only this way allows several open requests.
- By order: without ids, a reply on the socket's own connection belongs to the last request sent there. A disconnection
  with an open request ends all connections, so that a late reply cannot reach the next request.
- By connection: once a reply shows that the dialled program is a ROUTER, each request without an id gets its own
  connection. See `fdn.bridge.request_connections`.

ZeroMQ does not report which connection got a request. The end of a connection therefore fails each request that the
connection may have got, unless another program replies within `_GRACE_S`.
"""

import asyncio
import contextvars
import dataclasses
import itertools
import logging
import math
import random
from typing import Any, Final

from fdn.bridge.bodies import MessageParts, frames_of, within_size_limit
from fdn.bridge.replier_shedding import LoadShedder
from fdn.bridge.request_connections import RequestConnections
from fdn.bridge.sockets import BridgeSocket
from fdn.client.client import Client
from fdn.client.streams import ClientService
from fdn.errors import Overloaded, Unreachable
from fdn.receiving.delivery import DeliveryInterrupted
from fdn.scopes.background import done_within, start_task
from fdn.scopes.context import get_scope

__all__ = ("serve_repliers",)

_log = logging.getLogger(__name__)
_GRACE_S: Final = 1.0
_CLOSING_S: Final = 0.1  # libzmq reports a disconnection before it stops queueing requests for that connection
_POLL_S: Final = 0.01  # a withdrawn service has no signal for the end of its handlers
_CONCURRENCY: Final = {"serve": 64, "work": 1, "subscribe": 1}
_TIMEOUT_S: Final = {"serve": 30.0, "work": 3600.0, "subscribe": 3600.0}
_RETRIES: Final = 3  # the default retries of a task; a program's death counts as a failed run


async def serve_repliers(socket: BridgeSocket, client: Client) -> None:
    """Offer the socket's name until the bridge stops."""
    repliers = _Repliers(socket, client)
    reading = start_task(repliers.read())
    try:
        await socket.run_until_stopped(repliers.consume if socket.options.use == "subscribe" else repliers.offer)
        await repliers.finish_backlog()
    finally:
        reading.cancel()
        repliers.close()


def _is_cast() -> bool:
    """Return whether the running handler has a cast that never expires. Each call has a deadline."""
    scope = get_scope()
    return scope is None or not (scope.deadline_at or scope.inherited_expiry_at)


async def _wait_idle(service: ClientService, earlier: "asyncio.Task[None] | None") -> None:
    """Wait until a withdrawn service has run its casts, and the `earlier` such wait has ended."""
    while service.running or (earlier and not earlier.done()):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)


@dataclasses.dataclass(slots=True)
class _OpenRequest:
    reply: "asyncio.Future[MessageParts]"
    sent_at: float
    deadline_at: float  # of the caller, if that may extend the socket's timeout; otherwise 0.0
    is_overdue: bool = False

    def is_awaited(self, now: float) -> bool:
        """Return whether the caller still waits, within its own deadline."""
        return now < self.deadline_at and not self.reply.done()


class _Repliers:
    """The open requests of one socket, with their slots, timeouts and replies."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._options = options = socket.options
        # A REP echoes any envelope. A ROUTER leaves that to the program's code, which usually expects the envelope of a
        # REQ.
        self._envelope = options.envelope or ("id" if options.kind == "rep" else "empty")
        wanted = options.concurrency or (_CONCURRENCY[options.use] if self._envelope == "id" else 1)
        self._concurrency = min(wanted, options.limit // 2 or 1)  # ZeroMQ may treat a half-full queue as full
        self._timeout_s = options.timeout or _TIMEOUT_S[options.use]
        self._slots = asyncio.Semaphore(self._concurrency)
        # A program that connects may send its reply to the next bridge, whose ids must differ.
        self._numbers = itertools.count(random.getrandbits(62))
        self._open: dict[bytes, _OpenRequest] = {}  # by id
        # one timer, for the oldest request; a timer for each would cost more
        self._timer: asyncio.TimerHandle | None = None
        # The loop time of the last reply from any program.
        self._replied_at = 0.0
        self._shedder = LoadShedder()
        self._connections = RequestConnections(socket, self._on_reply)
        # Whether a reply has shown the dialled program to be a ROUTER. See `_send`.
        self._is_router = False
        self._number = b""  # the id of the last request on the socket's own connection
        self._backlog: asyncio.Task[None] | None = None  # ends when the withdrawn services have no cast left
        self._absent_until: float | None = None  # the end of the backlog's wait for the next program
        self._closing_until = 0.0  # `_CLOSING_S` after the last disconnection
        socket.connections.on_disconnect.append(self._on_disconnect)

    async def offer(self) -> None:
        """Wait for a program, and offer the name until the last program leaves."""
        socket = self._socket
        await socket.until(lambda: socket.is_writable)
        if socket.is_stopping:
            return
        self._absent_until = None
        async with await self._register() as service:
            _log.info("%s offers %s", socket, self._options.name)
            try:
                await socket.run_while(service.wait(), lambda: socket.is_writable)
                if socket.is_stopping:
                    await service.drain()
            finally:
                socket.received += service.dropped
                socket.drops.count += service.dropped  # the client has logged them
        _log.info("%s has withdrawn %s", socket, self._options.name)
        if self._options.use == "serve" and service.running:
            self._backlog = socket.spawn(_wait_idle(service, self._backlog))

    async def consume(self) -> None:
        """Wait for a program, and be a member of the durable group until the last program leaves."""
        socket = self._socket
        options = self._options
        await socket.until(lambda: socket.is_writable)
        if socket.is_stopping:
            return
        events = await self._client.subscribe(
            options.name,
            self._send_event,
            durable=options.queue,
            concurrency=self._concurrency,
            retries=options.retries,
        )
        _log.info("%s has joined the group %s", socket, options.queue)
        await socket.run_while(events.wait_closed(), lambda: socket.is_writable)
        await events.close()
        _log.info("%s has left the group %s", socket, options.queue)

    async def finish_backlog(self) -> None:
        """Wait until the withdrawn services have no cast left."""
        if self._backlog:
            await asyncio.wait([self._backlog])

    async def read(self) -> None:
        """Hand each reply to its request."""
        async for frames in self._socket.messages(lambda: True):
            if self._envelope == "id":
                self._on_reply(frames.pop(0), frames)
            else:
                self._is_router = self._socket.source_type() == "ROUTER"
                self._on_reply(self._number, frames)

    def close(self) -> None:
        """Close the connections of single requests, stop the timer, and give the open events back."""
        if self._timer:
            self._timer.cancel()
        self._connections.close()
        for number in [*self._open] if self._options.use == "subscribe" else ():
            if reply := self._end(number):
                reply.set_exception(DeliveryInterrupted(is_crash=False))

    def _on_reply(self, number: bytes, frames: MessageParts) -> None:
        socket = self._socket
        self._replied_at = socket.loop.time()
        # Remove the empty frame that ends the envelope.
        if self._envelope != "none" and frames and not frames[0]:
            del frames[0]
        if request := self._open.get(number):
            self._shedder.on_reply(request.sent_at, self._replied_at, is_late=request.reply.done())
            if reply := self._end(number):
                reply.set_result(frames)
            else:
                socket.warn("a reply has come after its caller had stopped waiting")
        else:
            socket.received += 1
            socket.drop("this reply is late or surplus, or lacks its envelope; several replies need a --tunnel")

    async def _register(self) -> ClientService:
        """Offer the name as a service, or as a worker for the task of that name."""
        options = self._options
        if options.use == "serve":
            backlog = self._backlog

            async def send_after_backlog(payload: Any = None) -> Any:
                if backlog and not backlog.done() and _is_cast():
                    await asyncio.wait([backlog])
                return await self._send_request(payload)

            handler = send_after_backlog if backlog else self._send_request
            return await self._client.serve(options.name, handler, concurrency=self._concurrency)

        from fdn.app import App  # only a worker needs the code of tasks

        retries = _RETRIES if options.retries is None else options.retries

        @App().task(name=options.name, slots=self._concurrency, retries=retries)
        async def run(*args: Any, **kwargs: Any) -> Any:
            if args and kwargs:
                return await self._send_request({"args": args, "kwargs": kwargs})
            # The payload is the only argument, or else the list of arguments, the keywords, or None.
            return await self._send_request(args[0] if len(args) == 1 else [*args] or kwargs or None)

        return await self._client.work(run)

    def _admit(self) -> None:
        """Refuse a call if the program could not reply before the call's deadline."""
        socket = self._socket
        scope = get_scope()
        if not self._shedder.admits(len(self._open), scope.deadline_at if scope else 0.0, socket.loop.time()):
            socket.warn("the program is overloaded, and requests that would outlive their timeout are refused")
            raise Overloaded(f"the program at {socket} cannot answer in time", hint="raise timeout=, or add programs")

    async def _send_request(self, payload: Any = None) -> Any:
        """Send one request to a program, and return its reply. This is the handler of the service or task."""
        socket = self._socket
        socket.received += 1
        try:
            if self._shedder.is_shedding and self._options.use == "serve":
                self._admit()
            body = socket.body.write(payload)
            if not socket.is_writable and self._options.use == "serve" and _is_cast():
                await self._wait_for_program()
            result = socket.body.read_reply(await self._exchange(body))
        except BaseException:
            socket.refused += 1
            raise
        socket.sent += 1
        return result

    async def _send_event(self, event: Any) -> None:
        """Send one durable event to a program. Returning acknowledges it."""
        socket = self._socket
        socket.received += 1
        try:
            try:
                reply = await self._exchange(frames_of(event, socket.body, self._options.topic or "none"))
            except Unreachable as error:  # an event that no program has got costs neither a retry nor a crash
                raise DeliveryInterrupted(is_crash="maybe_carried_out" in error.facts, is_begun=False) from None
            socket.body.read_reply(reply, has_result=False)
        except BaseException:
            socket.refused += 1
            raise
        socket.sent += 1

    async def _exchange(self, body: MessageParts) -> MessageParts:
        """Send a body to a program, and return the frames of its reply. Raise `Unreachable` if none comes."""
        socket = self._socket
        # A request in the queue of a closing connection would wait for the whole timeout, which is an hour here.
        if self._options.use != "serve" and socket.loop.time() < self._closing_until:
            await asyncio.sleep(_CLOSING_S)
        await self._slots.acquire()
        number = b"%d" % next(self._numbers)
        deadline_at = scope.deadline_at if not self._options.timeout and (scope := get_scope()) else 0.0
        request = self._open[number] = _OpenRequest(socket.loop.create_future(), socket.loop.time(), deadline_at)
        # No timer runs, so this starts one.
        if self._timer is None:
            self._check_timeouts()
        if not self._send(number, body):
            self._end(number)
            raise Unreachable(f"no program takes requests at {socket}", hint="start the program, or raise limit=")
        return within_size_limit(await request.reply)

    async def _wait_for_program(self) -> None:
        """Wait until a program can accept a request. All casts of one absence share one timeout."""
        socket = self._socket
        now = socket.loop.time()
        if self._absent_until is None:
            self._absent_until = now + self._timeout_s
        if now < self._absent_until:
            await done_within(self._absent_until - now, socket.until(lambda: socket.is_writable))

    def _send(self, number: bytes, body: MessageParts) -> bool:
        """Send a request to the program. Return False if ZeroMQ has not taken it.

        The option `envelope` selects the frames before the body: `id` sends the request's id and an empty frame,
        `empty` only an empty frame, and `none` nothing. `BridgeSocket.send` returns 0 on success.
        """
        if self._envelope == "id":
            return not self._socket.send([number, b"", *body])
        frames = [b"", *body] if self._envelope == "empty" else body
        if self._is_router and self._socket.connections:
            self._connections.send(number, frames)
            return True
        self._number = number
        return not self._socket.send(frames)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        self._closing_until = self._socket.loop.time() + _CLOSING_S
        self._connections.discard_unused()
        for number, request in self._open.items():
            # A request sent before this connection opened went to another one, unless none is left.
            if request.sent_at >= opened_at or not self._socket.connections:
                self._socket.loop.call_later(_GRACE_S, self._fail, number, "has disconnected before the reply")
                # a late reply would be matched with the next request
                if self._envelope != "id" and not self._is_router:
                    self._socket.loop.call_soon(self._socket.disconnect_all)

    def _check_timeouts(self) -> None:
        loop = self._socket.loop
        self._timer = None
        check_at = math.inf
        # `_open` is in order of sending, so the first request that is not due ends the search.
        for number, request in list(self._open.items()):
            if loop.time() < (due_at := request.sent_at + self._timeout_s):
                check_at = min(check_at, due_at)
                break
            if request.is_awaited(loop.time()):
                check_at = loop.time() + _GRACE_S
            elif not request.is_overdue:
                request.is_overdue = True
                self._on_timeout(number)
        if check_at < math.inf:
            # An empty context keeps the timer from holding on to the current call's scope.
            self._timer = loop.call_at(check_at, self._check_timeouts, context=contextvars.Context())

    def _on_timeout(self, number: bytes) -> None:
        """Fail an overdue request after a grace period. Disconnect the programs if none has replied since its send."""
        reason = f"has not replied within timeout={self._timeout_s:g}s"
        now = self._socket.loop.time()
        # The program may be working on a request whose caller has granted more time.
        is_extended = any(
            it.is_awaited(now) and it.deadline_at > it.sent_at + self._timeout_s for it in self._open.values()
        )
        if self._replied_at <= self._open[number].sent_at and not is_extended:
            _log.warning("%s: the program %s, and is disconnected", self._socket, reason)
            self._replied_at = self._socket.loop.time()  # the other open requests must not disconnect it again
            self._socket.disconnect_all()
        self._socket.loop.call_later(_GRACE_S, self._fail, number, reason)

    def _fail(self, number: bytes, reason: str) -> None:
        if number in self._open:
            self._connections.close()  # a restarted program must not get this request
        if reply := self._end(number):
            reply.set_exception(Unreachable(f"a program at {self._socket} {reason}", maybe_carried_out=True))

    def _end(self, number: bytes) -> "asyncio.Future[MessageParts] | None":
        """Free the slot of a request. Return its future if its caller still waits."""
        if (request := self._open.pop(number, None)) is None:
            return None
        self._slots.release()
        return None if request.reply.done() else request.reply
