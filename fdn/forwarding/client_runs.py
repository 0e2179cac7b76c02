"""The fast path that stores a client's consecutive events for one durable stream in one step.

Such a sequence of events is a *run*. `EventGateway` tries this path first, because an asyncio task for each event would
cost more than storing it. A run holds only events that have no subscriber, and no meta except an id and a key.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any, Final

from fdn.calls.flow_queues import FlowQueues, WaitingMessage
from fdn.errors import BadRequest, Error
from fdn.events.flows import ClientSender
from fdn.events.pubsub import Events
from fdn.events.stream_gate import RunEvent
from fdn.messages.payloads import encode
from fdn.messages.published import reused_id_error
from fdn.messages.subject_matching import valid_event_id
from fdn.runtime.data.send_options import NO_OPTIONS, key_of, options_from_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.context import Scope, scope_var
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("ClientRuns",)

_EVENTS_MAX: Final = 512
_BYTES_MAX: Final = 128 * 1024  # a run ends with the event that passes this size
_DEADLINE_SPREAD: Final = 1.02  # a run uses its first event's timeout; later timeouts may be longer by this factor
_ACK, _DEDUP_ID = int(Kind.ACK), int(MetaKey.DEDUP_ID)  # members of an enum are slow to look up
_STORED, _DUPLICATE = encode((0, False)), encode((0, True))  # ACK bodies: (number of receivers, is duplicate)


class ClientRuns:
    """Collects and stores the runs of all clients of one gateway, and acknowledges their events.

    Args:
        start: Runs a coroutine as a task of the gateway.
        refuse: Reports the failure of an event to its client.

    Attributes:
        waiting: The number of events in unfinished runs.
    """

    def __init__(
        self,
        events: Events,
        queues: FlowQueues,
        default_timeout_s: float,
        loop: asyncio.AbstractEventLoop,
        start: Callable[[Coroutine[Any, Any, None]], object],
        refuse: Callable[[Session, Envelope, Error], None],
    ) -> None:
        self._events = events
        self._queues = queues
        self._meters = events.recorder.tables["event.out"]
        self._default_timeout_s = default_timeout_s
        self._loop = loop
        self._start = start
        self._refuse = refuse
        self.waiting = 0

    def take(self, session: Session, first: Envelope, waiting: Iterable[WaitingMessage]) -> bool:
        """Start storing the run at the head of a client's queue. Return False if `first` cannot begin a run."""
        sink = self._events.gate.sink
        stream = self._events.gate.known_stream(first.to)
        if sink is None or not stream or self._events.observer is not None:
            return False
        run, events = self._gather(stream, first.deadline_ms, waiting)
        if not events:
            return False
        began = self._events.recorder.now()
        scope = Scope(deadline_at=self._loop.time() + (first.deadline_ms / 1000 or self._default_timeout_s))
        try:
            storing = sink.store_run(stream, events, scope.deadline_at)
        except Error:
            return False  # the gateway then publishes the events singly, and each gets its own reply
        self.waiting += len(events)
        for message in run:
            # the run takes the message over, and keeps its credit (`ticket`) until `_finish` releases it
            message.send = None
            message.ticket.held += 1
        self._start(self._finish(session, run, storing, scope, began))
        return True

    def _gather(
        self, stream: str, shortest_ms: int, waiting: Iterable[WaitingMessage]
    ) -> tuple[list[WaitingMessage], list[RunEvent]]:
        """Return the longest prefix of `waiting` that can form a run, and its events in the form for storing."""
        run: list[WaitingMessage] = []
        events: list[RunEvent] = []
        # `shortest_ms` is the timeout of the first event.
        longest_ms, size, subject = shortest_ms * _DEADLINE_SPREAD, 0, None
        # An event with an invalid id or subject ends the run before it.
        with contextlib.suppress(BadRequest):
            for message in waiting:
                envelope = message.envelope
                meta = envelope.meta or {}
                key = key_of(meta) if len(meta) == 2 else None
                # The meta must hold only the id, or the id and a key.
                if len(meta) != 1 + (key is not None) or not shortest_ms <= envelope.deadline_ms <= longest_ms:
                    break
                if envelope.to != subject:
                    subject = envelope.to
                    if self._events.gate.known_stream(subject) != stream or self._has_subscribers(subject):
                        break
                events.append((subject, envelope.body, key, valid_event_id(meta.get(_DEDUP_ID))))
                run.append(message)
                size += len(envelope.body)
                if size >= _BYTES_MAX or len(events) >= _EVENTS_MAX:
                    break
        return run, events

    def _has_subscribers(self, subject: str) -> bool:
        route = self._events.publisher.route(subject)
        return bool(route.nodes or route.groups or route.skipped)

    async def _finish(
        self,
        session: Session,
        run: list[WaitingMessage],
        storing: Awaitable[Collection[int]],
        scope: Scope,
        began: float,
    ) -> None:
        """Wait until the run is stored, acknowledge each event, and release the client's credit."""
        scope_var.set(scope)
        try:
            # The positions in `run` of the events that the stream already had.
            duplicates = frozenset(await storing)
        except Error as error:
            for message in run:
                self._fail(session, message.envelope, error, scope, began)
        else:
            meters, publisher = self._meters, self._events.publisher
            # subjects that have gained a subscriber since the run began
            wanted = set(filter(self._has_subscribers, {it.envelope.to for it in run}))
            for position, message in enumerate(run):
                envelope = message.envelope
                ack_body = _DUPLICATE if position in duplicates else _STORED
                if ~position in duplicates:
                    self._fail(session, envelope, reused_id_error(envelope.to), scope, began)
                    continue
                if ack_body is _STORED and envelope.to in wanted:
                    options = options_from_wire(envelope.meta) or NO_OPTIONS
                    try:
                        route = publisher.route(envelope.to)
                        client = ClientSender(self._queues, session, message.ticket)
                        sent = await publisher.fan_out(route, envelope.to, envelope.body, options, client)
                        ack_body = encode((sent, False))
                    except Error as error:
                        self._fail(session, envelope, error, scope, began)
                        continue
                else:
                    # a duplicate is not counted
                    publisher.published += ack_body is _STORED
                # `known` is a cache of `meters[...]`. The empty argument is the peer.
                (meters.known.get(envelope.to) or meters[envelope.to]).done(began, scope, "")
                # An id of 0 means that the client awaits no ACK.
                if envelope.id:
                    session.reply(Envelope(_ACK, "", envelope.id, 0, None, ack_body))
        finally:
            self.waiting -= len(run)
            for message in run:
                message.ticket.release()

    def _fail(self, session: Session, envelope: Envelope, error: Error, scope: Scope, began: float) -> None:
        self._meters[envelope.to].failed(began, scope, "", error)
        self._refuse(session, envelope, error)
