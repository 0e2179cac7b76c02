"""Remote workers: clients that run tasks or handle durable events for this node.

The node sends each run as a CALL. The part `client_workers` decides what runs. Wire format: spec 0001, section 4.24.

Invariants:

- A worker replies to every CALL, even a cancelled one. So a run keeps its slot until its code has really stopped.
- A worker announces each run before its handler begins. So the node can revoke the unannounced runs of a blocked
  worker.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from typing import Any, Final

import msgspec

from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import BadRequest, Cancelled, Conflict, Error, NotFound, Overloaded, Unreachable, to_wire
from fdn.forwarding.client_liveness import ClientLiveness
from fdn.handlers.stream_flow_control import StreamReceiver
from fdn.messages.payloads import decode, decoder_for, encode
from fdn.runner.slots import HeldSlots
from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import PROBE
from fdn.scopes.background import TaskSet, cancel_all
from fdn.scopes.context import current_scope
from fdn.settings import Settings
from fdn.transports.errors import LocalProtocolError
from fdn.transports.parcel import Body, Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.type_notes import NOTES, without_notes

__all__ = (
    "ClientWorker",
    "ClientWorkers",
    "RemoteWorker",
    "WorkerGone",
    "WorkerRun",
    "inline_body",
    "join_chunks",
    "split_into_chunks",
)

# The interval between two checks that the workers are still connected.
_PROBE_S: Final = 1.0
# The wait before a run fails because this node has too many open calls.
_OVERLOAD_BACKOFF_S: Final = 0.5
_OVERDUE_S: Final = 0.5  # a run that stays unannounced this long triggers a ping
_PING_TIMEOUT_S: Final = 1.0  # the initial timeout of that ping
_PING_TIMEOUT_S_MAX: Final = 60.0
_CHUNK_BYTES: Final = 512 * 1024
_encode = msgspec.msgpack.Encoder().encode


class WorkerGone(Exception):
    """A run has no outcome, because its worker is lost, blocked or leaving.

    Attributes:
        is_crash: Whether the worker has vanished during the run, without notice.
        is_begun: Whether the run's handler may have begun.
    """

    def __init__(self, message: str, *, is_crash: bool, is_begun: bool = True) -> None:
        super().__init__(message)
        self.is_crash = is_crash
        self.is_begun = is_begun


@dataclasses.dataclass(eq=False)
class WorkerRun:
    """One run of a task or an event handler on a remote worker.

    Attributes:
        body: The map that the worker gets.
        timeout_s: The time limit that is sent to the worker. The caller enforces it by cancellation.
        holding: The run's slots. After a cancellation they stay taken until the worker replies.
        begun: Resolves to whether the handler has begun. It may resolve only after a cancellation of the run.
        chunks: The chunks of the reply that have arrived. Chunks before an error hold the arguments for a retry.
    """

    body: dict[str, Any]
    result_bytes_max: int
    timeout_s: float | None = None
    holding: HeldSlots | None = None
    on_progress: Callable[[Body], None] | None = None
    begun: "asyncio.Future[bool]" = dataclasses.field(default_factory=asyncio.Future)
    chunks: bytearray = dataclasses.field(default_factory=bytearray)

    def settle(self, *, is_begun: bool) -> None:
        """Resolve `begun`, unless it is resolved already."""
        if not self.begun.done():
            self.begun.set_result(is_begun)


class RemoteWorker:
    """A worker outside the node that runs the tasks of one name, or handles the events of one group.

    Attributes:
        name: `fdn.task.NAME` or `fdn.durable.GROUP`.
        peer: The client's id, as the access rules know it.
        start: Runs a coroutine until the node stops.
        rule: The action and subject for which the client must stay authorized, or None.
        is_leaving: Whether it accepts no further run.
        is_blocked: Whether it accepts no run for now.
        running: The number of runs to which it has not replied.
        abandoned: The loop time of the cancellation of each such run that was cancelled.
        on_change: Called when its capacity may have changed, and after each run of a leaving or blocked worker.
    """

    def __init__(
        self, name: str, peer: str, start: "Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]"
    ) -> None:
        self.name = name
        self.peer = peer
        self.start = start
        self.rule: tuple[str, str] | None = None
        self.reads_notes = True
        self.is_leaving = self.is_blocked = False
        self.running = 0
        self.abandoned: dict[object, float] = {}
        self.on_change: Callable[[], None] = lambda: None

    def capacity(self, slots: int) -> int:
        """Return its usable slots: all `slots`, or only the taken ones while it is leaving or blocked."""
        return self.running if self.is_leaving or self.is_blocked else slots

    async def run(self, run: WorkerRun) -> bytes:
        """Return the MessagePack of a run's result.

        Raises:
            Error: The worker's function has raised.
            WorkerGone: The run has no outcome.
        """
        raise NotImplementedError

    def refuse(self, error: BaseException) -> None:
        """End the worker with an error, and revoke its open runs."""
        raise NotImplementedError


def split_into_chunks(packed: bytes, settings: Settings) -> Iterator[bytes] | None:
    """Split a body that is too large for one message to a client into chunks. Return None if it fits."""
    # The remaining sixteenth of a frame is left for the envelope.
    unchunked_max = settings.data.frame_bytes_max * 15 // 16
    size = min(_CHUNK_BYTES, unchunked_max)
    return None if len(packed) <= unchunked_max else (packed[at : at + size] for at in range(0, len(packed), size))


def inline_body(body: Body) -> bytes:
    """Return the MessagePack of a body, with its attachments inlined.

    Raises:
        BadRequest: The body refers to a missing attachment.
    """
    try:
        return bytes(body.inline() if type(body) is Parcel else body)
    except LocalProtocolError as error:
        raise BadRequest(f"the body cannot be read: {error}") from None


async def join_chunks(received: StreamReceiver, bytes_max: int, joined: bytearray | None = None) -> bytes:
    """Return the MessagePack of a single REPLY, or of a stream's joined chunks.

    Args:
        joined: The buffer for the chunks, in which the caller finds them after an error.

    Raises:
        BadRequest: The chunks exceed `bytes_max`, or are not one value.
        Exception: The error that has ended the stream.
    """
    joined = bytearray() if joined is None else joined
    while (body := received.take()) is not None or not received.ended:
        if body is None:
            await received.wait()
        elif received.is_single_reply:
            return inline_body(body)
        else:
            joined += decode(body, decoder_for(bytes))
            if len(joined) > bytes_max:
                raise BadRequest(f"a value in pieces exceeds {bytes_max} bytes", hint="raise tasks.value_bytes_max")
    if received.failure is not None:
        raise received.failure
    return bytes(decode(msgspec.Raw(joined), decoder_for(msgspec.Raw)))


class ClientWorker(RemoteWorker):
    """A remote worker that a client has registered with one SUBSCRIBE.

    `name` is the `to` of that SUBSCRIBE and of the worker's CALLs. `number` is the id of the SUBSCRIBE.
    """

    def __init__(
        self, workers: "ClientWorkers", session: Session, liveness: ClientLiveness, number: int, name: str
    ) -> None:
        super().__init__(name, session.peer, workers.start)
        self.session = session
        self.reads_notes = not session.is_client_without(NOTES)
        self.number = number
        self._workers = workers
        self._liveness = liveness
        self._ping_timeout_s = _PING_TIMEOUT_S
        self._calls: set[OpenCall] = set()
        liveness.watchers.add(self._on_liveness)

    async def run(self, run: WorkerRun) -> bytes:
        self.running += 1
        call: OpenCall | None = None
        try:
            body = run.body | {"announce": True} if self._liveness.has_begun_feature else run.body
            packed = _encode(body)  # a large one travels as bins, which the connection's exit does not look into
            call = await self._open(packed if self.reads_notes else without_notes(packed), run.timeout_s)
            call.on_progress = run.on_progress
            self._expect_notice(call, run)
            return await join_chunks(call.received, run.result_bytes_max, run.chunks)
        except asyncio.CancelledError:
            if call is not None and not call.received.ended:
                self.abandoned[call] = asyncio.get_running_loop().time()
                call.send_exempt(Envelope(Kind.CANCEL, "", call.call_id))
                ended = self.start(self._await_cancelled(call, run))
                if run.holding is not None:
                    # The run's slots stay taken until this task ends, that is until the worker has replied.
                    run.holding.blocked = ended
            raise
        except Error as error:
            is_refusal = isinstance(error, Cancelled | NotFound) or error.facts.get("not_begun") is True
            # A leaving worker has handed the run back, so the error is not the run's outcome.
            if self.is_leaving and is_refusal:
                raise WorkerGone(error.message, is_crash=False) from None
            run.settle(is_begun=True)  # any other error, such as invalid arguments, is the run's outcome
            raise
        finally:
            # `_await_cancelled` finishes an abandoned run instead.
            if call not in self.abandoned:
                self._finish(call, run)

    def _expect_notice(self, call: OpenCall, run: WorkerRun) -> None:
        """Expect the worker's announcement that the run has begun, and start `_revoke_if_blocked` if it is overdue."""
        if not self._liveness.has_begun_feature:
            run.settle(is_begun=True)
            return

        def on_notice() -> None:
            self._ping_timeout_s = _PING_TIMEOUT_S
            run.settle(is_begun=True)

        self._liveness.unannounced[call.call_id] = on_notice
        timer = asyncio.get_running_loop().call_later(
            _OVERDUE_S, lambda: self.start(self._revoke_if_blocked(call, run))
        )
        run.begun.add_done_callback(lambda _: timer.cancel())

    async def _revoke_if_blocked(self, call: OpenCall, run: WorkerRun) -> None:
        """Revoke an unannounced run as soon as the worker misses a ping."""
        while not run.begun.done():
            ping_timeout_s = self._ping_timeout_s
            if await self._liveness.ping(ping_timeout_s):
                await asyncio.wait([run.begun], timeout=_OVERDUE_S)
            elif not run.begun.done():
                # so that a client whose loop is always slow still gets runs
                self._ping_timeout_s = min(2 * ping_timeout_s, _PING_TIMEOUT_S_MAX)
                gone = WorkerGone(f"worker {self.peer} is blocked", is_crash=False, is_begun=False)
                self._workers.streams.fail(call, gone)
                return

    def _on_liveness(self) -> None:
        self.is_blocked = self._liveness.is_blocked
        self.on_change()

    def leave(self) -> None:
        """Accept no further run. The open runs continue."""
        self.is_leaving = True
        self.on_change()
        self._forget_if_idle()

    def refuse(self, error: BaseException) -> None:
        if not self.is_leaving:
            body = encode(to_wire(error, node=self._workers.node))
            self.session.reply(Envelope(Kind.ERROR, "", self.number, 0, None, body))
            self.is_leaving = True
            self.on_lost()

    def on_lost(self) -> None:
        """Fail the open runs, because no reply will arrive, and accept no further run."""
        for call in sorted(self._calls, key=lambda it: it.call_id):
            gone = WorkerGone(f"the connection to worker {self.session.peer} was lost", is_crash=not self.is_leaving)
            self._workers.streams.fail(call, gone)
        self.leave()

    async def _open(self, packed: bytes, timeout_s: float | None) -> OpenCall:
        """Send the CALL of a run, in chunks if it is large. Raise `WorkerGone` if it cannot be sent."""
        workers = self._workers
        if self.is_leaving:
            raise WorkerGone(f"worker {self.session.peer} leaves", is_crash=False)
        meta: dict[int, Any] = self.session.client.lend_span(current_scope(), {int(MetaKey.ORIGIN): workers.node})
        chunks = split_into_chunks(packed, workers.settings)
        body = msgspec.Raw(packed) if chunks is None else None
        deadline_at = 0.0 if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        try:
            call = await workers.streams.open_to_client(self.session, self.name, body, chunks, meta, deadline_at)
        except Unreachable as error:
            workers.end_session(self.session, "it accepts no messages")
            raise WorkerGone(error.message, is_crash=False) from None
        except Overloaded as error:
            await asyncio.sleep(_OVERLOAD_BACKOFF_S)
            raise WorkerGone(error.message, is_crash=False) from None
        self._calls.add(call)
        return call

    async def _await_cancelled(self, call: OpenCall, run: WorkerRun) -> None:
        """Wait for the reply to a cancelled run, discard it, and only then finish the run."""
        try:
            while call.received.take() is not None or not call.received.ended:
                await call.received.wait()
        finally:
            del self.abandoned[call]
            self._finish(call, run)

    def _finish(self, call: OpenCall | None, run: WorkerRun) -> None:
        # This has no effect if the run was announced.
        run.settle(is_begun=False)
        if call is not None:
            call.close()
            self._liveness.unannounced.pop(call.call_id, None)
            self._calls.discard(call)
        self.running -= 1
        if self.is_leaving or self.is_blocked:
            self.on_change()
        if self.is_leaving:
            self._forget_if_idle()

    def _forget_if_idle(self) -> None:
        if not self.running:
            self._workers.all.discard(self)
            self._liveness.watchers.discard(self._on_liveness)


