"""Serves REQ and DEALER programs: turns their requests into calls, or into those of `fdn.bridge.state_requests`.

A *program* is an external ZeroMQ peer of the bridge. Each request gets exactly one reply. Requests with equal ZeroMQ
envelopes get their replies in order, as from a REP, because order is then the program's only way to match them. A
DEALER that puts an id into the envelope gets each reply at once.

A request takes one of `concurrency` *slots* from its start until its reply is sent. The bridge reads further requests
into a bounded read-ahead queue. So a busy socket delays neither a lock's release nor a heartbeat.

A request passes four steps, and each counter that one step raises is lowered by a later one:

1. `_admit` adds it to `_ahead_bytes`. A request that finds a free slot and no waiting request usually skips this step.
2. `_start` takes its slot, and adds a large request to `_running_bytes`.
3. `_on_replied` frees the running bytes, and the body.
4. `_send_replies` frees the slot and the read-ahead bytes, once the earlier replies of its envelope are sent.

With `concurrency=1`, each program's requests run one at a time, even the lock and barrier requests that take no slot.

A REQ whose request is lost waits for ever. So a stopping bridge holds the replies back until no request is open, and
sends them with the end of the connections. Each REQ then keeps its next request for the next bridge.
"""

import asyncio
import collections
import dataclasses
import errno
import functools
import itertools
import logging
import math
from typing import Any, Final

from fdn.bridge.bodies import BODIES, MessageParts, Oversized, split_head, within_size_limit
from fdn.bridge.bridge_end import STOPPING, UNSERVED_S
from fdn.bridge.large_messages import LARGE_BYTES
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.state_requests import ProgramConnection, StateRequests
from fdn.client.client import Client
from fdn.errors import Cancelled, Error, NotFound, Overloaded
from fdn.system_requests.retry import with_retries
from fdn.values.argument_notes import or_omitted
from fdn.values.backoff import Backoff

__all__ = ("serve_callers",)

_log = logging.getLogger(__name__)
_CONCURRENCY: Final = 256
_AHEAD_BYTES_MAX: Final = 16 * 1024 * 1024
_REQUEST_BYTES: Final = 512  # the overhead of a queued request, beside its frames
# these take no slot, because they wait for other requests, or end such waits
_SLOTLESS: Final = (b"fdn.lock.", b"fdn.barrier.")
_BACKOFF: Final = Backoff(0.02, 0.5)


async def serve_callers(socket: BridgeSocket, client: Client) -> None:
    """Reply to the requests of a socket until the bridge stops."""
    await _Callers(socket, client).run()


@dataclasses.dataclass(slots=True)
class _Request:
    """One request of a program, from its arrival until its reply is sent."""

    envelope: tuple[bytes, ...]
    body: MessageParts
    descriptor: int | None  # of its connection
    requester: ProgramConnection | None = None  # set only for the requests of `fdn.bridge.state_requests`
    needs_slot: bool = True
    ahead_bytes: int = 0  # the bytes that it counts in the read-ahead queue
    large_bytes: int = 0  # its size, if it is large
    reply: MessageParts | None = None
    is_refused: bool = False
    # Only for a REQ that may wait for its service: the opening time of its connection, and the request's arrival.
    connected_at: float | None = None
    arrived_at: float = math.inf
    is_abandoned: bool = False


