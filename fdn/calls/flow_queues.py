"""The queues in which the calls, casts and events of clients wait at their node.

A *flow* is the traffic of one client to one receiver. A message is forwarded at once if no message of its flow is
queued. Otherwise it waits in up to two FIFO stages:

1. Behind the earlier messages on its *path*, such as a link that is opening. This keeps the order to one node.
2. Behind the earlier messages for its *receivers*, if a receiver is full. It leaves the path's queue first, so that it
   does not block messages to other receivers.

Invariant: a message never overtakes an earlier message of its session that shares a receiver with it.

Only the first message of a queue has a task. Each message holds its ticket, which is its sender's flow-control credit.
So `fdn.runtime.data.flow_credit` bounds the queues in bytes, and slows their sender.
"""

import asyncio
import collections
import contextvars
import functools
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from fdn.errors import Error, NotFound, Unreachable, to_wire
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.conflation import series_of
from fdn.messages.message_metrics import Recorder
from fdn.messages.payloads import encode
from fdn.messages.wait_graph import client_var
from fdn.runtime.data.data_plane import OVERTAKEN, NoTicket, Ticket
from fdn.runtime.data.unsent import Unsent
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel_all, settle, start_task
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import DELIVERY_REPORTS
from fdn.transports.wire.runs import run_length

if TYPE_CHECKING:
    from fdn.runtime.links.stall_fence import StallFence

__all__ = ("INTAKE", "FlowKeys", "FlowQueues", "WaitingMessage")

_DEPARTED_BYTES_MAX: Final = 256 * 1024 * 1024  # the limit of the queued bytes of all ended sessions together
_MESSAGE_BYTES: Final = 512  # the memory of a queued message, in addition to its body
_SENDS_PER_PASS_MAX: Final = 1024
# A node that has routed nothing for this long, for lack of the streams, still confirms the receipt.
_ROUTING_WAIT_S: Final = 1.0
_STOPPED: Final = "the node has stopped"
_DEPARTED: Final = "the receiver had no room, and too much of departed clients waited (links.sessions_max)"


class FlowKeys(NamedTuple):
    """The keys of the queues that one message passes.

    Attributes:
        path: The keys of the first stage.
        receivers: The keys of the second stage.
        is_blocked: Returns whether a receiver is full now.
        node: The node to which an event is routed. Empty for a call or cast, and until an event has its route.
    """

    path: tuple[Hashable, ...]
    receivers: tuple[Hashable, ...] = ()
    # `bool()` is False, so by default no receiver is full.
    is_blocked: Callable[[], bool] = bool
    node: str = ""


INTAKE: Final = FlowKeys((("intake",),))  # the queue of a client's events that have no route yet


class WaitingMessage:
    """One message in the queues.

    Args:
        send: Sends the message, and waits for capacity. None if nothing is left to send.

    Attributes:
        keys: The keys of the queues that hold the message now.
        turn: Set for the marker of a call, which its own task sends. It resolves when the earlier messages have left.
    """

    __slots__ = ("arrived_at", "begin", "envelope", "flow", "keys", "send", "ticket", "turn")

    def __init__(
        self,
        flow: FlowKeys,
        envelope: Envelope,
        ticket: Ticket,
        send: "Callable[[WaitingMessage], Awaitable[None]] | None",
    ) -> None:
        self.flow = flow
        self.envelope = envelope
        self.ticket = ticket
        self.send = send
        self.keys = flow.path
        self.turn: asyncio.Future[None] | None = None
        self.begin: Callable[[], None] | None = None
        self.arrived_at = 0.0


class _SessionBacklog:
    """The waiting messages of one session.

    Attributes:
        latest: The messages with `latest=`, which a newer message replaces, by flow, target and conflation name.
        sessions: The client's connections that share these messages, oldest first. A reconnection adds one.
        size: Estimated bytes of memory.
    """

    __slots__ = ("count", "latest", "on_empty", "queues", "sessions", "size", "tasks")

    def __init__(self, session: Session) -> None:
        self.sessions = [session]
        self.queues: dict[Hashable, collections.deque[WaitingMessage]] = {}
        self.latest: dict[Hashable, WaitingMessage] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        self.count = self.size = 0
        # `bool` serves as a callback that does nothing.
        self.on_empty: Callable[[], object] = bool

    def has_queued(self, keys: Iterable[Hashable]) -> bool:
        return not self.queues.keys().isdisjoint(keys)

    def enter(self, message: WaitingMessage) -> bool:
        """Append a message to the queues of its keys. Return whether it is at the head of all of them."""
        is_first = True
        for key in message.keys:
            if (queue := self.queues.get(key)) is None:
                self.queues[key] = collections.deque((message,))
            else:
                is_first = is_first and queue[0] is message  # it may name a key twice
                queue.append(message)
        return is_first

    def leave(self, message: WaitingMessage) -> list[WaitingMessage]:
        """Remove a message from its queues. Return the messages that this brings to the head of all their queues."""
        # An ordered set: one message may become the head of several queues.
        heads: dict[WaitingMessage, None] = {}
        keys, message.keys = message.keys, ()
        for key in keys:
            queue = self.queues[key]
            was_first = queue[0] is message
            queue.remove(message)
            if not queue:
                del self.queues[key]
            elif was_first:
                heads[queue[0]] = None
        return [it for it in heads if len(it.keys) == 1 or self.is_first(it)]

    def is_first(self, message: WaitingMessage) -> bool:
        return all(self.queues[key][0] is message for key in message.keys)

    def messages(self) -> Iterable[WaitingMessage]:
        return dict.fromkeys(message for queue in self.queues.values() for message in queue)