class ClientWorkers:
    """The workers that are connected to one node.

    Args:
        load: Returns a started part by name.
        connected: Sends an envelope to clients on `coordination`, and returns the ids of those that are connected.

    Attributes:
        all: The workers that accept runs, or still have open runs.
    """

    def __init__(
        self,
        streams: StreamCaller,
        node: str,
        settings: Settings,
        load: Callable[[str], Awaitable[Any]],
        connected: Callable[[Collection[str], Envelope], Awaitable[set[str]]],
        end_session: Callable[[Session, str], None],
    ) -> None:
        self.streams = streams
        self.node = node
        self.settings = settings
        self.end_session = end_session
        self.all: set[ClientWorker] = set()
        self._load = load
        self._connected = connected
        self._tasks = TaskSet("fdn-client-workers")
        self._probing: asyncio.Task[None] | None = None

    def add(self, session: Session, liveness: ClientLiveness, envelope: Envelope) -> None:
        """Register a worker from its SUBSCRIBE. The reply follows when the part has admitted or refused the worker.

        Raises:
            Error: The worker is refused at once.
        """
        limit = self.settings.calls.client_services_max
        mine = [it for it in self.all if it.session.owner == session.owner]
        if len(self.all) >= limit or len(mine) >= max(1, limit // 2):
            message = f"this node has {len(self.all)} workers, {len(mine)} of this client (calls.client_services_max)"
            raise Overloaded(message, hint="connect to another node")
        if any(it.session is session and it.name == envelope.to and not it.is_leaving for it in mine):
            raise Conflict(f"this client serves {envelope.to!r} already", hint="withdraw it first")
        options = decode(envelope.body, decoder_for(dict[str, Any] | None)) or {}
        worker = ClientWorker(self, session, liveness, envelope.id, envelope.to)
        self.all.add(worker)
        self.start(self._admit(worker, options))
        if self._probing is None or self._probing.done():
            self._probing = self.start(self._probe())

    def of(self, session: Session) -> list[ClientWorker]:
        return [it for it in self.all if it.session is session]

    def recheck_access(self, check_access: Callable[[str, str, str], Error | None]) -> None:
        """After a change of the access rules, end the workers that they no longer allow."""
        for worker in list(self.all):
            if worker.rule is not None and (denied := check_access(worker.session.peer, *worker.rule)):
                worker.refuse(denied)

    def start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run `work` until the node stops."""
        return self._tasks.spawn(work)

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    async def _admit(self, worker: ClientWorker, options: dict[str, Any]) -> None:
        try:
            await (await self._load("client_workers")).admit(worker, options)
        except Exception as error:
            worker.refuse(error)
        else:
            worker.session.reply(Envelope(Kind.REPLY, "", worker.number))

    async def _probe(self) -> None:
        """Detect dead and frozen workers.

        Only the `coordination` channel has heartbeats. They continue while a client's event loop is merely busy.
        """
        while self.all:
            await asyncio.sleep(_PROBE_S)
            sessions = {it.session for it in self.all}
            with contextlib.suppress(Error):
                connected = await self._connected({it.peer for it in sessions}, PROBE)
                for session in sessions:
                    if session.peer not in connected:
                        self.end_session(session, "its coordination connection has ended")
                    # The client is connected on `coordination`, but its data connection may have ended: a send reveals
                    # that.
                    elif not session.listener.send(session.source, PROBE) and session.listener.gone:
                        self.end_session(session, "it is gone")