class _Callers:
    """The admission, fair scheduling and reply ordering of one socket's requests."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._state = StateRequests(socket, client)
        self._free_slots = socket.options.concurrency or _CONCURRENCY
        self._is_sequential = self._free_slots == 1
        # The sum of `ahead_bytes` over all requests whose replies are unsent.
        self._ahead_bytes = 0
        self._running_bytes = 0  # the bytes of the running large requests
        # With heartbeats, a waiting request may be refused. So only `concurrency`, and no byte limit, makes it wait.
        self._running_bytes_max = math.inf if socket.options.heartbeat else 2 * socket.queue_bytes_max
        self._busy: set[bytes] = set()  # with `concurrency=1`, the routing ids that have a running request
        # by routing id; the first program has the next turn
        self._waiting: dict[bytes, collections.deque[_Request]] = {}
        self._idle: list[asyncio.Future[_Request | None]] = []  # one future for each idle worker task
        # The requests whose replies are unsent, by envelope.
        self._open = collections.defaultdict[tuple[bytes, ...], collections.deque[_Request]](collections.deque)
        self._replied: set[tuple[bytes, ...]] = set()  # the envelopes that have new replies
        # The replies that a stopping bridge holds back, and their bytes. None once the bridge holds no more.
        self._held: list[_Request] | None = []
        self._held_bytes = 0
        self._unserved_at = 0.0  # when a call has last found its service absent
        socket.on_capacity = self._start_waiting

    async def run(self) -> None:
        socket = self._socket
        has_envelopes = socket.options.envelope != "none"
        # With heartbeats, the bridge refuses surplus requests, because a pause in reading would end the connection.
        pauses_at = _AHEAD_BYTES_MAX * (4 if socket.options.heartbeat else 1)
        try:
            async for frames in socket.messages(self._is_busy):
                socket.received += 1
                # The envelope is the routing id, and all frames up to an empty frame that a body follows.
                start = frames.index(b"") + 1 if has_envelopes and b"" in frames[:-1] else 1
                request = _Request(tuple(frames[:start]), frames[start:], socket.last_descriptor())
                self._open[request.envelope].append(request)
                if socket.options.retries and socket.source_type() == "REQ" and (source := socket.source()) is not None:
                    request.connected_at = socket.connections.get(source)
                    request.arrived_at = socket.loop.time()
                # A slice is a plain list. Keep the `Oversized` object itself, so that `within_size_limit` refuses it
                # later.
                if type(frames) is Oversized:
                    request.body = frames
                # A socket without a fixed `call=` name takes the target from each request, and also serves `fdn.*`
                # requests.
                elif not socket.options.name and frames[start].startswith(b"fdn."):
                    request.requester = ProgramConnection(frames[0], socket.source())
                    request.needs_slot = not frames[start].startswith(_SLOTLESS)
                if socket.last_bytes > LARGE_BYTES:
                    request.large_bytes = socket.last_bytes
                if request.needs_slot and not self._waiting and not self._is_sequential and self._can_start(request):
                    self._start(request)
                else:
                    self._admit(request)
                    await socket.until(lambda: self._ahead_bytes < pauses_at, outlasts_stop=True)
        finally:
            socket.cork()
            if self._held is not None and not self._open:
                socket.hang_up_except({it.descriptor for it in self._held})
            self._release_held()
            for request in itertools.chain.from_iterable(self._waiting.values()):
                self._refuse(request, Cancelled(STOPPING))
            self._waiting.clear()
            for worker in self._idle:
                worker.cancel()
            self._idle.clear()

    def _is_busy(self) -> bool:
        """Return whether a request is open, or a reply from before the stop may still be in ZeroMQ's queue."""
        return bool(self._open or (self._held is not None and self._socket.queued))

    # -- scheduling

    def _can_start(self, request: _Request) -> bool:
        """Return whether a request may start. A program with too many bytes of unread replies waits."""
        # The envelope's first frame is the program's routing id.
        if not self._free_slots or request.envelope[0] in self._socket.overfull:
            return False
        return not request.large_bytes or self._running_bytes < self._running_bytes_max

    def _admit(self, request: _Request) -> None:
        """Queue a request that cannot start directly.

        Start it if it needs no slot, or refuse it if the queue is full.
        """
        request.ahead_bytes = self._socket.last_bytes + _REQUEST_BYTES
        if request.needs_slot and self._ahead_bytes >= _AHEAD_BYTES_MAX and self._socket.options.heartbeat:
            request.ahead_bytes = _REQUEST_BYTES
            self._refuse(request, Overloaded("too many requests wait at the bridge", hint="send fewer at once"))
        elif not request.needs_slot and not self._is_sequential:
            self._start(request)
        else:
            self._waiting.setdefault(request.envelope[0], collections.deque()).append(request)
            if self._free_slots or not request.needs_slot:
                self._start_waiting()
        self._ahead_bytes += request.ahead_bytes

    def _start_waiting(self) -> None:
        """Start waiting requests while slots are free. The programs take turns, as in ZeroMQ's fair queueing."""
        has_started = True
        while has_started:
            has_started = False
            for routing_id, requests in list(self._waiting.items()):
                if routing_id in self._busy or (requests[0].needs_slot and not self._can_start(requests[0])):
                    continue
                has_started = True
                # Deleting and inserting again moves this program to the end of the turn order.
                del self._waiting[routing_id]
                self._start(requests.popleft())
                if requests:
                    self._waiting[routing_id] = requests

    def _start(self, request: _Request) -> None:
        # The boolean counts as 1 or 0 slots, here and in `_send_replies`.
        self._free_slots -= request.needs_slot
        self._running_bytes += request.large_bytes
        if self._is_sequential:
            self._busy.add(request.envelope[0])
        if self._idle:
            self._idle.pop().set_result(request)
        else:
            self._socket.spawn(self._work(request))

    async def _work(self, request: _Request | None) -> None:
        """Handle one request after another. Waking an idle task costs less than starting a task."""
        while request:
            await self._handle(request)
            request = None  # an idle worker must keep no body alive
            if not self._socket.is_stopping:
                self._idle.append(self._socket.loop.create_future())
                request = await self._idle[-1]

    # -- replies

    async def _handle(self, request: _Request) -> None:
        """Carry out a request, and store its reply. Every failure becomes an error reply."""
        options = self._socket.options
        body = self._socket.body
        try:
            if request.requester:
                request.reply = await self._state.handle(request.requester, request.body)
                return
            frames = within_size_limit(request.body)
            if not (target := options.name):
                head, frames = split_head(frames)
                target = head.decode(errors="replace")
            call = functools.partial(self._call_when_served, request) if options.retries else self._client.call
            request.reply = body.write(await call(target, body.read(frames)))
        except Error as error:
            if _is_unserved(error):
                self._socket.warn("a request is refused: %s", error)
            self._set_error(request, error)
        except Exception as error:  # a REQ without a reply would hang
            _log.exception("%s: a request has failed", self._socket)
            self._set_error(request, Error(f"the bridge has failed with {type(error).__name__}"))
        finally:
            if request.reply is None:
                self._set_error(request, Cancelled(STOPPING))
            if self._is_sequential:
                self._busy.discard(request.envelope[0])
            self._on_replied(request)

    async def _call_when_served(self, request: _Request, target: str, payload: Any) -> Any:
        """Call with retries, and wait for a name that no instance serves yet."""
        socket = self._socket
        client = self._client
        begun_at = socket.loop.time()

        async def attempt() -> Any:
            if self._unserved_at >= request.arrived_at and self._has_left(request):
                _log.info("%s: a request for %s is not begun, because its REQ has left", socket, target)
                request.is_abandoned = True
                raise Cancelled("the REQ has left")
            left_s = begun_at + client.timeout - socket.loop.time()
            return await client.call(target, or_omitted(payload), retry=socket.options.retries, timeout=left_s)

        def report(error: Error) -> None:
            self._unserved_at = socket.loop.time()
            if socket.loop.time() - begun_at >= UNSERVED_S:
                socket.warn("requests wait: %s", error)

        return await with_retries(attempt, _BACKOFF, when=_is_unserved, limit_s=client.timeout, on_retry=report)

    def _has_left(self, request: _Request) -> bool:
        """Return whether a request's connection has ended. A later connection may have its descriptor."""
        self._socket.connections.catch_up()
        return (request.descriptor, request.connected_at) not in self._socket.connections.items()

    def _refuse(self, request: _Request, error: Error) -> None:
        """Reply with an error to a request that has not started."""
        # The request has taken no slot and no running bytes, so its reply must free none.
        request.needs_slot = False
        request.large_bytes = 0
        self._set_error(request, error)
        self._on_replied(request)

    def _set_error(self, request: _Request, error: Error) -> None:
        # An `fdn.*` request gets its error as plain words, whatever the socket's `body`.
        request.reply = (BODIES["raw"] if request.requester else self._socket.body).write_error(error)
        request.is_refused = True

    def _on_replied(self, request: _Request) -> None:
        request.body = []
        self._running_bytes -= request.large_bytes
        if not self._replied:
            self._socket.loop.call_soon(self._send_replies)
        self._replied.add(request.envelope)

    def _send_replies(self) -> None:
        """Send the replies of one loop iteration together, so that ZeroMQ's I/O thread wakes once for many."""
        socket = self._socket
        # Nonzero if requests count in the read-ahead queue, and so may wait for the slots and bytes that are freed
        # below.
        was_ahead = self._ahead_bytes
        while self._replied:
            envelope = self._replied.pop()
            requests = self._open[envelope]
            # Stop at the first unfinished request, so that the replies of one envelope stay in order.
            while requests and requests[0].reply:
                request = requests.popleft()
                if socket.is_stopping and self._held is not None:
                    self._hold(self._held, request)
                else:
                    self._send_reply(request)
                self._free_slots += request.needs_slot
                self._ahead_bytes -= request.ahead_bytes
            if not requests:
                del self._open[envelope]
        if was_ahead or socket.is_stopping:
            self._start_waiting()
            socket.changed.set()

    def _send_reply(self, request: _Request) -> None:
        socket = self._socket
        send_errno = socket.send([*request.envelope, *(request.reply or ())])
        if request.is_abandoned:
            socket.refused += 1
        elif send_errno == errno.EHOSTUNREACH:
            socket.drop("the caller has left before its reply")
            self._state.on_gone(request.envelope[0])
        elif send_errno:
            socket.drop("the caller does not read its replies; read them, or raise limit=")
        elif request.is_refused:
            socket.refused += 1
        else:
            socket.queued += 1

    def _hold(self, held: list[_Request], request: _Request) -> None:
        """Hold a reply back. Callers that send without waiting for replies end that, before ZeroMQ's queue is full."""
        held.append(request)
        self._held_bytes += sum(map(len, request.reply or ()))
        if 2 * len(held) >= self._socket.options.limit or self._held_bytes >= self._socket.queue_bytes_max:
            self._socket.stop_reading()
            self._release_held()

    def _release_held(self) -> None:
        held = self._held or ()
        self._held = None
        for request in held:
            self._send_reply(request)


def _is_unserved(error: Error) -> bool:
    """Return whether the cluster has no instance of the target, so that no handler has run."""
    return isinstance(error, NotFound) and "unoffered" in error.facts