class FlowQueues:
    """The queues of all clients of one node. All methods run on the data plane's loop.

    Args:
        fence: Holds back all messages after a stall of this node.
        departed_max: The number of ended sessions whose messages may still wait.

    Attributes:
        backlogs: The sessions with waiting messages. It is usually empty, so hot paths test it first.
    """

    def __init__(
        self, fence: "StallFence", recorder: Recorder, departed_max: int, loop: asyncio.AbstractEventLoop
    ) -> None:
        self.fence = fence
        self._recorder = recorder
        self._departed_max = departed_max
        self._loop = loop
        self._context = contextvars.copy_context()
        self._departed: dict[Session, None] = {}  # the ended sessions whose messages still wait, oldest first
        self._is_closed = False
        self.backlogs: dict[Session, _SessionBacklog] = {}
        fence.count_held = lambda: self.count
        fence.on_abandoned = self._abandon

    @property
    def count(self) -> int:
        return sum(backlog.count for backlog in self._distinct_backlogs())

    def count_of(self, session: Session) -> int:
        return self.backlogs[session].count if session in self.backlogs else 0

    def messages(self) -> Iterator[WaitingMessage]:
        for backlog in self._distinct_backlogs():
            yield from backlog.messages()

    def messages_of(self, session: Session) -> Iterable[WaitingMessage]:
        return self.backlogs[session].messages() if session in self.backlogs else ()

    @staticmethod
    def is_message(key: object) -> bool:
        """Return whether the key of an `Unsent` stands for a message in these queues."""
        return isinstance(key, WaitingMessage)

    def unsent(self) -> Iterator[Unsent]:
        """Yield the waiting events whose node is chosen. A waiting cast chooses its node only when it leaves."""
        for message in self.messages():
            if message.flow.node and message.turn is None:
                yield Unsent(message, Channel.EVENTS, (message.flow.node,), message.envelope.to)

    def must_wait(self, session: Session, flow: FlowKeys) -> bool:
        """Return whether a message of this flow must wait behind an earlier message."""
        backlog = self.backlogs.get(session)
        return backlog is not None and (backlog.has_queued(flow.path) or backlog.has_queued(flow.receivers))

    def put(self, session: Session, message: WaitingMessage) -> None:
        """Queue a message, which holds its ticket until it has left."""
        if self._is_closed:
            settle(message.turn)
            if message.send is not None:
                self._report(message, _STOPPED)
            return
        backlog = self.backlogs.get(session) or self.backlogs.setdefault(session, _SessionBacklog(session))
        message.arrived_at = self._loop.time()
        # Keep the sender's credit until `_forget` or `_drop` releases the ticket.
        message.ticket.held += 1
        backlog.size += _size_of(message)
        # `setdefault` registers the first message of a `latest=` series. A later one takes its place.
        if (name := _latest_of(message)) is not None and (older := backlog.latest.setdefault(name, message)) != message:
            self._replace(backlog, older, message)
            return
        backlog.count += 1
        if backlog.enter(message):
            self._start(session, backlog, message)

    def turn(self, session: Session, flow: FlowKeys, begin: Callable[[], None] | None = None) -> "asyncio.Future[None]":
        """Queue a marker, and return a future that resolves when the flow's earlier messages have left.

        Without `begin`, the later messages wait a loop iteration for the task that awaits that future.
        """
        # The marker waits only for earlier messages, never for a full receiver.
        marker = WaitingMessage(flow._replace(is_blocked=bool), Envelope(Kind.CALL), NoTicket(), None)
        marker.turn = turn = self._loop.create_future()
        marker.begin = begin
        self.put(session, marker)
        if not turn.done():
            turn.add_done_callback(functools.partial(self._withdraw, session, self.backlogs[session], marker))
        return turn

    def reply_when_routed(self, session: Session, ping: Envelope, ticket: Ticket) -> None:
        """Reply to a client's ping when its earlier events have their receivers.

        A subscription that ends after the client's `flush` would otherwise neither get nor count those events.
        """
        reply = Envelope(Kind.REPLY, "", ping.id)
        if isinstance(ticket, NoTicket) or not self.must_wait(session, INTAKE):  # only credit bounds the queue
            session.reply(reply)
            return

        timer: asyncio.TimerHandle

        def send_reply() -> None:
            timer.cancel()
            message.send = None
            session.reply(reply)

        async def on_turn(_: WaitingMessage) -> None:
            send_reply()

        def reply_if_stalled(former_head: WaitingMessage) -> None:
            nonlocal timer
            if intake and intake[0] is not former_head:
                timer = self._loop.call_later(_ROUTING_WAIT_S, reply_if_stalled, intake[0])
            else:
                send_reply()

        intake = self.backlogs[session].queues[INTAKE.path[0]]
        timer = self._loop.call_later(_ROUTING_WAIT_S, reply_if_stalled, intake[0])
        message = WaitingMessage(INTAKE, ping, ticket, on_turn)
        self.put(session, message)

    def when_empty(self, session: Session, callback: Callable[[], object]) -> None:
        """Call `callback` as soon as a session has no waiting message. It replaces the session's earlier callback."""
        if session in self.backlogs:
            self.backlogs[session].on_empty = callback
        else:
            callback()

    def queued(self, session: Session, key: Hashable) -> Iterator[WaitingMessage]:
        """Iterate over one queue, from its head. The caller must not add to the queue meanwhile."""
        return iter(self.backlogs[session].queues[key])

    def session_closed(self, session: Session) -> None:
        """Keep sending an ended session's messages, within limits.

        Drop them if the client has moved to another node.
        """
        self.fence.session_closed(session)
        if session not in self.backlogs:
            return
        if session.has_moved and session is self.backlogs[session].sessions[-1]:
            self._drop(session, OVERTAKEN)
            return
        self._departed[session] = None
        size = sum(self.backlogs[each].size for each in self._departed)
        while len(self._departed) > self._departed_max or (size > _DEPARTED_BYTES_MAX and len(self._departed) > 1):
            oldest = self.backlogs[next(iter(self._departed))]
            size -= oldest.size * sum(each in self._departed for each in oldest.sessions)
            self._drop(oldest.sessions[0], _DEPARTED)

    def on_moved(self, client: str, channel: Channel, epoch: int) -> int:
        """Drop the queued and future messages of a client's former connection. Return the number of queued ones."""
        before = self._recorder.drops.count
        for session in self._sessions_of(client, channel, epoch):
            self._abandon(session)
        return self._recorder.drops.count - before

    def on_reconnected(self, session: Session, epoch: int) -> None:
        """Keep the queued messages of a client's former connection ahead of its new ones. Drop the unread ones."""
        for former in self._sessions_of(session.peer, session.channel, epoch):
            if former is session:
                continue
            former.has_moved = True
            if (backlog := self.backlogs.get(former)) is not None and session not in self.backlogs:
                backlog.sessions.append(session)
                self.backlogs[session] = backlog

    async def drain(self) -> None:
        """Return when no message waits. The caller must set a timeout."""
        while tasks := self._tasks():
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Drop and count all waiting messages, and all later casts and events."""
        self._is_closed = True
        self.fence.close()
        tasks = self._tasks()
        for backlog in self._distinct_backlogs():
            self._drop(backlog.sessions[0], _STOPPED)
        await cancel_all(*tasks)

    def _tasks(self) -> list[asyncio.Task[None]]:
        return [task for backlog in self._distinct_backlogs() for task in backlog.tasks]

    def _distinct_backlogs(self) -> list[_SessionBacklog]:
        return list(dict.fromkeys(self.backlogs.values()))

    def _sessions_of(self, client: str, channel: Channel, epoch: int) -> list[Session]:
        """Return the open or departed sessions of the connection that `epoch` identifies."""
        sessions = (*self.fence.sessions, *self._departed)
        return [it for it in sessions if it.peer == client and it.channel is channel and it.hello.epoch == epoch]

    def _remove(self, backlog: _SessionBacklog) -> None:
        for session in backlog.sessions:
            del self.backlogs[session]
            self._departed.pop(session, None)

    def _withdraw(self, session: Session, backlog: _SessionBacklog, marker: WaitingMessage, _: object) -> None:
        """Remove the marker of an abandoned call. Otherwise retried calls would fill a blocked flow."""
        # A marker without keys has left already, and a marker at the head has a task that removes it.
        if self.backlogs.get(session) is backlog and marker.keys and not backlog.is_first(marker):
            following = backlog.leave(marker)
            self._forget(backlog, marker)
            for message in following:
                self._start(session, backlog, message)

    def _replace(self, backlog: _SessionBacklog, older: WaitingMessage, newer: WaitingMessage) -> None:
        """Replace a queued message by a newer message of its `latest=` series, at the same position."""
        self._recorder.superseded += 1
        backlog.size -= _size_of(older)
        ticket = older.ticket
        older.envelope = newer.envelope
        older.ticket = newer.ticket
        older.send = newer.send
        older.arrived_at = newer.arrived_at
        ticket.release()

    def _start(self, session: Session, backlog: _SessionBacklog, message: WaitingMessage) -> None:
        work = self._send_from(session, backlog, message)
        context = self._context.copy()
        context.run(client_var.set, session.peer)
        task = start_task(work, self._loop, name="fdn-flow", context=context)
        backlog.tasks.add(task)
        task.add_done_callback(backlog.tasks.discard)

    async def _send_from(self, session: Session, backlog: _SessionBacklog, message: WaitingMessage) -> None:
        """Send the message at the head of its queues, and then each message that it has blocked."""
        sends_left = _SENDS_PER_PASS_MAX
        while True:
            if sends_left <= 0:
                sends_left = _SENDS_PER_PASS_MAX
                await yield_to_loop()
            while self.fence.is_shut():
                await self.fence.opened()
            flow = message.flow
            if (
                # The message is in the first stage, and its receivers make it wait: move it to the second stage.
                message.keys is flow.path
                and flow.receivers
                and (backlog.has_queued(flow.receivers) or flow.is_blocked())
            ):
                following = backlog.leave(message)
                message.keys = flow.receivers
                if backlog.enter(message):
                    self._start(session, backlog, message)
            else:
                if message.send is not None or message.turn is not None or backlog.latest:
                    await self._send(backlog, message)
                if self.backlogs.get(session) is not backlog:
                    return  # dropped meanwhile
                sends_left = 0 if message.turn is not None and message.begin is None else sends_left - 1
                following = backlog.leave(message)
                self._forget(backlog, message)
            if not following:
                return
            message, *others = following
            for other in others:
                self._start(session, backlog, other)

    async def _send(self, backlog: _SessionBacklog, message: WaitingMessage) -> None:
        # From here on, a newer message must not replace this one.
        if backlog.latest and backlog.latest.get(name := _latest_of(message)) is message:
            del backlog.latest[name]
        if message.begin is not None:
            message.begin()
        settle(message.turn)
        if message.send is not None:
            try:
                await message.send(message)
            except Error as error:
                self._report(message, error)
                sender, number = backlog.sessions[-1], message.envelope.id
                # Without an id, the error makes the client's next flush raise.
                is_refused = isinstance(error, NotFound | Unreachable)
                if number or (is_refused and not sender.is_client_without(DELIVERY_REPORTS)):
                    sender.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error))))
            except Exception as fault:  # a bug in fdn must cost one message, not the whole flow
                self._report(message, repr(fault))

    def _forget(self, backlog: _SessionBacklog, message: WaitingMessage) -> None:
        backlog.count -= 1
        backlog.size -= _size_of(message)
        if not backlog.count:
            self._remove(backlog)
            backlog.on_empty()
        message.ticket.release()

    def _abandon(self, session: Session) -> None:
        session.has_moved = True
        if session in self.backlogs and session is self.backlogs[session].sessions[-1]:
            self._drop(session, OVERTAKEN)

    def _drop(self, session: Session, reason: str) -> None:
        self._remove(backlog := self.backlogs[session])
        for task in backlog.tasks:
            task.cancel()
        for message in backlog.messages():
            if message.turn is not None:
                message.turn.cancel()
            elif message.send is not None:
                self._report(message, reason)
            message.ticket.release()

    def _report(self, message: WaitingMessage, reason: object) -> None:
        envelope = message.envelope
        if not envelope.id:  # otherwise the client waits for a reply
            kind = "cast" if envelope.kind == Kind.CAST else "event"
            self._recorder.drops.report(
                kind, envelope.to, reason, run_length(envelope) if envelope.kind == Kind.RUN else 1
            )


def _size_of(message: WaitingMessage) -> int:
    body = message.envelope.body
    return _MESSAGE_BYTES if body is None else _MESSAGE_BYTES + len(body)


def _latest_of(message: WaitingMessage) -> Hashable | None:
    """Return the key under which a later value replaces the message, or None."""
    envelope = message.envelope
    series = None if envelope.id else series_of("", envelope.to, envelope.meta)
    # None stays None.
    return series and (message.flow.path, message.flow.receivers, series)
