"""The client's sans-I/O protocol core: it tracks calls, subscriptions and services, and routes messages to them.

It has no sockets, clocks or threads. `fdn.client.core_jobs` runs the incoming calls and casts. A timer
attribute, whose name ends in `_at` or `_until`, is 0 while it is not set.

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

The client leaves a live node in three ways:

- If the node drains or refuses a service, the client *moves*: it connects to the next node, and keeps the former
  connection until that has finished its work. See `fdn.client.former_node`.
- If a network partition has cut the node off, `fdn.client.partition_failover` decides on the move.
- If the node's event loop is wedged, `fdn.client.wedge_failover` decides.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.client.addresses import SeedAddresses
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta, ReceivedEnvelope, encode, meta_of
from fdn.client.connection import (
    MOVED,
    ClientConnection,
    ClientLink,
    ConnectionEffect,
    ConnectionListener,
    LogNotice,
    Phase,
)
from fdn.client.core_jobs import TO_CALLEE, TO_CALLER, CoreJobs, refuse
from fdn.client.inbox import ClientEvent, Inbox, event_of
from fdn.client.overload_throttle import OverloadThrottle
from fdn.client.partition_failover import PartitionFailover
from fdn.client.pending import Confirmation, Pending, ReplyStream
from fdn.client.serving import CancelJob, ServedName, StartJob
from fdn.errors import (
    BadRequest,
    Conflict,
    Denied,
    Error,
    Overloaded,
    Unreachable,
    from_wire,
    to_wire,
)
from fdn.messages.drop_log import DropLog, describe_drop
from fdn.messages.holdups import HOLDUP, MARK
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.client.former_node import FormerNode
    from fdn.client.held_messages import HeldMessages
    from fdn.client.wedge_failover import WedgeFailover

__all__ = ("CancelJob", "Core", "Effect", "StartJob", "closed_meanwhile")

_MEMBERS: Final = "fdn.node.members"
_MEMBERS_EVERY_S: Final = 30.0
_OFFER_BACKOFF_S: Final = 0.1  # the first backoff before a refused service is offered again; it doubles
_OFFER_BACKOFF_S_MAX: Final = 5.0
_ALONE_EVERY_S: Final = 0.5  # the first interval between two polls for the members, while the node has no peers
_ALONE_GROWTH: Final = 1.1  # the factor by which that interval grows
_MEMBERS_TIMEOUT_S: Final = 5.0
_DRAINING: Final = "fdn.draining"
_CUT_OFF: Final = "fdn.cut_off"
_WEDGED: Final = "fdn.wedged"
_WEDGED_EVERY_S: Final = 1.0  # between two polls for the members, while the node is wedged
_FORMERS_MAX: Final = 4  # former nodes whose connections are still open
_STAY_S: Final = 4.0  # after a move, a drain notice of the same node is ignored for this time
_RELEASE_POLL_S: Final = 0.01  # between two checks for space, while held messages wait for a backlogged receiver
_UNREAD_LOG_S: Final = 1.0  # the late events of a closed iterator share one line for this time
_CLOSED_INBOXES_MAX: Final = 256  # closed subscriptions whose late events are still counted
_CLOSED: Final = "the client was closed"
_TOO_SLOW: Final = "the program reads too slowly"
_UNSUBSCRIBED: Final = "the subscription was closed"
# distinct texts for `warn_once`, so that a program with many different errors cannot flood its log
_WARNINGS_MAX: Final = 64


Effect = ConnectionEffect | StartJob | CancelJob


class Core(CoreJobs, ConnectionListener):
    """The sans-I/O state of one client.

    Args:
        seeds: Coordination endpoints of nodes.
        cluster: The cluster's name.
        node: The client's id.
        name: The client's name for display.
        timeout_s: The handshake timeout.
        reconnect: Whether to connect to another node after losing the current one.
        rand: Returns a random number from 0 to 1.
        number: The start of the request ids. It is random, so that a late reply to an earlier process matches no call.

    Attributes:
        node: The client's id.
        connection: The connection to the node.
        failover: Moves the client away from a node that a network partition has cut off.
        formers: The nodes that the client has left, and whose connections still have work.
        held: By id, the messages that wait for those of a former node, for a subscription or service.
        drops: Counts and logs the casts and events that the client has lost.
        casts: The number of casts that were ever queued.
        is_closing: Whether the client waits for the confirmation of its last messages.
        lossy_channels: The channels on which casts or events may have been lost since their last flush.
        overtaken: The log line about flushed messages that a former node has dropped, until the next flush.
        node_drains: Whether any node has announced its drain since this client was created.
        denied: The node's last refusal of an event or cast since the last flush, or None.
        stream_changes: Rises whenever the subjects of durable streams may have changed; 0 without streams.
        members_request: The last request for the members.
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
        self._reconnect = reconnect
        self._rand = rand
        self._number = number
        self.node = node
        self._identity = {"node": node, "name": name}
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
        self._send_queues = {name: link.send_queue for name, link in self.connection.links.items()}
        # By id, the calls and acknowledged events that await a reply, whether sent or still queued.
        self._calls: dict[int, Pending] = {}
        self.failover = PartitionFailover(self, self._calls, rand)
        self._inboxes: dict[int, Inbox] = {}
        self._services: dict[str, ServedName] = {}
        self._withdrawn: list[ServedName] = []  # withdrawn services that may still have queued casts
        self._closed_inboxes: dict[int, Inbox] = {}
        self._unread: dict[str, int] = {}  # by pattern, the unlogged events that iterators have left unread
        self.formers: list[FormerNode] = []
        self.held: dict[int, HeldMessages] = {}
        self._members_at = 0.0  # the time of the next poll for the members
        self._alone_every_s = _ALONE_EVERY_S
        self.members_request: Pending | None = None
        self._wedge: WedgeFailover | None = None
        self._wedged_members: list[Any] = []  # a wedged node's latest member list, until the next `tick`
        self._move_reason = ""  # why the client moves at the next `tick`, if it knows another node
        self._must_move = False  # whether the node stops, so that the client leaves it even without another node
        self._moves_with_gap = False  # whether an older member keeps the subscriptions from moving seamlessly
        self._last_move = "", 0.0  # the id of the node that the client has left last, and the time
        self._offer_retry_at = 0.0  # the end of the backoff after a node has refused a service or a worker
        self.casts = 0
        self.overtaken = ""
        self.lossy_channels: set[str] = set()
        self.is_closing = False
        self.node_drains = False
        self.reads_paused_until = 0.0
        self._backlogged_count = 0  # messages that have found their queue half full since the last pause
        self._throttle = OverloadThrottle()
        self.stream_changes = 0
        self.denied: Error | None = None
        self._warnings: set[str] = set()  # the texts that `warn_once` has logged
        # The time of the last `tick`. `_log_drops_after` needs it, because the core has no clock.
        self._ticked_at = 0.0
        self._logs_drops_at = 0.0
        self.drops = DropLog(self.warn, self._log_drops_after)

    @property
    def reconnects(self) -> bool:
        """Whether the client connects to another node after losing the current one."""
        return self._reconnect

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
        has_calls = any(pending is not self.members_request for pending in self._calls.values())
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

    def link_of(self, pending: Pending) -> ClientLink:
        """Return the link that carries a request."""
        return pending.link or self.connection.links[pending.channel]

    def receivers(self) -> list[Inbox | ServedName]:
        """Return the subscriptions and services."""
        return [*self._inboxes.values(), *self._services.values()]

    def receiver(self, number: int) -> Inbox | ServedName | None:
        """Return the subscription or service with this id, or None."""
        if (inbox := self._inboxes.get(number)) is not None:
            return inbox
        return next((it for it in self._services.values() if it.number == number), None)

    # -- the driver

    @property
    def has_effects(self) -> bool:
        """Whether effects wait for the driver."""
        return bool(self._effects)

    def take_effects(self) -> list[Effect]:
        """Remove and return the effects that the driver must carry out."""
        effects = self._effects[:]
        self._effects.clear()
        return effects

    def on_frame(self, channel: str, frame: bytes, now: float, attachments: Sequence[bytes] = ()) -> None:
        """Handle a received frame."""
        self.connection.on_frame(channel, frame, now, attachments)

    def tick(self, now: float) -> None:
        """Handle all expired timers."""
        self.connection.tick(now)
        self._ticked_at = now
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
        if self._logs_drops_at and now >= self._logs_drops_at:
            self.log_drops()
        if self._members_at and now >= self._members_at:
            self._request_members(now)
            if not self.held and now >= self._last_move[1] + _MEMBERS_EVERY_S:
                for inbox in self._inboxes.values():
                    inbox.forget_old_stamps()
        if self._offer_retry_at and now >= self._offer_retry_at:
            self._offer_retry_at = 0.0
            if not self._move(now, "refuses a service"):
                self._retry_offers()
        if self._move_reason and (self._must_move or self.members_request is None or self.members_request.over):
            self._move(now, self._move_reason)
        if self._wedged_members:
            self._leave_wedged_node(now)
        if self.failover.due_at:
            self.failover.tick(now)
        if self.held:
            self._release_held()
        if self.formers:
            for former in self.formers:
                former.tick(now)
            self.formers = [former for former in self.formers if not former.is_over]

    def next_deadline(self) -> float | None:
        """Return the time at which `tick` is due, or None."""
        times = [self.connection.next_deadline(), self._members_at, self._offer_retry_at, self.failover.due_at]
        times += self._logs_drops_at, self.reads_paused_until, self._throttle.ends_at
        if self.formers or self.held:
            times += (former.next_deadline() for former in self.formers)
            times += (self._ticked_at + _RELEASE_POLL_S for held in self.held.values() if held.is_due)
        return min(filter(None, times), default=None)

    def discard_backlogs(self) -> list[Inbox]:
        """Begin to close: withdraw the services, and count all unhandled casts and events. Return the subscriptions.

        Running handlers go on, and a subscription still reports their events until `unsubscribe`.
        """
        for service in list(self._services.values()):
            self.withdraw(service, closed_meanwhile())
        for service in self._withdrawn:
            self.drops.report("cast", service.name, _CLOSED, service.clear())
        self._withdrawn.clear()
        readers = [reader for inbox in self._inboxes.values() for reader in inbox.readers]
        for inbox in dict.fromkeys((*readers, *self._inboxes.values())):
            inbox.was_idle |= bool(inbox.signal) and not inbox.is_draining
            inbox.is_discarding = True
            self._count_discarded(inbox, inbox.discard(), _CLOSED)
            inbox.on_drained()
        return readers

    def close(self) -> None:
        """Fail all calls, end all subscriptions and services, and disconnect. The core can be used again.

        Every stop of the client ends here, and this method logs whatever is left.
        """
        self.is_closing = False
        for link in self.links():
            self._warn_of_unconfirmed(link)
        for inbox in self.discard_backlogs():
            self.unsubscribe(inbox)
        error = closed_meanwhile()
        for pending in list(self._calls.values()):
            pending.fail(error)
        self._calls.clear()
        for link in self.links():
            self._end_jobs(link)
        formers, self.formers = self.formers, []
        self.connection.disconnect()
        for former in formers:
            for link in former.links:
                self._clear_send_queue(link, _CLOSED)
            former.close(self._ticked_at)
        for link in self.connection.links.values():
            self._clear_send_queue(link, _CLOSED)
        self._closed_inboxes.clear()
        self.log_drops()
        self._members_at = self._offer_retry_at = self.reads_paused_until = self._throttle.ends_at = 0.0
        self._move_reason, self._must_move = "", False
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
        deadline_at: float | None = None,
        send_options: Mapping[int, Any] | None = None,
    ) -> None:
        """Queue a CALL, and register `pending` to receive its reply.

        Args:
            pending: A new pending call.
            body: The encoded payload.
            headers: The user's headers.
            streams: Whether a request stream follows.
            deadline_at: The deadline that the callee gets. None uses the deadline of `pending`.
            send_options: Further meta, such as the key, priority and trace.
        """
        meta = (meta_of(headers, send_options) if headers or send_options else None) or {}
        if isinstance(pending, ReplyStream):
            meta[Meta.WINDOW] = pending.reply.window
        if streams:
            meta[Meta.REQUEST_STREAM] = True
        deadline_at = pending.deadline_at if deadline_at is None else deadline_at
        pending.outgoing = QueuedEnvelope(
            Kind.CALL, pending.target, pending.number, body, deadline_at, meta, pending.on_sent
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

    def send_item(self, pending: Pending, body: bytes) -> None:
        """Queue one item of a call's request stream."""
        pending.request.sent(len(body))
        self.link_of(pending).send_queue.put(QueuedEnvelope(Kind.ITEM, TO_CALLEE, pending.number, body))

    def end_items(self, pending: Pending, error: BaseException | None = None) -> None:
        """End a call's request stream, normally or with `error`."""
        if not pending.over:
            body = encode(None if error is None else to_wire(error))
            self.link_of(pending).send_queue.put(QueuedEnvelope(Kind.END, TO_CALLEE, pending.number, body))

    def take_item(self, stream: ReplyStream) -> Any:
        """Take the oldest item of a reply stream, and send new credit if it is due. There must be an item."""
        item = stream.reply.take()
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
        """Queue a CAST."""
        self.casts += 1
        if send_options:
            self._put("data", QueuedEnvelope(Kind.CAST, target, 0, body, meta=meta_of(headers, send_options)))
        elif headers:
            self._send_queues["data"].put_with_headers(Kind.CAST, target, body, headers)
        else:
            self._send_queues["data"].put_plain(Kind.CAST, target, body)

    def publish(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None = None,
        send_options: Mapping[int, Any] | None = None,
    ) -> None:
        """Queue an EVENT that gets no acknowledgement."""
        if not headers and not send_options:
            self._send_queues["events"].put_plain(Kind.EVENT, subject, body)
            return
        if headers and not send_options:
            self._send_queues["events"].put_with_headers(Kind.EVENT, subject, body, headers)
            return
        meta = meta_of(headers, send_options)
        self._put("events", QueuedEnvelope(Kind.EVENT, subject, 0, body, meta=meta))

    def publish_acknowledged(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None = None,
        send_options: Mapping[int, Any] | None = None,
        redelivers: bool = True,
    ) -> None:
        """Queue an EVENT, and register `pending` to receive the node's acknowledgement.

        With `redelivers`, the node is asked for at-least-once delivery.
        """
        meta = {**(send_options or {}), Meta.DELIVERY: [0]} if redelivers else send_options
        if headers:
            meta = meta_of(headers, meta)
        pending.outgoing = QueuedEnvelope(
            Kind.EVENT, pending.target, pending.number, body, meta=meta, on_sent=pending.on_sent
        )
        self._send_queues[pending.channel].put(pending.outgoing)
        self._calls[pending.number] = pending

    # -- subscriptions and services

    def subscribe(self, inbox: Inbox) -> None:
        """Register a subscription, and send its SUBSCRIBE on this connection and on every later one."""
        self._inboxes[inbox.number] = inbox
        if self.connection.links["events"].ready:
            self._send_subscribe(inbox)

    def share(self, twin: Inbox, inbox: Inbox) -> None:
        """Make a new subscription a reader of the one that `twin_of` has returned."""
        from fdn.client.shared_inbox import SharedInbox

        if not isinstance(twin, SharedInbox):
            twin = self._inboxes[twin.number] = SharedInbox(twin)
            for former in self.formers:
                former.replace(twin)
            if twin.number in self.held:
                self.held[twin.number].receiver = twin
        twin.add(inbox)

    def twin_of(self, inbox: Inbox) -> Inbox | None:
        """Return the subscription at the node that a new one can share, or None."""
        return next((it for it in self._inboxes.values() if it.can_share_with(inbox)), None)

    def unsubscribe(self, inbox: Inbox) -> None:
        """End a subscription, and count its unread events. Idempotent."""
        if inbox.shared is not None:
            inbox.shared.remove(inbox)
            if not inbox.shared.readers:
                self.unsubscribe(inbox.shared)
        elif self._inboxes.pop(inbox.number, None) is not None:
            self._closed_inboxes[inbox.number] = inbox
            if len(self._closed_inboxes) > _CLOSED_INBOXES_MAX:
                del self._closed_inboxes[next(iter(self._closed_inboxes))]
            self._end_at_nodes(inbox)
        self._count_discarded(inbox, inbox.discard(), _UNSUBSCRIBED)
        inbox.close()

    def discard_events(self, inbox: Inbox, received: ReceivedEnvelope, reason: str) -> None:
        """Count the events of an envelope that no reader will get. The node gives at-least-once events back."""
        if received.kind == Kind.RUN:
            self._count_discarded(inbox, len(received.body) if isinstance(received.body, list) else 0, reason)
        elif Meta.SEQUENCE not in received.meta:
            is_repeated = inbox.is_repeated(received)
            self._count_discarded(inbox, not is_repeated, reason)

    def take_event(self, inbox: Inbox) -> ClientEvent:
        """Take the oldest event of a subscription. There must be one."""
        return inbox.take()

    def drain(self, receiver: Inbox | ServedName, now: float) -> None:
        """Ask the node for the remaining messages of a subscription or service, and then END. Idempotent.

        An older node ends a subscription at once, and cannot drain a service.
        """
        if receiver.is_draining or not receiver.expects_messages:
            return
        receiver.is_draining = True
        link = self.connection.links[receiver.channel]
        if not link.ready:
            self.end_drain(receiver, now)
        elif link.has_handover or isinstance(receiver, Inbox):
            link.send_queue.put(QueuedEnvelope(Kind.UNSUBSCRIBE, "drain", receiver.number))

    def end_drain(self, receiver: Inbox | ServedName, now: float) -> None:
        """Act as if the current node had sent the END of a drain, behind the messages of the former nodes."""
        end = ReceivedEnvelope(Kind.END, "", receiver.number, 0, {}, None, 0)
        self.on_envelope(self.connection.links[receiver.channel], end, now)

    def report_handled(self, inbox: Inbox, token: object = None) -> None:
        """Report to the node that the event of `token`, or else the event last taken from `inbox`, is handled."""
        number = inbox.finish(token)
        if number and not inbox.closed:
            for link, handled in inbox.reports(number):
                link.send_queue.put(QueuedEnvelope(Kind.HANDLED, "", inbox.number, encode(handled)))

    def serve(self, service: ServedName) -> None:
        """Register a service, and offer it on this connection and on every later one.

        Raises:
            Conflict: The client already serves this name.
        """
        if service.name in self._services:
            raise Conflict(f"this client serves {service.name!r} already", hint="withdraw it first")
        self._services[service.name] = service
        if self.connection.links["data"].ready:
            self._send_offer(service)

    def withdraw(self, service: ServedName, error: Error | None = None) -> None:
        """Stop offering a service. Its running and queued jobs go on. Idempotent.

        Args:
            error: Why the service ends, unless the program has asked for that.
        """
        if self._services.get(service.name) is service:
            self._remove_service(service)
            self._end_at_nodes(service)
        service.withdrawn = service.withdrawn or (service.error is None and error is None)
        service.end(error or Error(f"{service.name} was withdrawn"))

    # -- connection events

    def on_ready(self, channel: str, now: float) -> None:
        """Restore the state that outlives connections: open the needed channels, offer services, and resubscribe."""
        match channel:
            case "coordination":
                self._wedge = None
                if self._reconnect:
                    self._request_members(now)
                self._move_reason, self._must_move = "", False
                if self._services or len(self._send_queues["data"]):
                    self.connection.ensure_channel("data", now)
                if self._inboxes or len(self._send_queues["events"]):
                    self.connection.ensure_channel("events", now)
            case "data":
                self._offer_retry_at = 0.0
                for service in self._services.values():
                    if not service.is_draining:
                        self._send_offer(service)
            case "events":
                # Adds 1 if the node has durable streams, so that the client fetches their subjects again.
                self.stream_changes += self.connection.links[channel].has_streams
                for inbox in self._inboxes.values():
                    if not inbox.is_draining:
                        self._send_subscribe(inbox)

    def awaits_replies(self) -> bool:
        """Return whether a sent call on the `data` channel still waits for its reply."""
        return any(pending.sent and pending.channel == "data" for pending in self._calls.values())

    def on_lost(self, error: Error, now: float) -> None:
        """Fail the calls in flight, and cancel the jobs that need a reply.

        Unsent messages, subscriptions and services wait for the next connection. Without reconnection, they end too.
        """
        self._members_at = 0.0
        lost = {name: link for name, link in self.connection.links.items() if not link.is_dormant}
        self.on_links_lost(list(lost.values()), error, is_orderly=bool(self._move_reason))
        self._move_reason, self._must_move = "", False
        self.failover.reset()
        for inbox in () if "events" in lost else self._inboxes.values():
            for reader in inbox.readers:
                reader.on_dormant()
        for receiver in (it for it in self.receivers() if it.channel in lost):
            receiver.on_left()
            if receiver.is_draining and receiver.expects_messages:
                name, kind = (receiver.pattern, "events") if isinstance(receiver, Inbox) else (receiver.name, "casts")
                self.warn(f"the drain of {name} has lost its connection, so {kind} may be missing")
                self.end_drain(receiver, now)
        if not self._reconnect:
            self._end_for_good(error)

    def on_resumed(self) -> None:
        """Let the subscriptions go on."""
        for inbox in self._inboxes.values():
            for reader in inbox.readers if inbox.confirmed else ():
                reader.end_gap()

    def on_links_lost(self, links: list[ClientLink], error: Error, *, is_orderly: bool) -> None:
        """End the calls and jobs of a connection. Its unsent calls belong to the main connection afterwards.

        Args:
            is_orderly: Whether the node has announced its stop, so that the program expects no loss.
        """
        for pending in [each for each in self._calls.values() if self.link_of(each) in links]:
            pending.link = None
            if pending.sent or not self._reconnect:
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
                self._warn_of_unconfirmed(link)
            link.send_queue.on_lost()
            self._end_jobs(link)
            for held in self.held.values():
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
        if self.held and (held := self._holder_of(link, received)) is not None:
            held.put(link, received, now)
            self._release(held)
        # The fast path for a plain call. A subclass, such as `ReplyStream`, goes through `_on_reply`.
        elif received.kind == Kind.REPLY and type(call := self._calls.get(received.id)) is Pending:
            if call.channel == link.name:
                self._calls.pop(call.number).finish(received.body)
        else:
            self._route(link, received, now)

    def _route(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        channel, jobs = link.name, link.jobs
        match received.kind:
            case Kind.CALL | Kind.CAST if channel == "data":
                self._on_call(link, received, now)
            case Kind.RUN if channel == "data" and not received.id and isinstance(received.body, list):
                self._on_cast_run(link, received, now)
            case Kind.ACK if channel == "events" and received.id in self._calls:
                self._calls.pop(received.id).finish(received.body)
            # The id 0 means that the node has refused a cast or an event.
            case Kind.ERROR if received.id == 0:
                self._on_denied(from_wire(received.body))
            case Kind.REPLY | Kind.ERROR | Kind.ITEM | Kind.END if received.to != TO_CALLEE:
                self._on_reply(link, received, now)
            case Kind.EVENT | Kind.RUN if received.id in self._inboxes:
                self._on_events(link, self._inboxes[received.id], received, now)
            case Kind.EVENT | Kind.RUN if received.id in self._closed_inboxes:
                self.discard_events(self._closed_inboxes[received.id], received, _UNSUBSCRIBED)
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
                self._on_drain_notice(received.body, now)
            case Kind.CORE if received.to == _CUT_OFF and channel == "coordination" and self._reconnect:
                self.failover.on_notice(now)
            case Kind.CORE if received.to == _WEDGED and channel == "coordination" and self._reconnect:
                self._wedge = None
                self._request_members(now)
            case Kind.CORE if received.to == "fdn.node_keys" and self.connection.on_node_keys is not None:
                self.connection.on_node_keys(received.body)
            case Kind.CORE if received.to == "fdn.streams":
                self.stream_changes += 1
                self.connection.links["events"].has_streams = True
            case Kind.CORE if received.to in (MARK, HOLDUP) and type(received.body) is int:
                self._on_backlog_request(link, received, now)
            case Kind.CORE if received.to == MOVED and channel == "events" and received.body != 0:
                dropped = f"has dropped {received.body}" if type(received.body) is int else "may have dropped"
                self.overtaken = f"the former node {dropped} waiting event(s), because newer ones would overtake them"
            case Kind.UNDECODABLE:
                self._on_undecodable(link, received, now)

    def _on_events(self, link: ClientLink, inbox: Inbox, received: ReceivedEnvelope, now: float) -> None:
        if inbox.is_discarding:
            self.discard_events(inbox, received, _CLOSED)
            return
        if received.kind == Kind.EVENT:
            event = event_of(received)
            if Meta.STAMP in received.meta and inbox.is_repeated(received):
                if event.missed:
                    inbox.skip(event.missed - 1)
                return
            if event._number:
                inbox.number_event(event, link)
            # `put` returns False if it had to drop the oldest event.
            count, dropped = 1, 0 if inbox.put(event) else inbox.dropped_last
        elif isinstance(received.body, list):
            count, dropped = len(received.body), inbox.put_run(received)
        else:
            return
        if dropped:
            self.drops.report("event", inbox.pattern, _TOO_SLOW, dropped)
        if inbox.needs_pause:
            self._on_backlogged(count, now)

    def _on_backlog_request(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Reply to a mark or to a holdup request. `fdn.client.backlog_reports` describes both."""
        number = received.id
        if (receiver := self.receiver(number)) is None:
            return

        def answer(body: object) -> None:
            link.send_queue.put(QueuedEnvelope(Kind.CORE, received.to, number, encode(body)))

        if received.to != MARK:
            reporter = receiver.reporter if isinstance(receiver, Inbox) else receiver.backlog
            answer(reporter.report_holdup(receiver.title, received.body, now, self.warn))
        elif isinstance(receiver, Inbox):
            dropped = receiver.on_mark(received.body, answer, is_reliable=Meta.DELIVERY in received.meta)
            self.drops.report("event", receiver.pattern, _TOO_SLOW, dropped)
        else:
            receiver.backlog.return_mark = answer
            receiver.backlog.add_mark(received.body, receiver.queued)
            # Handlers may run while the socket is read, so stop reading until the mark is sent.
            self.reads_paused_until = max(self.reads_paused_until, now)

    def _on_undecodable(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Fail the one call or stream that the value belongs to; count and log an event or cast."""
        kind, reason = received.body
        error = BadRequest(f"the client cannot decode a value: {reason}", hint="send it as plain values or as bytes")
        if kind == Kind.CALL:
            refuse(link, received.id, error)
        elif kind in (Kind.REPLY, Kind.ERROR, Kind.ITEM, Kind.END):
            is_request = received.to == TO_CALLEE
            if kind == Kind.ITEM and not is_request and received.id in self._calls:
                link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", received.id))
            failed = received._replace(kind=Kind.END if is_request else Kind.ERROR, body=to_wire(error))
            self._route(link, failed, now)
        else:
            self.warn_once(f"dropped a message for {received.to!r}: {error.message}")
            if kind == Kind.EVENT and received.id in self._inboxes:
                self._inboxes[received.id].skip(received.meta.get(Meta.MISSED))
            elif kind == Kind.CAST and received.to in self._services:
                self._services[received.to].dropped += 1

    def _on_denied(self, error: Error) -> None:
        """Keep the node's refusal of a cast or event for the next flush, because no caller waits for it.

        Only the first refusal since the last flush is logged.
        """
        if self.denied is None:
            self._effects.append(LogNotice(f"the node did not take a message: {error}", True))
        self.denied = error

    def warn(self, text: str) -> None:
        """Log a warning."""
        self._effects.append(LogNotice(text, True))

    def warn_once(self, text: str) -> None:
        """Log a warning, unless it was logged before."""
        if text not in self._warnings and len(self._warnings) < _WARNINGS_MAX:
            self._warnings.add(text)
            self.warn(text)

    # -- replies

    def _on_reply(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Pass a REPLY, ERROR, ITEM or END to the call, subscription or service that has its id."""
        channel, pending = link.name, self._calls.get(received.id)
        if received.kind == Kind.ERROR:
            if isinstance(error := from_wire(received.body), Denied):
                self.warn_once(f"denied by the node: {error.message}")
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
        elif (receiver := self.receiver(received.id)) is not None and receiver.channel == channel:
            self._on_receiver_reply(receiver, received, now)

    def _on_receiver_reply(self, receiver: Inbox | ServedName, received: ReceivedEnvelope, now: float) -> None:
        """Handle the node's confirmation, refusal or END of a subscription or service."""
        if received.kind == Kind.END and receiver.is_draining:
            receiver.on_drained()
        elif received.kind == Kind.END:  # the node stops, and its notice has not been read yet
            receiver.on_left()
        elif received.kind == Kind.REPLY and isinstance(receiver, Inbox):
            receiver.on_confirmed(received.body)
        elif received.kind == Kind.REPLY and isinstance(receiver, ServedName):
            receiver.on_confirmed()
        elif received.kind == Kind.ERROR and isinstance(receiver, Inbox):
            del self._inboxes[receiver.number]
            self._end_at_formers(receiver)
            receiver.on_ended(received.body)
        elif received.kind == Kind.ERROR and isinstance(receiver, ServedName):
            self._on_refused(receiver, from_wire(received.body), now)

    def _on_refused(self, service: ServedName, error: Error, now: float) -> None:
        """Handle a node's refusal of a service: end the service, or schedule a retry with backoff."""
        if not service.should_retry(error, self.connection.addresses.seed_count):
            self._remove_service(service)
            self._end_at_formers(service)
            service.end(error)
            return
        if service.refusals == 1:
            self._effects.append(LogNotice(f"{service.name} is refused, and tries other nodes: {error}", True))
        self._offer_retry_at = now + Backoff(_OFFER_BACKOFF_S, _OFFER_BACKOFF_S_MAX).delay_s(service.refusals + 1)

    def _retry_offers(self) -> None:
        """Offer the refused services to the current node again."""
        for service in self._services.values():
            if service.refusals and not service.confirmed and self.connection.links["data"].ready:
                self._send_offer(service)

    # -- leaving a node that drains, is wedged, or refuses a service

    def _on_drain_notice(self, body: Any, now: float) -> None:
        """Prepare the move. Fetch the members first, because a successor may have joined since the last poll."""
        self.node_drains = True
        notice = body if isinstance(body, dict) else {}
        self._must_move = notice.get("stopping") is True
        self._moves_with_gap = notice.get("gap") is True
        left, left_at = self._last_move
        has_returned = left == self.connection.node.get("node") and now < left_at + _STAY_S
        if self._reconnect and self._must_move:
            self._move_reason = "is stopping"
        elif self._reconnect and not has_returned and not self._move_reason:
            self._move_reason = "drains"
            self._request_members(now)

    def _leave_wedged_node(self, now: float) -> None:
        from fdn.client.wedge_failover import WedgeFailover  # imported late, because most nodes never wedge

        members, self._wedged_members = self._wedged_members, []
        if self.connection.phase is not Phase.READY:
            return
        self._members_at = now + _WEDGED_EVERY_S
        self._wedge = self._wedge or WedgeFailover(self, next(filter(_is_wedged_self, members)).get("lag_ms"), now)
        match self._wedge.decide(members, now):
            case "move":
                self._move(now, "is wedged")
            case "abandon":
                self.connection.switch_node(f"the node at {self.connection.endpoint} is wedged", now, is_warning=True)

    def _move(self, now: float, reason: str) -> bool:
        """Begin to move to another node. Return False if none is known, and the client stays."""
        from fdn.client.former_node import FormerNode  # imported late, because most clients never move

        connection, drains, must_move = self.connection, bool(self._move_reason), self._must_move
        if connection.phase is not Phase.READY:
            return False
        self._move_reason, self._must_move = "", False
        if not must_move and not connection.addresses.has_other_than(connection.endpoint):
            return False
        if len(self.formers) >= _FORMERS_MAX:
            self.formers.pop(0).close(now)
        self._last_move = str(connection.node.get("node")), now
        self._members_at = 0.0
        self.failover.reset()
        why = f"the node at {connection.endpoint} {reason}"
        former = FormerNode(self, why, now, drains=drains, has_gap=self._moves_with_gap, is_warning=must_move)
        self.formers.append(former)
        return True

    def _holder_of(self, link: ClientLink, received: ReceivedEnvelope) -> "HeldMessages | None":
        """Return the held messages behind which an envelope belongs, or None."""
        kind = received.body[0] if received.kind == Kind.UNDECODABLE else received.kind
        if link.name == "data" and kind in (Kind.CALL, Kind.CAST, Kind.RUN):
            service = self._services.get(received.to)
            return None if service is None else self.held.get(service.number)
        is_of_receiver = kind in (Kind.EVENT, Kind.RUN, Kind.END) or (kind == Kind.CORE and received.to == MARK)
        if is_of_receiver and received.id in self.held:
            return self.held[received.id]
        is_of_call = kind == Kind.CANCEL or (kind in (Kind.ITEM, Kind.END) and received.to == TO_CALLEE)
        if is_of_call and received.id not in link.jobs:
            return next((it for it in self.held.values() if it.has_call(link, received.id)), None)
        return None

    def _release_held(self) -> None:
        for number, held in list(self.held.items()):
            self._release(held)
            if held.is_done:
                self.held.pop(number, None)

    def _release(self, held: "HeldMessages") -> None:
        for link, received, arrived_at in held.release():
            self._route(link, received, arrived_at)

    def _end_at_formers(self, receiver: Inbox | ServedName) -> None:
        for former in self.formers:
            former.on_closed(receiver)
        if (held := self.held.pop(receiver.number, None)) is not None:
            for link, received, arrived_at in held.release(everything=True):
                self._route(link, received, arrived_at)  # the receiver has ended, so this counts or refuses them

    def _end_at_nodes(self, receiver: Inbox | ServedName) -> None:
        self._end_at_formers(receiver)
        if (link := self.connection.links[receiver.channel]).ready:
            link.send_queue.put(QueuedEnvelope(Kind.UNSUBSCRIBE, "", receiver.number))

    # -- requests that each new connection repeats

    def _send_subscribe(self, inbox: Inbox) -> None:
        body: dict[str, Any] = {"queue": inbox.queue, "timeout_ms": inbox.timeout_ms}
        if any(former.sends_for(inbox.number) for former in self.formers):
            body["moved"] = True
        if inbox.is_latest:
            body["latest"] = True
            if not self.connection.links["events"].has_latest:
                self.warn(f"{inbox.title} gets every event despite latest=True, because its node is older than 0.6.0")
        self.connection.links["events"].has_receivers = True
        self._put("events", QueuedEnvelope(Kind.SUBSCRIBE, inbox.pattern, inbox.number, encode(body)))

    def _send_offer(self, service: ServedName) -> None:
        self.connection.links["data"].has_receivers = True
        self._put("data", QueuedEnvelope(Kind.SUBSCRIBE, service.name, service.number, encode(service.offer_body)))

    def _request_members(self, now: float) -> None:
        """Request the member list, which gives the addresses for a failover, and schedule the next poll."""
        if self.members_request is not None:
            self.forget(self.members_request)
        request = Pending(_MEMBERS, "coordination", self.new_number(), now + _MEMBERS_TIMEOUT_S)
        request.signal.add(lambda: self._on_members(request, now))
        self.call(request, encode(None))
        self.members_request = request
        # Jitter: from half to one and a half times the interval.
        self._members_at = now + _MEMBERS_EVERY_S * (0.5 + self._rand())

    def _on_members(self, request: Pending, now: float) -> None:
        if request.over and request.error is None:
            members = request.result()
            self.connection.addresses.on_members(members)
            if len(self.connection.addresses.remembered) == 1:  # the cluster may be starting, so poll again soon
                self._members_at = min(self._members_at, now + self._alone_every_s)
                self._alone_every_s = min(self._alone_every_s * _ALONE_GROWTH, _MEMBERS_EVERY_S)
            if isinstance(members, list) and request.link is None and any(map(_is_wedged_self, members)):
                self._wedged_members = members
            else:
                self._wedge = None
            # A client that connects during a partition has missed the node's notice.
            if not self.failover.due_at and isinstance(members, list) and any(map(_is_lost, members)):
                self.failover.on_notice(now)

    # -- helpers

    def _remove_service(self, service: ServedName) -> None:
        del self._services[service.name]
        self._withdrawn = [it for it in (*self._withdrawn, service) if it.queued]

    def _count_discarded(self, inbox: Inbox, count: int, reason: str) -> None:
        """Log unread events. A program that iterates decides itself when to stop, so that is no warning."""
        if inbox.is_barrier:
            return
        if inbox.has_handler:
            self.drops.report("event", inbox.pattern, reason, count)
        elif count:
            if not self._logs_drops_at:
                self._log_drops_after(_UNREAD_LOG_S)
            self._unread[inbox.pattern] = self._unread.get(inbox.pattern, 0) + count

    def _warn_of_unconfirmed(self, link: ClientLink) -> None:
        if count := link.send_queue.unconfirmed:
            kind = "cast" if link.name == "data" else "event"
            self.warn(f"{link.endpoint} has not confirmed the last of {count} {kind}(s), so some may be lost")

    def _end_for_good(self, error: Error) -> None:
        """End all subscriptions, services and unsent messages, because the client will not reconnect."""
        for inbox in self._inboxes.values():
            inbox.end(Unreachable(f"{error.message} while events were waited for", hint="subscribe again, elsewhere"))
        self._inboxes.clear()
        for service in list(self._services.values()):
            self._remove_service(service)
            service.end(Unreachable(f"{error.message}: {service.name} is not served any more", hint="serve it again"))
        for link in self.connection.links.values():
            self._clear_send_queue(link, error.message)
        self.log_drops()

    def _clear_send_queue(self, link: ClientLink, reason: str) -> None:
        for unsent in link.send_queue.clear():
            if not unsent.number:  # a message with an id has a waiting sender, which gets the error
                self.drops.report("cast" if unsent.kind == Kind.CAST else "event", unsent.to, reason, len(unsent.run))

    def _log_drops_after(self, seconds: float) -> None:
        self._logs_drops_at = self._ticked_at + seconds

    def log_drops(self) -> None:
        """Log the counts that wait for the end of their interval."""
        self._logs_drops_at = 0.0
        self.drops.flush()
        unread, self._unread = self._unread, {}
        for pattern, count in unread.items():
            self._effects.append(LogNotice(describe_drop("event", pattern, _UNSUBSCRIBED, count), is_warning=False))

    def _put(self, channel: str, outgoing: QueuedEnvelope) -> None:
        self._send_queues[channel].put(outgoing)


def _is_lost(member: Any) -> bool:
    return isinstance(member, dict) and member.get("status") in ("suspect", "dead")


def _is_wedged_self(member: Any) -> bool:
    return isinstance(member, dict) and member.get("me") is True and member.get("state") == "wedged"


def closed_meanwhile() -> Error:
    """Return the error of a request that began before its client was closed."""
    return Error("this client was closed meanwhile", hint="close the client after its requests have finished")
