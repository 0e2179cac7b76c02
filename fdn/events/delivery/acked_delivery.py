"""The driver of acknowledged delivery: it connects the pure cores to links, timers, subscriptions and services.

`Node.publish` and `Node.cast` come here for every guarantee above at-most-once. A message passes these stages:

1. `Sender` numbers one copy in the stream to each receiving node, and keeps it until the ACK arrives.
2. `DeliveryTransmitter` writes the copy to the link, and retransmits it.
3. On the receiving node, `DeliveryIntake` queues the message for its handler, and sends the ACK.
4. `Redelivery` keeps the acknowledged copy until the receiver reports it as HANDLED. If the receiver is lost first, the
   copy goes to another member of its group.

`Absences` keeps the copies for a member that is silent or wedged.

A *stream* here is the sequence numbering from one sender to one receiver, not a durable stream. Messages for this node
itself need no stream: see `LocalDelivery`.
"""

import asyncio
import functools
import logging
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from fdn.errors import BadRequest, DeadlineExceeded, NotFound, Overloaded, Unreachable
from fdn.events.delivery.absences import Absences, verdict_on
from fdn.events.delivery.backoff import RetransmitBackoff
from fdn.events.delivery.causal import CausalPast
from fdn.events.delivery.client_copies import ClientCopies
from fdn.events.delivery.confirmation import unacked_error, wait_confirmed
from fdn.events.delivery.dedup_windows import DedupWindow
from fdn.events.delivery.guarantees import ClientMessage, DeliveryGuarantees
from fdn.events.delivery.intake import DeliveryIntake
from fdn.events.delivery.local_delivery import LocalDelivery
from fdn.events.delivery.message_copies import OpenCopies
from fdn.events.delivery.receiver import DispatchOutcome, Receiver, ReceiverStats
from fdn.events.delivery.redelivery import Redelivery, RedeliveryStats
from fdn.events.delivery.sender import Destination, Message, MessageCopy, Sender, SenderStats
from fdn.events.delivery.transmitter import DeliveryTransmitter
from fdn.events.delivery.wire_format import (
    QUERY,
    Dependency,
    MessageId,
    pack_causal,
    read_ack,
    read_handled,
    read_query,
)
from fdn.events.interests import LINK_GROUP_PREFIX
from fdn.events.key_handover import KeyHandover
from fdn.events.pubsub import Events
from fdn.events.queue_groups import QueueGroup
from fdn.events.subscriptions import Subscription
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.payloads import encode_value
from fdn.messages.published import Published
from fdn.messages.route_directory import Directory
from fdn.messages.send_deadline import extended, send_deadline, timeout_at
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.send_options import event_id_of
from fdn.runtime.data.unsent import Unsent
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.links.sessions import Session
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.runtime.membership.view import EMPTY_VIEW, NodeState, View
from fdn.scopes.background import cancel, done_within, wait_woken, wake
from fdn.scopes.context import inherited_meta, scope_var
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("AckedDelivery", "AckedDeliveryStats")

_log = logging.getLogger(__name__)
_EVENTS, _DATA = Channel.EVENTS.value, Channel.DATA.value
_HAND_OVER_S: Final = 1.0  # how long a draining node waits for the ACKs of the messages that it passes on
_LIVING: Final = ("alive", "suspect")


@dataclass(frozen=True, slots=True)
class AckedDeliveryStats:
    """Counters of acknowledged delivery since the start."""

    sender: SenderStats
    receiver: ReceiverStats
    expired: int  # messages received after their deadline
    malformed: int  # messages and ACKs that could not be read
    causal_past: int  # causal predecessors tracked, over all labels
    causal_forgotten: int  # causal predecessors dropped at a limit
    redelivery: RedeliveryStats


