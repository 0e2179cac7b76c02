"""A client's *receivers*: its subscriptions and services, from their registration to their end. No I/O.

A receiver outlives connections, so each new connection repeats its SUBSCRIBE. While the client moves to another node,
`fdn.client.held_messages` keeps each receiver's messages in order.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from fdn.client.bodies import plain_or_none
from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import TO_CALLEE, Kind, Meta, ReceivedEnvelope, encode
from fdn.client.connection import ClientConnection
from fdn.client.core_notices import CLOSED, TOO_SLOW, UNSUBSCRIBED, CoreNotices
from fdn.client.serving import ServedName
from fdn.errors import Conflict, Error, Overloaded, Unreachable, from_wire
from fdn.messages.holdups import LASTING_S, MARK, REFUSED, REPORT
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.client.held_messages import HeldMessages
    from fdn.client.inbox import Inbox

__all__ = ("ReceiverTable", "closed_meanwhile")

_OFFER_BACKOFF_S: Final = 0.1  # the first backoff before a refused service is offered again; it doubles
_OFFER_BACKOFF_S_MAX: Final = 5.0
_SUBSCRIBE_BACKOFF: Final = Backoff(0.5, 30.0)  # long, because each move is a gap for the other subscriptions
_GRACE_POLL_S: Final = 0.1
_CLOSED_INBOXES_MAX: Final = 256  # closed subscriptions whose late events are still counted

_Deliver = Callable[[ClientLink, ReceivedEnvelope, float], None]


class _Former(Protocol):
    """A node that the client leaves, and that may still send for a receiver; see `fdn.client.former_node`."""

    def sends_for(self, number: int) -> bool: ...
    def replace(self, inbox: Inbox) -> None: ...
    def on_closed(self, receiver: Inbox | ServedName) -> None: ...


class ReceiverTable:
    """The subscriptions and services of one client.

    Args:
        formers: The core's own list of the nodes that the client leaves.
        on_envelope: Handles an envelope as if it had just arrived.
        route: Handles an envelope whose turn has come.

    Attributes:
        inboxes: The subscriptions, by id.
        services: The services, by name.
        targets: The services, by the full name of each handler.
        closed_inboxes: By id, the closed subscriptions whose late events are still counted.
        held: By id, the messages that wait for those of a former node, for a subscription or service.
        offer_retry_at: The end of the backoff after a node has refused a service or a worker; 0 without one.
        subscribe_retry_at: The end of the backoff after a node has refused a subscription; 0 without one.
        on_subscription_waits: Called with the time when that backoff begins.
        checks_grace_at: The time at which the core must call `check_grace`; 0 without a grace period.
    """

    def __init__(
        self,
        connection: ClientConnection,
        notices: CoreNotices,
        formers: Sequence[_Former],
        on_envelope: _Deliver,
        route: _Deliver,
    ) -> None:
        self._connection = connection
        self._events_link: tuple[str, int] | None = None  # the node id and the epoch of the last link for events
        self._notices = notices
        self._formers = formers
        self._on_envelope = on_envelope
        self._route = route
        self.inboxes: dict[int, Inbox] = {}
        self._by_pattern: dict[str, dict[int, None]] = {}  # the ids of the `inboxes` that others may share
        self.services: dict[str, ServedName] = {}
        self._services_by_number: dict[int, ServedName] = {}
        self.targets: dict[str, ServedName] = {}
        self._withdrawn: list[ServedName] = []  # withdrawn services whose handlers may still have work
        self.closed_inboxes: dict[int, Inbox] = {}
        self.held: dict[int, HeldMessages] = {}
        self.offer_retry_at = 0.0
        self.subscribe_retry_at = 0.0
        self._refused: set[int] = set()  # the ids of the subscriptions that wait for that time
        self.checks_grace_at = 0.0
        self.on_subscription_waits: Callable[[float], object] = bool

    def all(self) -> list[Inbox | ServedName]:
        """Return the subscriptions and services."""
        return [*self.inboxes.values(), *self.services.values()]

    def get(self, number: int) -> Inbox | ServedName | None:
        """Return the subscription or service with this id, or None."""
        if (inbox := self.inboxes.get(number)) is not None:
            return inbox
        return self._services_by_number.get(number)

    # -- subscriptions

    def subscribe(self, inbox: Inbox) -> None:
        """Register a subscription, and send its SUBSCRIBE on this connection and on every later one."""
        self.inboxes[inbox.number] = inbox
        if inbox.can_share_with(inbox):
            self._by_pattern.setdefault(inbox.pattern, {})[inbox.number] = None
        if self._connection.links["events"].ready:
            self._send_subscribe(inbox)

    def retry_subscriptions(self, move: Callable[[], bool]) -> None:
        """Repeat the refused subscriptions. If another member is known, `move` takes the client there instead."""
        self.subscribe_retry_at = 0.0
        refused = sorted(self._refused & self.inboxes.keys())
        self._refused.clear()
        has_moved = bool(refused) and len(self._connection.addresses.remembered) > 1 and move()
        for number in refused if not has_moved and self._connection.links["events"].ready else ():
            if not self.inboxes[number].is_draining:
                self._send_subscribe(self.inboxes[number])

    def share(self, twin: Inbox, inbox: Inbox) -> None:
        """Make a new subscription a reader of the one that `twin_of` has returned."""
        from fdn.client.shared_inbox import SharedInbox

        if not isinstance(twin, SharedInbox):
            twin = self.inboxes[twin.number] = SharedInbox(twin)
            for former in self._formers:
                former.replace(twin)
            if twin.number in self.held:
                self.held[twin.number].receiver = twin
        twin.add(inbox)

    def twin_of(self, inbox: Inbox) -> Inbox | None:
        """Return the subscription at the node that a new one can share, or None."""
        twins = (self.inboxes[number] for number in self._by_pattern.get(inbox.pattern, ()))
        return next((it for it in twins if it.can_share_with(inbox)), None)

    def _remove_inbox(self, inbox: Inbox) -> None:
        del self.inboxes[inbox.number]
        numbers = self._by_pattern.get(inbox.pattern, {})
        numbers.pop(inbox.number, None)
        if not numbers:
            self._by_pattern.pop(inbox.pattern, None)

    def unsubscribe(self, inbox: Inbox) -> None:
        """End a subscription, and count its unread events. Idempotent."""
        if inbox.shared is not None:
            inbox.shared.remove(inbox)
            if not inbox.shared.readers:
                self.unsubscribe(inbox.shared)
        elif inbox.number in self.inboxes:
            self._remove_inbox(inbox)
            self.closed_inboxes[inbox.number] = inbox
            if len(self.closed_inboxes) > _CLOSED_INBOXES_MAX:
                del self.closed_inboxes[next(iter(self.closed_inboxes))]
            self._end_at_nodes(inbox)
        self._notices.count_discarded(inbox, inbox.discard(), UNSUBSCRIBED)
        inbox.close()

    def discard_events(self, inbox: Inbox, received: ReceivedEnvelope, reason: str) -> None:
        """Count the events of an envelope that no reader will get. The node gives at-least-once events back."""
        if received.kind == Kind.RUN:
            self._notices.count_discarded(inbox, len(received.body), reason)
        elif not received.meta.get(Meta.SEQUENCE):
            is_repeated = inbox.is_repeated(received)
            self._notices.count_discarded(inbox, not is_repeated, reason)

    def report_handled(self, inbox: Inbox, taken: int) -> None:
        """Report to the node that the taken event with this number is handled."""
        number = inbox.finish(taken)
        if number and not inbox.closed:
            for link, handled in inbox.reports(number):
                link.send_queue.put(QueuedEnvelope(Kind.HANDLED, "", inbox.number, encode(handled)))

    # -- services

    def serve(self, service: ServedName) -> None:
        """Register a service, and offer it on this connection and on every later one.

        Raises:
            Conflict: The client already serves this name.
        """
        self.check_unserved(service)
        self.services[service.name] = self._services_by_number[service.number] = service
        self.targets.update(dict.fromkeys(service.targets, service))
        if self._connection.links["data"].ready:
            self._send_offer(service)

    def check_unserved(self, service: ServedName) -> None:
        """Raise `Conflict` if the client serves the name of a service, or of one of its handlers."""
        taken = [service.name] if service.name in self.services else self.targets.keys() & service.targets
        if taken:
            raise Conflict(f"this client serves {min(taken)!r} already", hint="withdraw it first")

    def update(self, service: ServedName, options: dict[str, Any]) -> None:
        """Change options of a service's offer. A refused offer gets them with its next try."""
        service.offer_body = service.offer_body | options
        is_offered = self.services.get(service.name) is service and not (service.is_draining or service.refusals)
        if is_offered and self._connection.links["data"].ready:
            self._send_offer(service)

    def withdraw(self, service: ServedName, error: Error | None = None) -> None:
        """Stop offering a service. Its running and queued jobs go on. Idempotent.

        Args:
            error: Why the service ends, unless the program has asked for that.
        """
        if self.services.get(service.name) is service:
            self._remove_service(service)
            self._end_at_nodes(service)
        service.withdrawn = service.withdrawn or (service.error is None and error is None)
        service.end(error or Error(f"{service.name} was withdrawn"))

    def retry_offers(self, now: float) -> None:
        """Offer the refused services to the current node again."""
        for service in list(self.services.values()):
            if service.refusals and not service.confirmed and self._connection.links["data"].ready:
                self._offer_again(service, now)

    # -- drains and the close

    def drain(self, receiver: Inbox | ServedName, now: float) -> None:
        """Ask the node for the remaining messages of a subscription or service, and then END. Idempotent."""
        if receiver.is_draining or not receiver.expects_messages:
            return
        if not isinstance(receiver, ServedName):
            receiver.begin_drain()
        else:
            receiver.is_draining = True
        link = self._connection.links[receiver.channel]
        if not link.ready or receiver.number in self._refused:
            self.end_drain(receiver, now)
        else:
            link.send_queue.put(QueuedEnvelope(Kind.UNSUBSCRIBE, "drain", receiver.number))

    def end_drain(self, receiver: Inbox | ServedName, now: float) -> None:
        """Act as if the current node had sent the END of a drain, behind the messages of the former nodes."""
        end = ReceivedEnvelope(Kind.END, "", receiver.number, 0, {}, None)
        self._on_envelope(self._connection.links[receiver.channel], end, now)

    def with_handlers(self) -> list[Inbox | ServedName]:
        """Return the receivers whose handlers run or may still run, also the withdrawn services."""
        return [it for it in (*self.all(), *self._withdrawn) if it.is_busy]

    def close_all(self) -> None:
        """End all services and subscriptions, and count their unhandled casts and events. Running handlers go on."""
        for service in list(self.services.values()):
            service.withdrawn = True
            self.withdraw(service, closed_meanwhile())
        while self._withdrawn:
            service = self._withdrawn.pop(0)
            self._notices.drops.report("cast", service.name, CLOSED, service.clear())
        for reader in [reader for inbox in self.inboxes.values() for reader in inbox.readers]:
            self._notices.count_discarded(reader, reader.discard(), CLOSED)
            self.unsubscribe(reader)

    # -- connection events

    def on_ready(self, channel: str, now: float) -> None:
        """Offer the services again on `data`, or subscribe again on `events`."""
        if channel == "data":
            self.offer_retry_at = 0.0
            for service in list(self.services.values()):
                if not service.is_draining:
                    self._offer_again(service, now)
        else:
            self._refused.clear()
            lost = None if self._formers else self._events_link
            self._events_link = self._connection.node["node"], self._connection.links["events"].epoch
            for inbox in self.inboxes.values():
                if not inbox.is_draining:
                    self._send_subscribe(inbox, lost)

    def on_lost(self, lost: Collection[str], now: float) -> None:
        """Handle the loss of the channels `lost`. A connection that keeps `events` has left that link dormant."""
        for inbox in () if "events" in lost else self.inboxes.values():
            for reader in inbox.readers:
                reader.on_dormant()
        for receiver in (it for it in self.all() if it.channel in lost):
            receiver.on_left()
            if receiver.is_draining and receiver.expects_messages:
                name, kind = (
                    (receiver.name, "casts") if isinstance(receiver, ServedName) else (receiver.pattern, "events")
                )
                self._notices.warn(f"the drain of {name} has lost its connection, so {kind} may be missing")
                self.end_drain(receiver, now)

    def on_resumed(self) -> None:
        """Let the subscriptions go on, because their dormant link works again."""
        for inbox in self.inboxes.values():
            for reader in inbox.readers if inbox.confirmed else ():
                reader.end_gap()

    def end_all(self, error: Error) -> None:
        """End all subscriptions and services with `error`, because the client will not reconnect."""
        for inbox in self.inboxes.values():
            inbox.end(Unreachable(f"{error.message} while events were waited for", hint="subscribe again, elsewhere"))
        self.inboxes.clear()
        self._by_pattern.clear()
        for service in list(self.services.values()):
            self._remove_service(service)
            service.end(Unreachable(f"{error.message}: {service.name} is not served any more", hint="serve it again"))

    # -- received envelopes

    def on_reply(self, receiver: Inbox | ServedName, received: ReceivedEnvelope, now: float) -> None:
        """Handle the node's confirmation, refusal or END of a subscription or service."""
        if received.kind == Kind.END and receiver.is_draining:
            receiver.on_drained()
        elif received.kind == Kind.END:  # the node stops, and its notice has not been read yet
            receiver.on_left()
        elif received.kind == Kind.REPLY and not isinstance(receiver, ServedName):
            for reader in receiver.readers if receiver.arrived else ():
                reader.on_resent()
            receiver.on_confirmed(plain_or_none(received.body))
        elif received.kind == Kind.REPLY and isinstance(receiver, ServedName):
            receiver.on_confirmed()
            link = self._connection.links["data"]
            link.called_at = link.called_at or now  # a silence begins with the first service
        elif received.kind == Kind.ERROR and not isinstance(receiver, ServedName):
            self._on_subscription_refused(receiver, received.body, now)
        elif received.kind == Kind.ERROR and isinstance(receiver, ServedName):
            self._on_refused(receiver, from_wire(received.body), now)

    def _on_subscription_refused(self, inbox: Inbox, refusal: Any, now: float) -> None:
        """End a subscription, or schedule a retry if it has run before, and this node has no space for it."""
        error = from_wire(refusal)
        if not (inbox.is_resuming and isinstance(error, Overloaded)):
            self._remove_inbox(inbox)
            self._end_at_formers(inbox)
            inbox.on_ended(refusal)
            return
        inbox.refusals += 1
        if inbox.refusals == 1:
            self._notices.warn(f"{inbox.title} is refused, and tries again: {error}")
        self._refused.add(inbox.number)
        self.subscribe_retry_at = now + _SUBSCRIBE_BACKOFF.delay_s(inbox.refusals)
        self.on_subscription_waits(now)

    def _on_refused(self, service: ServedName, error: Error, now: float) -> None:
        """Handle a node's refusal of a service: end the service, or schedule a retry with backoff."""
        if not service.should_retry(error, self._connection.addresses.seed_count):
            self._remove_service(service)
            self._end_at_formers(service)
            service.end(error)
            return
        if service.refusals == 1:
            self._notices.warn(f"{service.name} is refused, and tries other nodes: {error}")
        self.offer_retry_at = now + Backoff(_OFFER_BACKOFF_S, _OFFER_BACKOFF_S_MAX).delay_s(service.refusals + 1)

    def on_backlog_request(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Reply to a mark or to a holdup request. `fdn.client.backlog_reports` describes both."""
        number = received.id
        if (receiver := self.get(number)) is None:
            return

        def answer(body: object) -> None:
            link.send_queue.put(QueuedEnvelope(Kind.CORE, received.to, number, encode(body)))

        if received.to != MARK:
            for reader in () if isinstance(receiver, ServedName) else receiver.release_stuck(now):
                self._notices.warn(
                    f"{reader.title} has read none of its {len(reader)} events for {LASTING_S:g} s, so the others go "
                    "on, and its full queue drops at-least-once events; close a subscription that no task reads"
                )
            reporter = receiver.backlog if isinstance(receiver, ServedName) else receiver.reporter
            answer(reporter.report_holdup(receiver.title, received.body, now, self._notices.warn))
        elif not isinstance(receiver, ServedName):
            dropped = receiver.on_mark(received.body, answer, now, is_reliable=Meta.DELIVERY in received.meta)
            self._notices.drops.report("event", receiver.pattern, TOO_SLOW, dropped)
            if receiver.is_in_grace and not self.checks_grace_at:
                self.checks_grace_at = now + _GRACE_POLL_S
        else:
            receiver.backlog.return_mark = answer
            receiver.backlog.add_mark(received.body, receiver.queued)

    def report(self, link: ClientLink) -> None:
        """Send the node the backlog and the drops of each subscription or service of a link that has any."""
        if link.name == "events":
            rows = [(it.number, it.queued, sum(each.dropped for each in it.readers)) for it in self.inboxes.values()]
        else:
            rows = [(it.number, it.queued, it.dropped) for it in self.services.values()]
        link.send_queue.put(QueuedEnvelope(Kind.CORE, REPORT, 0, encode([it for it in rows if any(it[1:])])))

    def report_refused(self, subject: str, meta: Mapping[int, Any], reason: str) -> None:
        """Tell the node that an event with a trace or headers cannot be decoded, for the story of that event."""
        link = self._connection.links["events"]
        found = {key: meta[key] for key in (Meta.ORIGIN, Meta.TRACE, Meta.HEADERS) if key in meta}
        if found and link.ready and not link.send_queue.full:
            link.send_queue.put(QueuedEnvelope(Kind.CORE, REFUSED, 0, encode((subject, reason[:400])), 0.0, found))

    def check_grace(self, now: float) -> None:
        """End the grace periods of slow readers that have run out, and schedule the next check."""
        self.checks_grace_at = 0.0
        for inbox in self.inboxes.values():
            inbox.check_grace(now)
            if inbox.is_in_grace:
                self.checks_grace_at = now + _GRACE_POLL_S

    # -- held messages

    def holder_of(self, link: ClientLink, received: ReceivedEnvelope) -> "HeldMessages | None":
        """Return the held messages behind which an envelope belongs, or None."""
        kind = received.kind
        if link.name == "data" and kind in (Kind.CALL, Kind.CAST, Kind.RUN):
            service = self.targets.get(received.to)
            return None if service is None else self.held.get(service.number)
        is_of_receiver = kind in (Kind.EVENT, Kind.RUN, Kind.END) or (kind == Kind.CORE and received.to == MARK)
        if is_of_receiver and received.id in self.held:
            return self.held[received.id]
        is_of_call = kind == Kind.CANCEL or (kind in (Kind.ITEM, Kind.END) and received.to == TO_CALLEE)
        if is_of_call and received.id not in link.jobs:
            return next((it for it in self.held.values() if it.has_call(link, received.id)), None)
        return None

    def release_held(self) -> None:
        """Deliver the held messages whose turn has come, and forget each receiver that has caught up."""
        for number, held in list(self.held.items()):
            self.release(held)
            if held.is_done:
                self.held.pop(number, None)

    def release(self, held: "HeldMessages") -> None:
        """Deliver one receiver's held messages whose turn has come."""
        for link, received, arrived_at in held.release():
            self._route(link, received, arrived_at)

    # -- requests to the nodes

    def _send_subscribe(self, inbox: Inbox, lost: tuple[str, int] | None = None) -> None:
        body: dict[str, Any] = {"queue": inbox.queue, "timeout_ms": inbox.timeout_ms}
        if lost is not None and inbox.queue:  # its node may not have noticed the loss, and still give it a share
            body["former"] = lost
        elif lost is not None and lost[0] == self._connection.node["node"] and inbox.number not in self.held:
            body["former"] = lost
            body["received"] = inbox.arrived
        inbox.arrived = 0
        if any(former.sends_for(inbox.number) for former in self._formers):
            body["moved"] = True
        if inbox.is_resuming:
            body["resumed"] = True
        if inbox.policy:
            body["policy"] = inbox.policy
        if inbox.queue_max:
            body["queue_max"] = inbox.queue_max
        if inbox.is_latest:
            body["latest"] = True
        self._connection.links["events"].has_receivers = True
        self._connection.links["events"].send_queue.put(
            QueuedEnvelope(Kind.SUBSCRIBE, inbox.pattern, inbox.number, encode(body))
        )

    def _offer_again(self, service: ServedName, now: float) -> None:
        if error := service.ignored_by(self._connection):
            self._on_refused(service, error, now)
        else:
            self._send_offer(service)

    def _send_offer(self, service: ServedName) -> None:
        link, body = self._connection.links["data"], service.offer_body
        link.has_receivers = True
        if service._was_confirmed and not service.replies_if_cancelled:  # a worker's options are checked strictly
            body = body | {"moved": True}
        link.send_queue.put(QueuedEnvelope(Kind.SUBSCRIBE, service.name, service.number, encode(body)))

    def _end_at_nodes(self, receiver: Inbox | ServedName) -> None:
        self._end_at_formers(receiver)
        if (link := self._connection.links[receiver.channel]).ready:
            link.send_queue.put(QueuedEnvelope(Kind.UNSUBSCRIBE, "", receiver.number))

    def _end_at_formers(self, receiver: Inbox | ServedName) -> None:
        for former in self._formers:
            former.on_closed(receiver)
        if (held := self.held.pop(receiver.number, None)) is not None:
            for link, received, arrived_at in held.release(everything=True):
                self._route(link, received, arrived_at)  # the receiver has ended, so this counts or refuses them

    def _remove_service(self, service: ServedName) -> None:
        del self.services[service.name], self._services_by_number[service.number]
        for target in service.targets:
            del self.targets[target]
        self._withdrawn = [it for it in (*self._withdrawn, service) if it.queued or it.running]


def closed_meanwhile() -> Error:
    """Return the error of a request that began before its client was closed."""
    hint = "close the client after its requests have finished"
    return Error("this client was closed meanwhile", hint=hint, closed_meanwhile=True)
