"""The client's sans-I/O protocol core: it sends messages, tracks the open calls, and routes each received envelope.

It has no sockets, clocks or threads. `fdn.client.receivers` holds the subscriptions and services,
`fdn.client.core_jobs` runs the incoming calls and casts, and `fdn.client.moves` decides when to leave a live node. A
timer attribute, whose name ends in `_at` or `_until`, is 0 while it is not set.

After each event, the driver does the following, in order:

1. Pass in the input: `on_frame`, and socket events such as `connection.on_lost` and `connection.on_invalid_address`.
2. Call `tick`.
3. Carry out `take_effects()` until none is left. `OpenSocket`, `CloseSocket`, `SetAside` and `DrainSockets` act on
   sockets, `LogNotice` on the log, and `StartJob` and `CancelJob` on handlers.
4. For each open socket, send `link.next_frame(now)` until it returns None. Give a frame that the socket does not accept
   to `link.put_back`.
5. Sleep until `next_deadline()`, or until a socket is readable.

Signals fire during these steps, and a woken operation inspects the core afterwards. Only one thread at a time may use
the core.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.client.bodies import Body
from fdn.client.client_link import MOVED, ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import INHERITED, TO_CALLEE, Kind, Meta, ReceivedEnvelope, encode
from fdn.client.connection import ClientConnection, ConnectionEffect, ConnectionListener
from fdn.client.core_jobs import TO_CALLER, CoreJobs, refuse
from fdn.client.core_notices import CLOSED, TOO_SLOW, UNSUBSCRIBED, CoreNotices
from fdn.client.moves import ClientMoves
from fdn.client.next_node import SeedAddresses
from fdn.client.overload_throttle import OverloadThrottle
from fdn.client.partition_failover import PartitionFailover
from fdn.client.pending import Confirmation, Pending, ReplyStream
from fdn.client.receivers import ReceiverTable, closed_meanwhile
from fdn.client.serving import CancelJob, ServedName, StartJob
from fdn.errors import (
    Denied,
    Error,
    Overloaded,
    Unreachable,
    VersionMismatch,
    from_wire,
    to_wire,
)
from fdn.messages.drop_log import EXPIRED
from fdn.messages.holdups import GAP, HOLDUP, MARK, REPORT

if TYPE_CHECKING:
    from fdn.client.former_node import FormerNode
    from fdn.client.inbox import Inbox
    from fdn.client.kept_messages import KeptMessages

__all__ = ("CancelJob", "Core", "Effect", "StartJob")

_CARRIED_BY_RUNS: Final = frozenset((Meta.HEADERS, Meta.TRACE, Meta.TRACESTATE))
_DRAINING: Final = "fdn.draining"
_CUT_OFF: Final = "fdn.cut_off"
_WEDGED: Final = "fdn.wedged"
_RELEASE_POLL_S: Final = 0.01  # between two checks for space, while held messages wait for a backlogged receiver


Effect = ConnectionEffect | StartJob | CancelJob


class Core(CoreJobs, ConnectionListener):
    """The sans-I/O state of one client.

    Args:
        seeds: Coordination endpoints of nodes.
        reconnect: Whether to connect to another node after losing the current one.
        number: The start of the request ids. It is random, so that a late reply to an earlier process matches no call.

    Attributes:
        node: The client's id.
        connection: The connection to the node.
        failover: Moves the client away from a node that a network partition has cut off.
        moves: Polls for the members, and moves the client away from a node that drains or is wedged.
        formers: The nodes that the client has left, and whose connections still have work.
        kept: By channel, the acknowledged casts and events that their nodes have not delivered yet.
        receivers: The subscriptions and services.
        notices: Writes the warnings.
        drops: Counts and logs the casts and events that the client has lost.
        casts: The number of casts that were ever queued.
        is_closing: Whether the client waits for the confirmation of its last messages.
        lossy_channels: The channels on which casts or events may have been lost since their last flush.
        overtaken: The log line about flushed messages that a former node has dropped, until the next flush.
        denied: The node's last refusal of an event or cast since the last flush, or None.
        stream_changes: Rises whenever the subjects of durable streams may have changed; 0 without streams.
        reads_paused_until: The time until which the driver reads nothing, so that handlers can catch up; 0 for no
            pause.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        *,
        cluster: str,
        node: str,
        name: str,
        timeout_s: float,
        reconnect: bool,
        rand: Callable[[], float],
        number: int,
    ) -> None:
        self._effects: list[Effect] = []
        self.reconnects = reconnect
        self._rand = rand
        self._number = number
        self.node = node
        self._identity: dict[str, Any] = {"node": node, "name": name, "tags": {"language": "python"}}
        self.connection = ClientConnection(
            SeedAddresses(seeds, rand),
            cluster=cluster,
            identity=self._identity,
            timeout_s=timeout_s,
            reconnect=reconnect,
            # The connections' epochs also start at a random value, of 32 bits.
            epoch=number & 0xFFFFFFFF,
            listener=self,
            emit=self._effects.append,
        )
        self.may_note = self.connection.may_note
        self._send_queues = {name: link.send_queue for name, link in self.connection.links.items()}
        # By id, the calls and acknowledged events that await a reply, whether sent or still queued.
        self._calls: dict[int, Pending] = {}
        self.failover = PartitionFailover(self, self._calls, rand)
        self.formers: list[FormerNode] = []
        self.kept: dict[str, KeptMessages] = {}
        self.notices = CoreNotices(self._effects.append)
        self.drops = self.notices.drops
        self.receivers = ReceiverTable(self.connection, self.notices, self.formers, self.on_envelope, self._route)
        # Every received message reads these tables of `receivers`.
        self._inboxes = self.receivers.inboxes
        self._services = self.receivers.targets
        self._held = self.receivers.held
        self.moves = ClientMoves(self, rand)
        self.receivers.on_subscription_waits = self.moves.poll_soon
        self.casts = 0
        self.overtaken = ""
        self.lossy_channels: set[str] = set()
        self.is_closing = False
        self.reads_paused_until = 0.0
        self._backlogged_count = 0  # messages that have found their queue half full since the last pause
        self._throttle = OverloadThrottle()
        self.stream_changes = 0
        self.denied: Error | None = None

    @property
    def serves(self) -> bool:
        """Whether this client offers a service, or still runs a handler."""
        return bool(self._services or self.connection.links["data"].jobs)

    @property
    def has_receivers(self) -> bool:
        """Whether this client has a subscription or a service."""
        return bool(self._inboxes or self._services)

    @property
    def has_backlog(self) -> bool:
        """Whether a send queue holds more than one small message."""
        return self._send_queues["events"].has_backlog or self._send_queues["data"].has_backlog

    @property
    def has_work(self) -> bool:
        """Whether this client has a subscription, a service, a program's open request, or an unsent cast or event."""
        has_calls = any(pending is not self.moves.members_request for pending in self._calls.values())
        return self.has_receivers or has_calls or any(link.send_queue.has_queued_one_way for link in self.links())

    def rename(self, node: str, name: str, number: int) -> None:
        """Give a core that has never connected a new identity. The class describes the arguments."""
        self.node = node
        self._number = number
        self._identity.update(node=node, name=name)
        self._effects.clear()

    def new_number(self) -> int:
        """Return a new id for a call, subscription or service."""
        self._number += 1
        return self._number

    def links(self) -> list[ClientLink]:
        """Return the `data` and `events` links to the former nodes and to the current one."""
        links = (*(it for former in self.formers for it in former.links), *self.connection.links.values())
        return [link for link in links if link.name != "coordination"]

    def credit_granted(self) -> list[tuple[int, int]]:
        """Return the credit of each open link. It rises while the nodes take messages."""
        return [link.credit.granted for link in self.links() if link.ready]

    def open_calls(self) -> Iterable[Pending]:
        """Return the requests that await a reply."""
        return self._calls.values()

    def open_call(self, number: int) -> Pending | None:
        """Return the request with an id, if it awaits a reply."""
        return self._calls.get(number)

    def link_of(self, pending: Pending) -> ClientLink:
        return pending.link or self.connection.links[pending.channel]

    # -- the driver

    @property
    def has_effects(self) -> bool:
        return bool(self._effects)

    def take_effects(self) -> list[Effect]:
        """Remove and return the effects that the driver must carry out."""
        effects = self._effects[:]
        self._effects.clear()
        return effects

    def tick(self, now: float) -> None:
        """Handle all expired timers."""
        self.connection.tick(now)
        self.notices.ticked_at = now
        if self.reads_paused_until and now >= self.reads_paused_until:
            self.reads_paused_until = 0.0
        if self._throttle.ends_at:
            send_queue = self._send_queues["data"]
            send_queue.is_throttled = self._throttle.should_stall(
                # The first argument estimates the calls in flight: all calls, less the messages that are still queued.
                len(self._calls) - len(send_queue),
                len(send_queue.waiters),
                now,
            )
        if self.notices.due_at and now >= self.notices.due_at:
            self.notices.flush()
        moves = self.moves
        if moves.polls_at and now >= moves.polls_at:
            moves.poll(now)
        if self.receivers.offer_retry_at and now >= self.receivers.offer_retry_at:
            self.receivers.offer_retry_at = 0.0
            if not moves.begin(now, "refuses a service"):
                self.receivers.retry_offers(now)
        if self.receivers.subscribe_retry_at and now >= self.receivers.subscribe_retry_at:
            self.receivers.retry_subscriptions(lambda: moves.begin(now, "refuses a subscription"))
        if self.receivers.checks_grace_at and now >= self.receivers.checks_grace_at:
            self.receivers.check_grace(now)
        if moves.reason or moves.wedged_members:
            moves.tick(now)
        if moves.pause is not None and 0 < moves.pause.due_at <= now:
            moves.pause.lift()
        if self.failover.due_at:
            self.failover.tick(now)
        if self._held:
            self.receivers.release_held()
        if self.formers:
            for former in self.formers:
                former.tick(now)
            self.formers[:] = [former for former in self.formers if not former.is_over]

    def next_deadline(self) -> float | None:
        """Return the time at which `tick` is due, or None."""
        times = [
            self.connection.next_deadline(),
            self.moves.polls_at,
            self.receivers.offer_retry_at,
            self.receivers.subscribe_retry_at,
            self.receivers.checks_grace_at,
            self.failover.due_at,
        ]
        times += self.notices.due_at, self.reads_paused_until, self._throttle.ends_at
        if self.moves.pause is not None:
            times.append(self.moves.pause.due_at)
        if self.formers or self._held:
            times += (former.next_deadline() for former in self.formers)
            times += (self.notices.ticked_at + _RELEASE_POLL_S for held in self._held.values() if held.is_due)
        return min(filter(None, times), default=None)

    def close(self) -> None:
        """Fail all calls, end all subscriptions and services, and disconnect. The core can be used again.

        Every stop of the client ends here, and this method logs whatever is left.
        """
        self.is_closing = False
        for link in self.links():
            self.notices.warn_of_unconfirmed(link)
        self.receivers.close_all()
        for kept in self.kept.values():
            kept.close()
        error = closed_meanwhile()
        for pending in list(self._calls.values()):
            pending.fail(error)
        self._calls.clear()
        for link in self.links():
            self._end_jobs(link)
        formers = self.formers[:]
        self.formers.clear()
        self.connection.disconnect()
        for former in formers:
            for link in former.links:
                self.notices.drop_unsent(link, CLOSED)
            former.close(self.notices.ticked_at)
        for link in self.connection.links.values():
            self.notices.drop_unsent(link, CLOSED)
        self.receivers.closed_inboxes.clear()
        self.notices.flush()
        self.receivers.offer_retry_at = self.reads_paused_until = self._throttle.ends_at = 0.0
        self.receivers.subscribe_retry_at = 0.0
        self.moves.on_disconnected()
        self._send_queues["data"].is_throttled = False
        self.failover.reset()

    # -- calls, casts and events

    def call(
        self,
        pending: Pending,
        body: bytes,
        *,
        headers: Mapping[str, str] | None = None,
        streams: bool = False,
        send_options: Mapping[int, Any] | None = None,
    ) -> None:
        """Queue a CALL, and register `pending` to receive its reply.

        Args:
            body: The encoded payload.
            streams: Whether a request stream follows.
            send_options: Further meta, such as the key, priority and trace.
        """
        meta = {}
        if headers or send_options:
            meta = self.meta_of(headers, send_options)
            if Meta.POLICY in meta and "policies" not in self.connection.links["data"].features:
                raise VersionMismatch("policy= needs a node of fdn 0.7.0 or later", hint="upgrade the nodes first")
            if Meta.INSTANCE in meta and "instances" not in self.connection.links["data"].features:
                raise VersionMismatch("fdn.Reply needs a node of fdn 0.7.0 or later", hint="upgrade the nodes first")
        if isinstance(pending, ReplyStream):
            meta[Meta.WINDOW] = pending.reply.window
        if streams:
            meta[Meta.REQUEST_STREAM] = True
        pending.outgoing = QueuedEnvelope(
            Kind.CALL, pending.target, pending.number, body, pending.deadline_at, meta, pending.on_sent
        )
        self._send_queues[pending.channel].put(pending.outgoing)
        self._calls[pending.number] = pending

    def confirm(self, link: ClientLink, payload: object = None) -> Confirmation:
        """Queue a ping behind a link's messages, and return its pending call."""
        ping = Confirmation(link, self.new_number())
        if link is not self.connection.links[link.name]:
            ping.link = link
        ping.outgoing = QueuedEnvelope(Kind.CALL, ping.target, ping.number, encode(payload), on_sent=ping.on_sent)
        link.send_queue.put(ping.outgoing)
        self._calls[ping.number] = ping
        return ping

    def forget(self, pending: Pending) -> None:
        """Abandon a call. If it was sent and has no reply yet, send CANCEL. Idempotent."""
        # breaks a reference cycle, which only the garbage collector would free
        outgoing, pending.outgoing = pending.outgoing, None
        if self._calls.pop(pending.number, None) is None or pending.over:
            return
        if not pending.sent and outgoing is not None:
            outgoing.dropped = True
        elif (link := self.link_of(pending)).ready:
            link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", pending.number))
        pending.fail(Error("this call was given up"))  # stops the code that still produces the call's request stream

    def cancel_as_late(self, pending: Pending) -> bool:
        """Cancel a sent call, but keep it for the ERROR that says why it is late. Return False if none can come."""
        link = self.link_of(pending)
        if is_sent := pending.sent and link.ready:
            link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", pending.number, encode("late")))
        return is_sent

    def abort_call(self, link: ClientLink, number: int, error: Error, *, is_job: bool) -> None:
        """Fail an open call or a job, at both ends."""
        if is_job:
            refuse(link, number, error)
            self._cancel_job(link.jobs.pop(number))
        else:
            link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", number))
            self._calls.pop(number).fail(error)

    def send_item(self, pending: Pending, body: bytes) -> None:
        """Queue one item of a call's request stream."""
        self.link_of(pending).send_queue.put(item := QueuedEnvelope(Kind.ITEM, TO_CALLEE, pending.number, body))
        pending.request.sent(len(item.body))  # the queue may have removed type notes

    def end_items(self, pending: Pending, error: BaseException | None = None) -> None:
        """End a call's request stream, normally or with `error`."""
        if not pending.over:
            body = encode(None if error is None else to_wire(error))
            self.link_of(pending).send_queue.put(QueuedEnvelope(Kind.END, TO_CALLEE, pending.number, body))

    def take_item(self, stream: ReplyStream) -> Body:
        """Take the oldest item of a reply stream, and send new credit if it is due. There must be an item."""
        item: Body = stream.reply.take()
        granted = stream.reply.grant()
        if granted is not None and not stream.over:
            self.link_of(stream).send_queue.put(QueuedEnvelope(Kind.CREDIT, TO_CALLER, stream.number, encode(granted)))
        return item

    def cast(
        self,
        target: str,
        body: bytes,
        headers: Mapping[str, str] | None = None,
        send_options: Mapping[int, Any] | None = None,
    ) -> None:
        self.casts += 1
        if send_options:
            self._put("data", QueuedEnvelope(Kind.CAST, target, 0, body, meta=self.meta_of(headers, send_options)))
        elif headers:
            self._send_queues["data"].put_one_way(Kind.CAST, target, body, {Meta.HEADERS: {**headers}})
        else:
            self._send_queues["data"].put_one_way(Kind.CAST, target, body)

    def publish(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None = None,
        send_options: Mapping[int, Any] | None = None,
    ) -> None:
        """Queue an EVENT that gets no acknowledgement."""
        meta = self.meta_of(headers, send_options) if headers or send_options else None
        if not meta or _CARRIED_BY_RUNS.issuperset(meta):
            self._send_queues["events"].put_one_way(Kind.EVENT, subject, body, meta or None)
        else:
            self._put("events", QueuedEnvelope(Kind.EVENT, subject, 0, body, meta=meta))

    def send_acknowledged(self, pending: Pending, outgoing: QueuedEnvelope) -> None:
        """Queue a CAST or EVENT, and register `pending` to receive the node's acknowledgement."""
        pending.outgoing = outgoing
        self._send_queues[pending.channel].put(outgoing)
        self._calls[pending.number] = pending

    def meta_of(self, headers: Mapping[str, str] | None, send_options: Mapping[int, Any] | None) -> dict[int, Any]:
        """Join headers and send options into the meta of an envelope."""
        meta = {**send_options} if send_options else {}
        if INHERITED in meta and (inherited := self.connection.known_cluster.headers_in(meta.pop(INHERITED))):
            meta[Meta.HEADERS] = inherited
        if headers:
            meta[Meta.HEADERS] = {**meta.get(Meta.HEADERS, {}), **headers}
        return meta

    # -- connection events

    def on_ready(self, channel: str, now: float) -> None:
        """Restore the state that outlives connections: open the needed channels, offer services, and resubscribe."""
        if self.moves.pause is not None:
            self.moves.pause.on_ready(channel, now)
        match channel:
            case "coordination":
                self.moves.on_connected(now)
                if self._services or len(self._send_queues["data"]):
                    self.connection.ensure_channel("data", now)
                if self._inboxes or len(self._send_queues["events"]):
                    self.connection.ensure_channel("events", now)
            case "data":
                self.receivers.on_ready(channel, now)
            case "events":
                # Adds 1 if the node has durable streams, so that the client fetches their subjects again.
                self.stream_changes += self.connection.links[channel].has_streams
                self.receivers.on_ready(channel, now)
        for kept in self.kept.values():
            kept.repeat(now)

    def events_being_stored(self) -> list[Pending]:
        """Return the events that wait only for a durable stream, and not for a full receiver."""
        events = ((it, it.outgoing.meta or {}) for it in self._calls.values() if it.channel == "events" and it.outgoing)
        return [it for it, meta in events if Meta.DEDUP_ID in meta and Meta.DELIVERY not in meta]

    def is_pending(self, request: Pending) -> bool:
        """Return whether a caller still waits for the reply to a request."""
        return request.number in self._calls

    def awaits_replies(self) -> bool:
        """Return whether a sent call on the `data` channel still waits for its reply."""
        return any(pending.sent and pending.channel == "data" for pending in self._calls.values())

    def on_lost(self, error: Error, now: float) -> None:
        """Fail the calls in flight, and cancel the jobs that need a reply.

        Unsent messages, subscriptions and services wait for the next connection. Without reconnection, they end too.
        """
        lost = {name: link for name, link in self.connection.links.items() if not link.is_dormant}
        self.on_links_lost(list(lost.values()), error, is_orderly=bool(self.moves.reason))
        self.moves.on_disconnected()
        self.failover.reset()
        self.receivers.on_lost(lost, now)
        if not self.reconnects:
            self._end_for_good(error)

    def on_resumed(self) -> None:
        """Let the subscriptions go on."""
        self.receivers.on_resumed()

    def on_links_lost(self, links: list[ClientLink], error: Error, *, is_orderly: bool) -> None:
        """End the calls and jobs of a connection. Its unsent calls belong to the main connection afterwards.

        Args:
            is_orderly: Whether the node has announced its stop, so that the program expects no loss.
        """
        for kept in self.kept.values():
            kept.on_lost(links)
        for pending in [each for each in self._calls.values() if self.link_of(each) in links]:
            pending.link = None
            if pending.sent or not self.reconnects:
                del self._calls[pending.number]
                pending.fail(
                    Unreachable(
                        f"{error.message} before it answered {pending.target}",
                        hint="whether it was carried out is not known"
                        if pending.sent
                        else "it was not sent; try again",
                        maybe_carried_out=pending.sent,
                    )
                )
        for link in links:
            if link.send_queue.unconfirmed:
                self.lossy_channels.add(link.name)
            if self.is_closing or is_orderly:
                self.notices.warn_of_unconfirmed(link)
            link.send_queue.on_lost()
            self._end_jobs(link)
            for held in self._held.values():
                held.on_lost(link)
        for service in self._services.values():
            service.drop_ended_calls()

    def on_set_aside(self, links: list[ClientLink]) -> None:
        """Leave the open requests with the links that have just gone to a former node."""
        by_channel = {link.name: link for link in links}
        for pending in self._calls.values():
            pending.link = pending.link or by_channel.get(pending.channel)
        self._send_queues = {name: link.send_queue for name, link in self.connection.links.items()}

    def on_envelope(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Route a received envelope to its call, job, subscription or service, unless it must wait for its turn."""
        if self._held and (held := self.receivers.holder_of(link, received)) is not None:
            held.put(link, received, now)
            self.receivers.release(held)
        elif (kind := received.kind) == Kind.CALL and link.name == "data":
            self._on_call(link, received, now)
        # The fast path for a plain call. A subclass, such as `ReplyStream`, goes through `_on_reply`.
        elif kind == Kind.REPLY and not received.meta and type(call := self._calls.get(received.id)) is Pending:
            if call.channel == link.name:
                self._calls.pop(call.number).finish(received.body)
        else:
            self._route(link, received, now)

    def _route(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        channel, jobs = link.name, link.jobs
        match received.kind:
            case Kind.ITEM | Kind.REPLY if received.to != TO_CALLEE:
                self._on_reply(link, received, now)
            case Kind.CALL | Kind.CAST if channel == "data":
                self._on_call(link, received, now)
            case Kind.RUN if channel == "data" and not received.id:
                self._on_cast_run(link, received, now)
            case Kind.ACK if received.id in self._calls and self._calls[received.id].channel == channel:
                self._calls.pop(received.id).finish(received.body)
            # The id 0 means that the node has refused a cast or an event.
            case Kind.ERROR if received.id == 0:
                self._on_denied(error := from_wire(received.body))
                self.failover.on_failed(error, str(error.facts.get("unoffered")), now)
            case Kind.END if Meta.NEXT in received.meta:
                for former in self.formers:
                    former.move_call(link, received)
            case Kind.ERROR | Kind.END if received.to != TO_CALLEE:
                self._on_reply(link, received, now)
            case Kind.EVENT | Kind.RUN if received.id in self._inboxes:
                self._on_events(link, self._inboxes[received.id], received, now)
            case Kind.EVENT | Kind.RUN if received.id in self.receivers.closed_inboxes:
                self.receivers.discard_events(self.receivers.closed_inboxes[received.id], received, UNSUBSCRIBED)
            case Kind.CREDIT if received.to == TO_CALLEE and received.id in self._calls:
                self._calls[received.id].on_request_credit(received.body)
            case Kind.CREDIT if received.to == TO_CALLER and received.id in jobs:
                job = jobs[received.id]
                job.reply.on_credit(received.body)
                job.signal.fire()
            case Kind.ITEM | Kind.END if received.id in jobs:
                self._on_item(jobs[received.id], received, now)
            case Kind.CANCEL if received.id in jobs:
                self._on_cancel(jobs[received.id], received.body)
            case Kind.CORE if received.to == _DRAINING and channel == "coordination":
                self.moves.on_drain_notice(received.body, now)
            case Kind.CORE if received.to == _CUT_OFF and channel == "coordination" and self.reconnects:
                self.failover.on_notice(now)
            case Kind.CORE if received.to == _WEDGED and channel == "coordination" and self.reconnects:
                self.moves.on_wedge_notice(now)
            case Kind.CORE if received.to == "fdn.node_keys" and self.connection.on_node_keys is not None:
                self.connection.on_node_keys(received.body)
            case Kind.CORE if received.to == "fdn.delivered" and channel in self.kept:
                self.kept[channel].on_delivered(received.body)
            case Kind.CORE if received.to == "fdn.store":
                self.connection.known_cluster.on_store(received.body)
            case Kind.CORE if received.to == "fdn.notes" and link is self.connection.links["coordination"]:
                self.connection.accept_notes(received.body is True)
            case Kind.CORE if received.to == "fdn.streams":
                self.stream_changes += 1
                self.connection.links["events"].has_streams = True
            case Kind.CORE if received.to in (MARK, HOLDUP) and type(received.body) is int:
                self._on_backlog_request(link, received, now)
            case Kind.CORE if received.to == REPORT:
                self.receivers.report(link)
            case Kind.CORE if received.to == GAP and received.id in self._inboxes:
                for reader in self._inboxes[received.id].readers:
                    reader.on_gap()
            case Kind.CORE if received.to == MOVED and channel == "events" and received.body != 0:
                dropped = f"has dropped {received.body}" if type(received.body) is int else "may have dropped"
                self.overtaken = f"the former node {dropped} waiting event(s), because newer ones would overtake them"

    def _on_events(self, link: ClientLink, inbox: Inbox, received: ReceivedEnvelope, now: float) -> None:
        if link is self.connection.links["events"]:
            inbox.arrived += len(received.body) if received.kind == Kind.RUN else 1
        if inbox.is_barrier:
            return
        if received.kind == Kind.EVENT:
            event = inbox.event_of(received, inbox.decodes_on_arrival)
            is_repeated = (Meta.STAMP in received.meta or Meta.TERM in received.meta) and inbox.is_repeated(received)
            if is_repeated or (received.deadline_ms and self._drop_if_expired(link, inbox, received, now)):
                if event.missed:
                    inbox.skip(event.missed - 1)
                return
            if event._number:
                inbox.number_event(event, link)
            # `put` returns False if it had to drop the oldest event.
            count, dropped = 1, 0 if inbox.put(event) else inbox.dropped_last
        else:
            count, dropped = len(received.body), inbox.put_run(received)
        if dropped:
            self.drops.report("event", inbox.pattern, TOO_SLOW, dropped)
        if inbox.needs_pause:
            self._on_backlogged(count, now)

    def _drop_if_expired(self, link: ClientLink, inbox: Inbox, event: ReceivedEnvelope, now: float) -> bool:
        """Return whether an event's deadline has passed in transit, and count such an event as dropped."""
        if is_expired := link.transit.age_s(event.meta, now) * 1000 >= event.deadline_ms:
            self.drops.report("event", inbox.pattern, EXPIRED)
        return is_expired

    def _on_backlog_request(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        self.receivers.on_backlog_request(link, received, now)
        if received.to == MARK and isinstance(self.receivers.get(received.id), ServedName):
            # Handlers may run while the socket is read, so stop reading until the mark is sent.
            self.reads_paused_until = max(self.reads_paused_until, now)

    def _on_denied(self, error: Error) -> None:
        """Keep the node's refusal of a cast or event for the next flush, because no caller waits for it.

        Only the first refusal since the last flush is logged.
        """
        if self.denied is None:
            self.notices.warn(f"the node did not take a message: {error}")
        self.denied = error

    # -- replies

    def _on_reply(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Pass a REPLY, ERROR, ITEM or END to the call, subscription or service that has its id."""
        channel, pending = link.name, self._calls.get(received.id)
        if received.kind == Kind.ERROR:
            if isinstance(error := from_wire(received.body), Denied):
                # Commands ask for the problems on the side, and work without them.
                is_aside = pending is not None and pending.target == "fdn.alerts.problems"
                if not is_aside and "is_expected" not in error.facts:
                    self.notices.warn_once(f"denied by the node: {error.message}")
            elif pending is not None and channel == "data":  # also for streams, which the client does not retry
                self.failover.on_failed(error, pending.target, now)
                if isinstance(error, Overloaded):
                    self._throttle.on_refused(now)
        if pending is not None and pending.channel == channel:
            # True if the callee has to be sent a CANCEL.
            cancels = pending.on_reply(received)
            if pending.over:
                del self._calls[pending.number]
            if cancels:
                link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", pending.number))
        elif (receiver := self.receivers.get(received.id)) is not None and receiver.channel == channel:
            self.receivers.on_reply(receiver, received, now)

    def _end_for_good(self, error: Error) -> None:
        """End all subscriptions, services and unsent messages, because the client will not reconnect."""
        self.receivers.end_all(error)
        for link in self.connection.links.values():
            self.notices.drop_unsent(link, error.message)
        self.notices.flush()

    def _put(self, channel: str, outgoing: QueuedEnvelope) -> None:
        self._send_queues[channel].put(outgoing)
