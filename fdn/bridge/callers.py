"""REQ and DEALER programs call services, and make the requests of `fdn.bridge.state`.

Each request gets exactly one reply. Requests with equal envelopes are answered in order, as by a REP, because order is
then the program's only way to match them. A DEALER that puts an id into the envelope gets each reply at once.
"""

import asyncio
import collections
import errno
import logging
from typing import Final, TypeAlias

from fdn.bridge.bodies import BODIES, MessageParts, split_head
from fdn.bridge.sockets import STOPPING, BridgeSocket
from fdn.bridge.state import ProgramConnection, StateRequests
from fdn.client.client import Client
from fdn.errors import Cancelled, Error

__all__ = ("answer_callers",)

_log = logging.getLogger(__name__)
_CONCURRENCY: Final = 256
_Job: TypeAlias = tuple[tuple[bytes, ...], MessageParts, ProgramConnection | None, MessageParts]  # see `_answer`


async def answer_callers(socket: BridgeSocket, client: Client) -> None:
    """Answer the requests of a socket until the bridge stops."""
    await _Callers(socket, client).run()


class _Callers:
    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._state = StateRequests(socket, client)
        self._room = socket.options.concurrency or _CONCURRENCY
        self._has_room = asyncio.Event()
        self._answered: set[tuple[bytes, ...]] = set()  # the envelopes that have new replies
        self._idle: list[asyncio.Future[_Job | None]] = []  # one for each waiting worker
        # The unsent replies by envelope. A reply is empty until its request ends.
        self._replies: dict[tuple[bytes, ...], collections.deque[MessageParts]] = collections.defaultdict(
            collections.deque
        )

    async def run(self) -> None:
        socket = self._socket
        has_envelopes = socket.options.envelope != "none"
        async for frames in socket.messages():
            # The envelope is the routing id, and all frames up to an empty frame that a body follows.
            start = frames.index(b"") + 1 if has_envelopes and b"" in frames[:-1] else 1
            envelope = tuple(frames[:start])
            is_state = not socket.options.name and frames[start].startswith(b"fdn.")
            requester = ProgramConnection(frames[0], socket.source()) if is_state else None
            reply: MessageParts = []
            self._replies[envelope].append(reply)
            job = envelope, frames[start:], requester, reply
            if self._idle:
                self._idle.pop().set_result(job)
            else:
                socket.spawn(self._work(job))
            self._room -= 1
            while not self._room:
                self._has_room.clear()
                await self._has_room.wait()
        for worker in self._idle:
            worker.set_result(None)

    async def _work(self, job: _Job | None) -> None:
        """Answer one request after another. Waking a task costs less than starting a task."""
        while job:
            await self._answer(*job)
            job = None  # an idle worker must keep no body alive
            if not self._socket.is_stopping:
                self._idle.append(self._socket.loop.create_future())
                job = await self._idle[-1]

    async def _answer(
        self,
        envelope: tuple[bytes, ...],
        request: MessageParts,
        requester: ProgramConnection | None,
        reply: MessageParts,
    ) -> None:
        options = self._socket.options
        body = BODIES["raw"] if requester else self._socket.body
        try:
            if requester:
                reply += await self._state.answer(requester, request)
                return
            if not (target := options.name):
                head, request = split_head(request)
                target = head.decode(errors="replace")
            reply += body.write(await self._client.call(target, body.read(request), retry=options.retries))
        except Error as error:
            reply += body.write_error(error)
        except Exception as error:  # a REQ without a reply would hang
            _log.exception("%s: a request has failed", self._socket)
            reply += body.write_error(Error(f"the bridge has failed with {type(error).__name__}"))
        finally:
            if not reply:
                reply += body.write_error(Cancelled(STOPPING))
            if not self._answered:
                self._socket.loop.call_soon(self._send_replies)
            self._answered.add(envelope)

    def _send_replies(self) -> None:
        """Send the replies of one pass of the loop together, so that ZeroMQ's thread wakes once for many."""
        while self._answered:
            envelope = self._answered.pop()
            replies = self._replies[envelope]
            while replies and replies[0]:
                failure = self._socket.send([*envelope, *replies.popleft()])
                if failure == errno.EHOSTUNREACH:
                    self._socket.drop("the caller has left before its reply")
                    self._state.on_gone(envelope[0])
                elif failure:
                    self._socket.drop("the caller does not read its replies; read them, or raise limit=")
                self._room += 1
            if not replies:
                del self._replies[envelope]
        self._has_room.set()
