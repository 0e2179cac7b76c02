"""REP and ROUTER programs serve calls, or run tasks.

The name is offered exactly while a program has room. A request keeps its slot until its reply or its failure, even
after its caller has left. So stale requests cannot pile up, and a late reply never answers another request.

ZeroMQ does not tell which connection got a request. The end of a connection therefore fails each request that the
connection may have got, unless another program replies within `_GRACE_S`.
"""

import asyncio
import itertools
import logging
import random
from typing import Any, Final, NamedTuple

from fdn.background import start_task
from fdn.bridge.bodies import MessageParts
from fdn.bridge.sockets import STOPPING, BridgeSocket
from fdn.client.client import Client, ClientService
from fdn.errors import Unreachable

__all__ = ("serve_repliers",)

_log = logging.getLogger(__name__)
_GRACE_S: Final = 1.0
_CONCURRENCY: Final = {"serve": 64, "work": 1}
_TIMEOUT_S: Final = {"serve": 30.0, "work": 3600.0}
_RETRIES: Final = 3  # of a task; a program's death is a failed run


async def serve_repliers(socket: BridgeSocket, client: Client) -> None:
    """Offer the socket's name until the bridge stops."""
    repliers = _Repliers(socket, client)
    reading = start_task(repliers.read())
    try:
        await socket.persist(repliers.offer)
    finally:
        reading.cancel()


class _OpenRequest(NamedTuple):
    reply: "asyncio.Future[MessageParts]"
    sent_at: float
    timer: asyncio.TimerHandle


class _Repliers:
    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._options = options = socket.options
        # A REP returns any envelope. A ROUTER's own code does, and usually expects the envelope of a REQ.
        self._envelope = options.envelope or ("id" if options.kind == "rep" else "empty")
        wanted = options.concurrency or (_CONCURRENCY[options.use] if self._envelope == "id" else 1)
        self._concurrency = min(wanted, options.limit // 2 or 1)  # ZeroMQ may call a half-full queue full
        self._timeout_s = options.timeout or _TIMEOUT_S[options.use]
        self._slots = asyncio.Semaphore(self._concurrency)
        # A program that connects may send its reply to the next bridge, whose ids must differ.
        self._numbers = itertools.count(random.getrandbits(62))
        self._open: dict[bytes, _OpenRequest] = {}  # by id
        self._replied_at = 0.0
        socket.on_disconnect = self._on_disconnect

    async def offer(self) -> None:
        """Wait for a program, and offer the name until the last program leaves."""
        socket = self._socket
        await socket.until(lambda: socket.is_writable)
        if socket.is_stopping:
            return
        async with await self._register() as service:
            _log.info("%s offers %s", socket, self._options.name)
            try:
                await socket.during(service.wait(), lambda: socket.is_writable)
                if self._options.use == "work":  # a withdrawal spares running tasks, but fails running calls
                    await service.withdraw()
                while socket.is_stopping and service.running:  # noqa: ASYNC110  # a service has no event for that
                    await asyncio.sleep(0.01)
            finally:
                socket.drops.count += service.dropped  # the client has logged them
        _log.info("%s has withdrawn %s", socket, self._options.name)

    async def read(self) -> None:
        """Hand each reply to its request."""
        async for frames in self._socket.messages(outlasts_stop=True):
            self._replied_at = self._socket.loop.time()
            number = frames.pop(0) if self._envelope == "id" else next(iter(self._open), b"")
            if self._envelope != "none" and frames and not frames[0]:
                del frames[0]
            if reply := self._end(number):
                reply.set_result(frames)
            else:
                self._socket.drop("no caller waits for this reply: it is late, or lacks its request's envelope")

    async def _register(self) -> ClientService:
        options = self._options
        if options.use == "serve":
            return await self._client.serve(options.name, self._ask, concurrency=self._concurrency)

        from fdn.app import App  # only a worker needs the code of tasks

        retries = _RETRIES if options.retries is None else options.retries

        @App().task(name=options.name, slots=self._concurrency, retries=retries)
        async def run(*args: Any, **kwargs: Any) -> Any:
            if args and kwargs:
                return await self._ask({"args": args, "kwargs": kwargs})
            return await self._ask(args[0] if len(args) == 1 else [*args] or kwargs or None)

        return await self._client.work(run)

    async def _ask(self, payload: Any = None) -> Any:
        socket = self._socket
        if socket.is_stopping and self._options.use == "serve":
            raise Unreachable(STOPPING, hint="call again")
        body = socket.body.write(payload)
        number = b"%d" % next(self._numbers)
        envelope = {"id": [number, b""], "empty": [b""], "none": []}[self._envelope]
        await self._slots.acquire()
        if socket.send(envelope + body):
            self._slots.release()
            raise Unreachable(f"no program takes requests at {socket}", hint="start the program, or raise limit=")
        timer = socket.loop.call_later(self._timeout_s, self._on_timeout, number)
        request = self._open[number] = _OpenRequest(socket.loop.create_future(), socket.loop.time(), timer)
        return socket.body.read_reply(await request.reply)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        for number, request in self._open.items():
            if request.sent_at >= opened_at or not self._socket.connections:
                self._socket.loop.call_later(_GRACE_S, self._fail, number, "has disconnected before the reply")
                if self._envelope != "id":  # another program's late reply would answer the next request
                    self._socket.loop.call_soon(self._socket.hang_up)

    def _on_timeout(self, number: bytes) -> None:
        reason = f"has not replied within timeout={self._timeout_s:g}s"
        if self._replied_at <= self._open[number].sent_at:
            _log.warning("%s: the program %s, and is disconnected", self._socket, reason)
            self._replied_at = self._socket.loop.time()  # the other open requests must not disconnect it again
            self._socket.hang_up()
        self._socket.loop.call_later(_GRACE_S, self._fail, number, reason)

    def _fail(self, number: bytes, reason: str) -> None:
        if reply := self._end(number):
            reply.set_exception(Unreachable(f"a program at {self._socket} {reason}", maybe_carried_out=True))

    def _end(self, number: bytes) -> "asyncio.Future[MessageParts] | None":
        """Free the slot of a request. Return its future if its caller still waits."""
        if (request := self._open.pop(number, None)) is None:
            return None
        request.timer.cancel()
        self._slots.release()
        return None if request.reply.done() else request.reply