class AckedDelivery:
    """Drives acknowledged delivery for one node. All methods belong to the data plane's loop.

    Args:
        publish_fact: Publishes a `DeliveryGivenUp` fact when copies are given up.
        here: This node, as the origin of its own casts.
        allowances: The send limits that full services on other nodes have set.
        first_sequence: A random number of `SEQUENCE_BITS` bits, from which this node counts its message ids.
        is_stopping: Whether the node has already ended the drain of its stop.

    Attributes:
        intake: The receiving side.
    """

    def __init__(
        self,
        node: str,
        links: DataLinks,
        directory: Directory,
        dispatcher: Dispatcher,
        events: Events,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        publish_fact: Callable[[Fact], None],
        here: Origin,
        allowances: NodeAllowances,
        *,
        first_sequence: int,
        is_stopping: bool,
    ) -> None:
        bounds = settings.delivery
        self._node = node
        self._directory = directory
        self._allowances = allowances
        self._events = events
        self._silent = events.silent.by_node
        self._senders = links.senders
        self._may_note = links.may_note
        self._loop = loop
        self._receivers_max = bounds.receivers_max
        self._timeout_s = settings.calls.timeout_s
        self._body_bytes_max = settings.data.body_bytes_max
        self._sends_per_pass_max = min(settings.data.sends_per_pass_max, bounds.buffer_max)
        self._sends = 0  # messages sent since this driver last yielded to the event loop
        self._backoff = RetransmitBackoff(bounds.retransmit_min_s, bounds.retransmit_max_s, rng)
        self._sender = Sender(
            copies_max=bounds.buffer_max,
            bytes_max=bounds.buffer_bytes_max,
            window_max=bounds.window_max,
            backoff=self._backoff,
            rng=rng,
        )
        self._transmitter = DeliveryTransmitter(self._sender, links, self._backoff, bounds.retransmit_min_s, loop)
        events.publisher.earlier_events = self._transmitter.earlier_events
        self._receiver = Receiver(
            node,
            lambda other: other in self._living or other in self._silent,
            window_max=bounds.window_max,
            held_max=bounds.held_max,
            hold_max_s=bounds.held_max_s,
            streams_max=bounds.streams_max,
            dedup=DedupWindow(bounds.dedup_window, bounds.dedup_origins_max),
        )
        self._past_max = bounds.causal_past_max
        self._past = CausalPast(node, bounds.causal_labels_max, bounds.causal_past_max)
        self._living: dict[str, int] = {}  # the boot generation of each alive or suspect member, by node id
        self._view = EMPTY_VIEW
        # The sequence number of the last `MessageId` that this node has generated.
        self._sequence = first_sequence
        self._timer: asyncio.TimerHandle | None = None
        self._for_clients = ClientCopies(node, events, self._sender, self._submit, bounds, loop)
        self._redelivery = Redelivery(
            node,
            self._sender,
            self._transmitter,
            self._backoff,
            bounds,
            loop,
            routing=events.routing,
            route_of=directory.route,
            for_clients=self._for_clients,
            members=self._members,
            absent_members=self._absent_members,
            silent=self._silent,
            take_here=self._take_here,
            # A lambda, because `_keys` is created below.
            is_key_here=lambda group, key, subject: self._keys.is_here(group, key, subject),
            publish_fact=publish_fact,
            on_change=self._on_change,
        )
        self.intake = DeliveryIntake(
            self._receiver, self._past, dispatcher, events, loop, self._set_timer, self._redelivery.adopt, bounds
        )
        self._absences = Absences(
            events.silent,
            self._sender,
            self._transmitter,
            self._redelivery,
            bounds.member_wait_s,
            loop,
            living=self._living,
            on_gone=self._on_gone,
            on_overdue=self.intake.on_gone,
        )
        self._receipts = self.intake.receipts
        self._receipts.has_other_member = lambda *message: any(it != node for it in self._members(*message))
        events.publisher.local.on_refused = self._count_refused
        self._keys = events.publisher.local.handover = KeyHandover(events.publisher.local.subscriptions, bounds, loop)
        self._keys.has_other_member = self._receipts.has_other_member
        self._keys.is_key_elsewhere = events.is_key_elsewhere
        self._keys.on_given_back = self.intake.send_acks
        events.on_member_left = self._on_member_leaving
        # Deferred, because the subscription's owner has yet to set it up.
        events.on_member_joined = lambda: loop.call_soon(self._on_member_joined)
        self._local: LocalDelivery = LocalDelivery(here, self._receiver, self._receipts, dispatcher, events, loop)
        self._space_waiters: list[asyncio.Future[None]] = []
        self._drain_waiters: list[asyncio.Future[None]] = []
        self._n_malformed = 0  # malformed ACK and HANDLED messages
        # `_stopping`: this node takes no rerouted copies any more. `_closed`: no message can be submitted.
        self._stopping = is_stopping
        self._closed = False

    # -- sending

    async def publish(
        self, subject: str, payload: Any, guarantees: DeliveryGuarantees, client: ClientMessage | None = None
    ) -> int:
        """Submit an event for every node that subscribes to `subject`; see `fdn.Node.publish`.

        Returns:
            The number of receivers: the nodes with plain subscribers, plus one for each queue group. Silent and wedged
            members do not count.

        Raises:
            BadRequest: The subject is invalid, the payload cannot be sent, or a queue group cannot report.
            Overloaded: The retransmit buffer is full, and the caller has chosen not to wait.
            DeadlineExceeded: The buffer stayed full. Or, with `confirm`, a receiver did not acknowledge in time.
            Unreachable: With `confirm`, a receiver is gone without having acknowledged. Or this node stopped while the
                caller waited for buffer space.
        """
        # Whether a durable stream has stored the event as new; None without a stream.
        is_new = None
        # an invalid subject raises first
        route, is_repeated = self._events.publisher.route(subject), client is not None and client.is_repeated
        if not is_repeated and not guarantees.crossing:  # otherwise no publisher would get the error
            self._events.publisher.check_reports(route, subject)
        if (route.is_stored or guarantees.id is not None) and not is_repeated:
            payload, key = encode_value(payload, self._may_note), guarantees.key or None
            is_new = await self._events.gate.store(subject, payload, key, guarantees.id, guarantees.crossing)
            # at-least-once sends a duplicate again: the first attempt may have been stored and not delivered
            if is_new is False and guarantees.identified:
                return Published(0, duplicate=True)
        message, ends_at = await self._build_message(Kind.EVENT, subject, payload, guarantees, client)
        route = self._events.publisher.route(subject)  # look up again: the subscribers may have changed during the wait
        if route.is_stamped:
            message.meta |= self._events.publisher.new_stamp()
        if route.is_forked or guarantees.crossing:
            message.meta |= {**self._events.publisher.new_event_id(), **(guarantees.crossing or {})}
        plain_here = self._node in route.nodes
        # The destination and the queue group of each copy. The group is empty for plain subscribers.
        copies = [((node, _EVENTS), "") for node in route.nodes if node != self._node]
        groups_here = []
        followers: list[Message] = []
        for group in route.acked_groups:
            if guarantees.key and self._redelivery.must_follow(group.name, message):
                followers.append(self._redelivery.follow(group.name, message))
                continue
            # A key stays with the member that has its unhandled messages, so that they keep their order. Any other key
            # is hashed to a member. Without a key, the publisher picks one.
            pinned = self._redelivery.pinned_destination(group.name, guarantees.key) if guarantees.key else None
            if pinned is not None:
                copies.append((pinned, group.name))
                continue
            hashed = guarantees.key or event_id_of(guarantees.crossing)  # one node must get both copies of an event
            node = group.node_of(hashed) if hashed else self._events.publisher.general.pick(group, subject)
            if node == self._node or self._keys.is_here(group.name, guarantees.key, subject):
                groups_here.append(group)
            else:
                copies.append(((node, _EVENTS), group.name))
        # Wait for each node whose full subscription has limited this sender.
        if (allowances := self._events.publisher.allowances).by_node:
            nodes = dict.fromkeys(destination[0] for destination, _ in copies)
            with self._senders.waiting(Channel.EVENTS, (*nodes, self._node), subject):
                for node in nodes:
                    await allowances.spend(node, subject, ends_at, refuses=guarantees.refuse)
                    ends_at = allowances.extend(ends_at, node, subject)
        for vacant in sorted(self._events.vacancies.of(subject, route)):
            if is_repeated or not vacant.startswith(LINK_GROUP_PREFIX):
                self._redelivery.await_member(vacant, message)
            else:
                reason = f"the consumer group {vacant} has no member any more"
                self._events.recorder.drops.report("event", subject, reason)
        if route.clients:
            self._for_clients.keep(message, route)
        self._submit(message, copies, guarantees.label, self._absences.copies(route, message) if route.absent else ())
        self._events.publisher.general.savings.on_other_event(len(copies))
        self._sends += 1
        if self._sends >= self._sends_per_pass_max:
            self._sends = 0
            await yield_to_loop()
        members = len(copies) + plain_here + len(groups_here) + len(followers)
        # `is_new` also adds the message to the dedup window. A duplicate still counts in `members`.
        if plain_here and not (plain_here := self._local.is_new(message, "")):
            self._for_clients.on_handled(self._node, (message,))
        groups_here = [group for group in groups_here if self._local.is_new(message, group.name)]
        try:
            if plain_here:
                await self._for_clients.deliver_here(message, message.as_event())
            passed_on = [await self._deliver_to_local_group(message, group, guarantees) for group in groups_here]
        except BaseException:
            self._forget_identity(message, "", *(group.name for group in groups_here))  # a client sends it again
            raise
        if guarantees.confirm:
            await self._confirm((message, *followers, *filter(None, passed_on)), ends_at, client)
        return members if guarantees.id is None else Published(members, duplicate=not is_new)

    async def cast(
        self, target: str, payload: Any, guarantees: DeliveryGuarantees, client: ClientMessage | None = None
    ) -> None:
        """Submit a cast for one of the nodes that offer `target`; see `fdn.Node.cast`.

        It also raises the errors of `publish`.

        Raises:
            NotFound: No node offers `target`.
        """
        if guarantees.label:
            raise BadRequest(
                f"causal={guarantees.label!r} for a cast", hint="only events have a causal order: publish it"
            )
        if not (is_repeated := client is not None and client.is_repeated):
            self._directory.route(target)
        # The look-up above raises `NotFound` early. It is repeated below, because this line may wait.
        message, ends_at = await self._build_message(Kind.CAST, target, payload, guarantees, client)
        if is_repeated and not self._members(Kind.CAST, target, target):
            message.to = target.partition("@")[0]
            self._redelivery.await_member(target, message)
            return
        route = self._directory.route(target)
        message.to = route.to
        if guarantees.key and self._redelivery.must_follow(target, message):
            follower = self._redelivery.follow(target, message)
            if guarantees.confirm:
                await self._confirm((follower,), ends_at, client)
            return
        if route.is_exact:  # a later holder of the name is another instance
            target = f"{route.to}@{route.instances[0]}"
            message.meta = route.mark(message.meta, route.instances[0])
        # As in `publish`: the node with the key's unhandled messages, or else the key's hash, or else the next node.
        pinned = self._redelivery.pinned_destination(target, guarantees.key) if guarantees.key else None
        node = pinned[0] if pinned else route.node_of_key(guarantees.key) if guarantees.key else route.next()
        if self._allowances.by_node:
            if not guarantees.key:
                node = self._allowances.choose(route, node, ())
            instances = () if guarantees.key else tuple(it for it in route.nodes if it != node)
            with self._senders.waiting(Channel.DATA, (node, *instances), route.to):
                node = await self._allowances.spend(
                    node, route.to, ends_at, refuses=guarantees.refuse, others=instances
                )
            ends_at = self._allowances.extend(ends_at, node, route.to)
        if node == self._node:
            if await self._cast_locally(message, target, guarantees, ends_at):
                return
            # The local service has not taken the cast, so it goes to another node.
            route = self._directory.route(target)
            others = tuple(each for each in route.nodes if each != self._node)
            if not others:
                raise NotFound(
                    f"this node does not serve {target!r} any more, or its handler refuses the arguments",
                    hint="`fdn service ls` lists the nodes that serve it, and the log names a refusal",
                )
            node = route.node_of_key(guarantees.key, others) if guarantees.key else others[0]
        # The group of a cast is its target, and a cast has no causal label.
        self._submit(message, [((node, _DATA), target)], "")
        self._sends += 1
        if self._sends >= self._sends_per_pass_max:
            self._sends = 0
            await yield_to_loop()
        if guarantees.confirm:
            await self._confirm((message,), ends_at, client)

    async def flush(self, timeout_s: float | None = None) -> int:
        """Wait until every copy is acknowledged, given up, or kept for an absent member.

        Returns:
            The number of copies given up since the last flush.

        Raises:
            DeadlineExceeded: Some nodes have not acknowledged in time; the message names them.
        """
        ends_at = self.ends_at(self._timeout_s if timeout_s is None else timeout_s)
        try:
            async with asyncio.timeout_at(ends_at):
                await self.drain()
        except TimeoutError:
            raise unacked_error(self._sender.unacked_by()) from None
        self._redelivery.report_expired()
        given_up, self._redelivery.unflushed = self._redelivery.unflushed, 0
        return given_up

    # -- called by the data plane and the node

    def on_ack(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle an ACK from another node. An ACK for an unknown stream is ignored."""
        ack = None if origin.is_client else read_ack(envelope.id, envelope.body)
        if ack is None:
            self._n_malformed += 1
            return
        destination = self._sender.destination_of(origin.peer, ack.stream)
        if destination is not None:
            assert isinstance(origin, Session)
            self._redelivery.on_ack(destination, ack, origin.hello.identity.generation)

    def on_handled(self, session: Session, envelope: Envelope) -> None:
        """Handle a HANDLED from another node: a receiver's report, or a sender's query."""
        if envelope.to == QUERY and (numbers := read_query(envelope.body)):
            self._receipts.on_query(session, envelope.id, numbers)
        elif not envelope.to and (report := read_handled(envelope.body)):
            destination = self._sender.destination_of(session.peer, envelope.id)
            if destination is not None:
                self._redelivery.on_handled(destination, *report)
        else:
            self._n_malformed += 1

    def on_view(self, view: View) -> None:
        """Apply a membership change: redeliver the copies of members that are gone or have restarted."""
        # `ended` collects each node and boot generation that has died, left or been replaced by a restart.
        former, self._view, ended = self._view, view, []
        for node in view.changed_since(former):
            member, generation = view.members.get(node), self._living.get(node)
            if member is not None and member.status in _LIVING:
                self._living[node] = member.generation
            else:
                self._living.pop(node, None)
            if generation is not None and generation != self._living.get(node):
                ended.append((node, generation))
        for node, generation in sorted(ended):
            self._receipts.on_gone(node, generation)
            if node in self._living:
                self._redelivery.on_restart(node, self._living[node])
            elif node not in self._silent:
                self._on_gone(node, verdict_on(node, view))
        self._absences.on_view(view)
        self._for_clients.follow(is_forced=bool(ended))
        if self._drains_in(view) and not self._drains_in(former):
            for subscription in self._events.subscriptions():
                if subscription.queue and not subscription._is_for_client:
                    self._on_member_leaving(subscription)
        # Parked copies wait for their group to get a member, and this view may bring one.
        self._redelivery.unpark()

    @property
    def unacked(self) -> int:
        """The number of copies that wait for their acknowledgement."""
        return self._sender.unacked

    def unsent(self) -> Iterator[Unsent]:
        """Yield the copies that wait for their acknowledgement, for `fdn.calls.send_barrier`."""
        for copy in self._sender.open_copies():
            node, channel = copy.destination
            yield Unsent(copy, Channel(channel), (node,), copy.message.to, copy.message.client)

    def copies(self) -> OpenCopies:
        """Return the copies whose delivery still depends on this node."""
        receipts = self._receipts.open_receipts()
        return OpenCopies(
            awaited=[*self._sender.open_copies(), *self._redelivery.waiting_copies()],
            kept=[*self._sender.kept_copies(), *self._redelivery.parked_copies()],
            queued=[it for it in receipts if not self._receipts.has_sender(it)],
            unconfirmed=self._for_clients.unconfirmed_here(),
            scanned=len(receipts) + self._sender.unacked,
        )

    def on_abandoned(self, callback: Callable[[MessageId], None]) -> None:
        """Set `Sender.on_abandoned`."""
        self._sender.on_abandoned = callback

    async def drain(self) -> None:
        """Wait until no copy is unacknowledged. The caller must apply a timeout."""
        while self._sender.unacked:
            await wait_woken(self._drain_waiters)

    async def hand_over(self, *, stopping: bool) -> None:
        """End a drain: give back the unhandled messages that another node can take.

        Args:
            stopping: Also give back the messages that are being handled, and every message that its sender keeps.
        """
        self._stopping |= stopping
        count, unacked = 0, self._sender.unacked
        for receipt in self._receipts.open_receipts() if stopping else self._receipts.movable():
            # A receipt may have ended during this loop, together with an earlier one of its key.
            if receipt.open > 0 and receipt.group:
                # revoked: another node can take the message, so this node must not handle it
                receipt.revoked = self._receipts.has_other_member(
                    receipt.envelope.kind, receipt.envelope.to, receipt.group
                )
                if receipt.revoked or (stopping and self._receipts.has_sender(receipt)):
                    receipt.return_to_sender()
                    count += 1
        if count:
            _log.warning("the drain has ended: %d unhandled message(s) are given back", count, extra={"left": count})
        self.intake.send_acks()
        # `send_acks` has passed returned messages that no other node keeps on to other members.
        if self._sender.unacked > unacked:
            await done_within(_HAND_OVER_S, self.drain())

    async def close(self) -> None:
        """Give up all unacknowledged copies, and stop."""
        self._closed = True
        self.intake.close()
        self._absences.close()
        self._for_clients.close()
        self._redelivery.close()
        if left := sum(not self._receipts.has_sender(receipt) for receipt in self._receipts.open_receipts()):
            _log.warning(
                "this node stops with %d unhandled message(s) that no other node keeps", left, extra={"left": left}
            )
        cancel(self._timer)
        await self._transmitter.close()

    def stats(self) -> AckedDeliveryStats:
        return AckedDeliveryStats(
            sender=self._sender.stats(),
            receiver=self._receiver.stats(),
            expired=self.intake.expired,
            malformed=self.intake.malformed + self._n_malformed,
            causal_past=len(self._past),
            causal_forgotten=self._past.forgotten,
            redelivery=self._redelivery.stats(),
        )

    # -- submitting

    async def _build_message(
        self, kind: Kind, to: str, payload: Any, guarantees: DeliveryGuarantees, client: ClientMessage | None
    ) -> tuple[Message, float]:
        """Wait for buffer space, and build the message.

        Return it with the loop time at which the caller's wait ends.
        """
        body = encode_value(payload, self._may_note)
        if body is not None and len(body) > self._body_bytes_max:
            raise BadRequest(
                f"payload of {len(body)} bytes for {to!r} exceeds data.body_bytes_max={self._body_bytes_max}",
                hint="send less at once, or raise data.body_bytes_max on every node",
            )
        if type(body) is Parcel:
            body = body.copy()  # a retransmission must not see later changes to the caller's buffers
        scope = scope_var.get()
        # `deadline_at` is when the message expires, or 0.0 for never. `ends_at` only limits the caller's wait.
        deadline_at = 0.0 if scope is None else scope.expires_at
        ends_at = send_deadline(self._loop.time(), self._timeout_s)
        if self._sender.full:
            allowances = self._allowances if kind == Kind.CAST else self._events.publisher.allowances

            def after_progress(first: float = ends_at) -> float:
                return extended(allowances.extend_by_any(first, to), self._sender.kept_acked_at)

            await self._wait_for_space(guarantees.refuse, after_progress)
            ends_at = after_progress()
        identity = None if client is None else client.identity
        if guarantees.identified:
            self._sequence += 1
            identity = MessageId(self._node, self._sequence)
        meta = (None if scope is None else inherited_meta(scope)) or {}
        if guarantees.key:
            meta[int(MetaKey.PARTITION_KEY)] = guarantees.key
        if identity is not None and identity.origin:
            meta[int(MetaKey.ORIGIN)], meta[int(MetaKey.SEQUENCE)] = identity[:2]
        if identity is not None and identity.term is not None:
            meta[int(MetaKey.TERM)] = identity.term
            if identity.term.is_repeated:  # a receiver may have run it
                meta[int(MetaKey.ATTEMPT)] = 1
        if guarantees.priority:
            meta[int(MetaKey.PRIORITY)] = guarantees.priority
        message = Message(
            kind,
            to,
            meta,
            body,
            deadline_at=deadline_at,
            key=guarantees.key,
            identity=identity,
            priority=guarantees.priority,
        )
        return message, ends_at

    def _submit(
        self,
        message: Message,
        copies: Sequence[tuple[Destination, str]],
        label: str,
        kept: Sequence[tuple[Destination, str]] = (),
    ) -> None:
        """Put the copies into their streams, attach the causal dependencies, and start sending.

        Args:
            kept: Further copies, for absent members.
        """
        if kept:
            copies = (*copies, *kept)
        if not copies:
            return
        if self._closed:  # the node has stopped while the caller waited for buffer space
            raise Unreachable("this node has stopped, and has not taken the message over", hint="create a new Node")
        predecessors = self._past.predecessors(label, self._is_open) if label else []
        numbered = self._sender.submit(message, copies)
        if label:
            own = [
                Dependency(self._node, each.destination[0], self._sender.stream_of(each.destination), each.number)
                for each in numbered
            ]
            # The message also lists its own copies, so that what a receiver sends next depends on the copies for the
            # other nodes.
            message.meta[int(MetaKey.CAUSAL)] = pack_causal(label, (*predecessors, *own)[-self._past_max :])
            self._past.on_sent(label, own)
        if kept:
            self._redelivery.keep(numbered[-len(kept) :], "")
        for destination in dict.fromkeys(destination for destination, _ in copies):
            if destination[0] not in self._living:
                self._on_late_copies(destination[0], numbered)
            was_blocked = self._transmitter.is_blocked(destination)
            self._transmitter.send(destination)
            if self._transmitter.is_blocked(destination) and not was_blocked:
                self._sends = self._sends_per_pass_max  # yield, so that the pump waits ahead of the task's next message
        if message.deadline_at:
            self._set_timer()

    def _on_late_copies(self, node: str, copies: Sequence[MessageCopy]) -> None:
        """Handle new copies for a node that is no living member. It may have ended while the caller waited."""
        if node not in self._silent:
            self._on_gone(node, verdict_on(node, self._view))
        elif any(copy.destination[0] == node and not copy.kept_until for copy in copies):
            self._redelivery.on_silent(node, verdict_on(node, self._view))

    def _is_open(self, dependency: Dependency) -> bool:
        return self._sender.is_open((dependency.dest, _EVENTS), dependency.stream, dependency.sequence)

    async def _wait_for_space(self, refuse: bool, ends_at: Callable[[], float]) -> None:
        """Wait for space in the full retransmit buffer, or raise `Overloaded` at once if `refuse` is set."""
        self._sender.count_full()
        stats = self._sender.stats()
        held = f"{stats.unacked} messages of {stats.unacked_bytes} bytes wait for their acknowledgement"
        if refuse:
            raise Overloaded(
                f"{held} (delivery.buffer_max, delivery.buffer_bytes_max)",
                hint="publish less, wait (when_full='wait'), or see `fdn.node.work` for the nodes that do not "
                "acknowledge",
            )
        try:
            async with timeout_at(ends_at):
                while self._sender.full:
                    await wait_woken(self._space_waiters)
        except TimeoutError:
            raise DeadlineExceeded(
                f"{held}, and none was acknowledged in time", hint="the receivers cannot keep up; publish more slowly"
            ) from None

    async def _confirm(self, messages: Sequence[Message], ends_at: float, client: ClientMessage | None) -> None:
        """Wait for the ACKs of the messages. A client's gateway waits by itself, apart from the client's flow."""
        wait = functools.partial(wait_confirmed, self._sender, messages, ends_at)
        if client is None:
            await wait()
        else:
            client.confirm = wait

    def ends_at(self, timeout_s: float) -> float:
        """Return the loop time at which a wait with this timeout ends, within the deadline of the running code."""
        scope = scope_var.get()
        ends_at = self._loop.time() + timeout_s
        return min(ends_at, scope.deadline_at) if scope is not None and scope.deadline_at else ends_at

    def _set_timer(self) -> None:
        """Set the timer for the next message expiry, or the next timeout of a wait for causal predecessors."""
        ends = [at for at in (self._sender.next_expiry(), self._receiver.next_deadline()) if at is not None]
        if self._timer is not None:
            if not ends or self._timer.when() <= min(ends):
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(min(ends), self._on_timer) if ends and not self._closed else None

    def _on_timer(self) -> None:
        self._timer = None
        now = self._loop.time()
        self._redelivery.carry_out(self._sender.on_time(now))
        self.intake.on_time(now)
        self._set_timer()

    # -- outcomes and local delivery

    def _count_refused(self) -> None:
        self._redelivery.unflushed += 1

    def _on_member_joined(self) -> None:
        """Offer the events that wait for a member to a new subscription on this node."""
        self._redelivery.unpark()
        self._keys.on_joined()

    def _on_member_leaving(self, member: Subscription[Any]) -> None:
        self._keys.on_leaving(member, self._receipts.open_in(member.queue, self._node))

    def _drains_in(self, view: View) -> bool:
        me = view.members.get(self._node)
        return me is not None and me.state is NodeState.DRAINING

    def _on_change(self) -> None:
        """Reset the timer, and wake the callers that wait for buffer space or for an empty buffer."""
        self._set_timer()
        if self._space_waiters and not self._sender.full:
            wake(self._space_waiters)
        if self._drain_waiters and not self._sender.unacked:
            wake(self._drain_waiters)

    def _members(self, kind: int, to: str, group: str) -> Sequence[str]:
        """Return the living nodes that serve the target of a cast, or that belong to the queue group of an event."""
        try:
            if kind == Kind.CAST:
                nodes: Sequence[str] = self._directory.route(group).nodes
            else:
                nodes = next((it.nodes for it in self._events.publisher.route(to).acked_groups if it.name == group), ())
        except BadRequest, NotFound, Unreachable:
            return ()
        # This node counts until it stops, and another node while it is alive or suspect.
        return [node for node in nodes if (not self._stopping if node == self._node else node in self._living)]

    def _absent_members(self, copy: MessageCopy) -> Sequence[str]:
        """Return the silent and wedged nodes of an event's queue group. The directory knows no silent services."""
        if copy.message.kind == Kind.CAST or not self._sender.absent:
            return ()
        try:
            return self._events.publisher.route(copy.message.to).absent.get(copy.group, ())
        except BadRequest:
            return ()

    async def _deliver_to_local_group(
        self, message: Message, group: QueueGroup, guarantees: DeliveryGuarantees
    ) -> Message | None:
        """Deliver an event to a local member of a queue group, or to another node if the local member closes first.

        Returns:
            The message that was submitted to another node and awaits its ACK, or None.
        """
        publisher = self._events.publisher
        for _ in range(self._receivers_max):
            if await publisher.local.send_acknowledged(
                message.as_event(), False, (group,), message.deadline_at, self._receipts.issue_local
            ):
                return None
            if (left := self._events.routing.group_of(message.to, group.name)) is None:
                return None  # the queue group has no members any more
            node = left.node_of(guarantees.key) if guarantees.key else left.next()
            if node != self._node and not self._keys.is_here(group.name, guarantees.key, message.to):
                copy = message.copy()
                self._submit(copy, [((node, _EVENTS), group.name)], "")
                return copy
        return None

    def _take_here(self, copy: MessageCopy) -> DispatchOutcome:
        if (outcome := self._local.take(copy)) is not DispatchOutcome.ACCEPTED:
            self._forget_identity(copy.message, copy.group)
        return outcome

    def _take_cast(self, message: Message, target: str) -> DispatchOutcome:
        if not self._local.is_new(message, ""):
            return DispatchOutcome.ACCEPTED
        if (outcome := self._local.take_cast(message, target, message.meta)) is not DispatchOutcome.ACCEPTED:
            self._forget_identity(message, "")
        return outcome

    def _forget_identity(self, message: Message, *groups: str) -> None:
        """Take a message out of the dedup window, because this node has not queued it."""
        if message.identity is not None:
            for group in groups:
                self._receiver.forget_identity(message.identity._replace(group=group))

    async def _cast_locally(
        self, message: Message, target: str, guarantees: DeliveryGuarantees, ends_at: float
    ) -> bool:
        """Queue a cast at the local service, retrying while its mailbox is full. Return False if it is refused."""
        tries = 0
        while (outcome := self._take_cast(message, target)) is DispatchOutcome.FULL:
            backoff_s = self._backoff.delay_s(tries := tries + 1)
            if guarantees.refuse or self._loop.time() + backoff_s >= ends_at:
                raise Overloaded(
                    f"{message.to} on this node has too many calls waiting",
                    hint="slow down, add nodes that serve it, or raise its concurrency or calls.mailbox_max",
                )
            await sleep_on(self._loop, backoff_s)
        return outcome is DispatchOutcome.ACCEPTED

    def _on_gone(self, node: str, reason: str) -> None:
        self._past.on_gone(node)
        for channel in (_EVENTS, _DATA):
            self._transmitter.forget((node, channel))
        self._redelivery.on_gone(node, reason)
        self.intake.on_gone(node)
