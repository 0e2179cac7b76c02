"""Redelivery: keeps each copy until it is handled, and finds another member for a copy that lost its receiver.

A *copy* is one message as addressed to one node. Its receiver sends an ACK when it has queued the copy, and a HANDLED
when the handler has finished it or given it back.

A copy loses its receiver when that node is gone, restarts, refuses the copy, or gives it back. Only a copy for a queue
group or a cast target can be rerouted. A copy that only an absent member can take is *kept* for that member: see
`fdn.events.delivery.absences`. If an event's group is empty, or no member takes a once acknowledged or kept copy, the
copy is *parked* for up to `delivery.member_wait_s`. Any other copy without a receiver is given up, logged, and reported
as a `DeliveryGivenUp` fact.

Between two inputs, a copy is in one of four places:

- In a stream of `Sender`, until its ACK.
- In `_copies`, from its ACK to its HANDLED, or while it is parked. It takes no space in the sender's buffer.
  `Sender.readmit` brings it back, and returns the `Reroute` effect that reaches `_reroute`.
- In `_local_retries`, if it was rerouted to this node and found the queue full. It still counts in the sender's buffer.
- In `_followers`, while older copies of its key are parked and their group has a member, or are unhandled at the node
  that has refused it. It still counts in the sender's buffer, and `unpark` sends it after those copies.
"""

import asyncio
import collections
import functools
import logging
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from fdn.events.delivery.backoff import RetransmitBackoff
from fdn.events.delivery.client_copies import ClientCopies
from fdn.events.delivery.message_copies import CHANNELS, Destination, Message, MessageCopy, destination_of
from fdn.events.delivery.sender import Effect, GaveUp, MessageSettled, Reroute, Sender
from fdn.events.delivery.transmitter import DeliveryTransmitter
from fdn.events.delivery.unhandled import UnhandledCopies
from fdn.events.delivery.wire_format import DeliveryAck, pack_query, read_identity
from fdn.events.interests import LINK_GROUP_PREFIX, Interests
from fdn.messages.delivery_receipt import Receipt, attempt_of
from fdn.messages.dispatch_outcome import DispatchOutcome
from fdn.messages.route_directory import Route
from fdn.runtime.data.send_options import NO_OPTIONS, node_of_key, options_from_wire
from fdn.runtime.diagnostics.facts import DeliveryGivenUp, Fact
from fdn.scopes.background import cancel
from fdn.settings import DeliverySettings
from fdn.transports.wire.envelope import Kind, MetaKey

__all__ = ("Redelivery", "RedeliveryStats")

_log = logging.getLogger(__name__)
_EXPIRED: Final = "its deadline has passed"
_STOPS: Final = "this node stops"
_IDENTITY: Final = frozenset({MetaKey.ORIGIN, MetaKey.SEQUENCE, MetaKey.TERM})
_END_TO_END: Final = _IDENTITY | {MetaKey.TRACE, MetaKey.HEADERS, MetaKey.PARTITION_KEY, MetaKey.PRIORITY}


@dataclass(frozen=True, slots=True)
class RedeliveryStats:
    """Copies of messages between their ACK and their HANDLED."""

    unhandled: int  # copies kept at present
    unhandled_bytes: int  # bytes of the copies kept at present
    parked: int  # kept copies that wait for a member of their group
    handled: int  # copies that their receiver reported as handled
    dropped: int  # copies dropped at delivery.unhandled_max or delivery.unhandled_bytes_max
    lost: int  # acknowledged copies that lost their receiver and that no other member took


class Redelivery:
    """Carries out the effects of a `Sender`. All methods belong to the data plane's loop.

    Args:
        for_clients: Keeps the events of clients without a queue group, which need no copy at their former node.
        members: Returns the nodes that can take a message, by envelope kind, subject and group.
        absent_members: Returns the silent and wedged nodes of a copy's group.
        silent: The ids of the silent members. The owner keeps it current.
        take_here: Hands a copy to a subscription or service of this node.
        is_key_here: Returns whether a member on this node has unhandled events, by group, key and subject.
        on_change: Called after the sender's buffer or deadlines may have changed.

    Attributes:
        unflushed: Copies given up without any ACK since the last flush.
    """

    def __init__(
        self,
        node: str,
        sender: Sender,
        transmitter: DeliveryTransmitter,
        backoff: RetransmitBackoff,
        settings: DeliverySettings,
        loop: asyncio.AbstractEventLoop,
        *,
        routing: Interests,
        route_of: Callable[[str], Route],
        for_clients: ClientCopies,
        members: Callable[[int, str, str], Sequence[str]],
        absent_members: Callable[[MessageCopy], Sequence[str]],
        silent: Collection[str],
        take_here: Callable[[MessageCopy], DispatchOutcome],
        is_key_here: Callable[[str, str | bytes, str], bool],
        publish_fact: Callable[[Fact], None],
        on_change: Callable[[], None],
    ) -> None:
        self._node = node
        self._sender = sender
        self._transmitter = transmitter
        self._backoff = backoff
        self._settings = settings
        self._loop = loop
        self._routing = routing
        self._route_of = route_of
        self._for_clients = for_clients
        self._members = members
        self._absent_members = absent_members
        self._silent = silent
        self._take_here = take_here
        self._is_key_here = is_key_here
        self._publish_fact = publish_fact
        self._on_change = on_change
        self._copies = UnhandledCopies(settings.unhandled_max, settings.unhandled_bytes_max)
        # the retry timers of rerouted copies that found their local queue full
        self._local_retries: dict[MessageCopy, asyncio.TimerHandle] = {}
        self._followers: dict[tuple[str, str | bytes], list[MessageCopy]] = {}  # by group and key, oldest first
        self._query_timer: asyncio.TimerHandle | None = None
        self._park_timer: asyncio.TimerHandle | None = None
        # The last target and the number of the expired copies that await their report, by node, reason and `was_queued`
        self._expired: dict[tuple[str, str, bool], tuple[str, int]] = {}
        self._report_timer: asyncio.TimerHandle | None = None
        self._overdue = f"it has not answered within delivery.member_wait_s={settings.member_wait_s:g}"
        # `_dropped_logged` is the value of `_dropped` at the last warning. `RedeliveryStats` describes the others.
        self._handled = self._dropped = self._dropped_logged = self._lost = 0
        self._closed = False
        self.unflushed = 0

    def pinned_destination(self, group: str, key: str | bytes) -> Destination | None:
        """Return the destination that has unhandled messages of this group and key, or None.

        Later messages of the key must use that destination, or they could overtake the earlier ones.
        """
        return self._sender.pinned_destination(group, key) or self._copies.pinned_destination(group, key)

    def must_follow(self, group: str, message: Message) -> bool:
        """Return whether a message would overtake older copies of its key that await the next `unpark`."""
        if not (self._copies.parked_keys or self._followers):
            return False
        selector = group, message.key
        subjects = self._copies.parked_keys.get(selector, ())
        return selector in self._followers or any(self._members(message.kind, to, group) for to in subjects)

    def follow(self, group: str, message: Message) -> Message:
        """Queue a new message for which `must_follow` holds. Return the message that awaits the ACK."""
        copy = self._sender.admit(message.copy(), destination_of(self._node, message.kind), group)
        self._followers.setdefault((group, message.key), []).append(copy)
        return copy.message

    def await_member(self, group: str, message: Message) -> None:
        """Park a message whose group or service has lost its last member, which may be on its way to another node."""
        copy = self._sender.admit(message.copy(), destination_of(self._node, message.kind), group)
        self.carry_out([Reroute((copy,), "its receiver has ended")])

    def on_ack(self, destination: Destination, ack: DeliveryAck, generation: int) -> None:
        """Process an ACK. `generation` is the receiver's boot generation."""
        self.on_restart(destination[0], generation)
        keep = functools.partial(self._copies.keep, destination, generation)
        self.carry_out(self._sender.on_ack(destination, ack, self._loop.time(), keep))
        self._transmitter.send(destination)

    def on_handled(self, destination: Destination, handled: Iterable[int], returned: Iterable[int]) -> None:
        """Process a HANDLED: drop the handled copies, and redeliver the returned copies."""
        finished = self._copies.take(destination, handled)
        self._handled += len(finished)
        self._for_clients.on_handled(
            destination[0], (it.message for it in finished if it.message.serial and not it.group)
        )
        if copies := self._copies.take(destination, returned):
            reason = "the receiver gave it back"
            # Unacknowledged copies with the same keys move too, after the returned ones, to keep their order.
            behind = self._sender.recall_keys(destination, copies, reason)
            self.carry_out([*self._sender.readmit(copies, reason), *behind])

    def on_restart(self, node: str, generation: int) -> None:
        """Redeliver the copies that `node` queued before this boot generation."""
        if effects := self._recall(node, generation, "the receiver was restarted"):
            self.carry_out(effects)

    def on_gone(self, node: str, reason: str) -> None:
        """Redeliver all copies for a node that is gone, the acknowledged copies first."""
        # `math.inf` selects the copies of every boot generation.
        self.carry_out([*self._recall(node, math.inf, reason), *self._sender.on_gone(node, reason)])

    def adopt(self, receipts: Iterable[Receipt]) -> None:
        """Redeliver messages that this node has queued and given back, and that no other node keeps."""
        copies = []
        for number, receipt in enumerate(receipts):
            copy = MessageCopy(_message_of(receipt), destination_of(self._node, receipt.envelope.kind), receipt.group)
            # The copy is in no stream: its number only spreads the copies over the members in `_candidates`.
            copy.number, copy.sends = number, attempt_of(receipt.envelope.meta)
            copies.append(copy)
        self.carry_out(self._sender.readmit(copies, "its subscription or service has ended", keeps_terms=True))

    def unpark(self) -> None:
        """Send the parked copies whose group has a member, and give up the copies that have waited too long."""
        if not (self._copies.parked or self._followers):
            return
        now, members = self._loop.time(), functools.cache(self._members)
        due = self._copies.unpark(
            lambda copy: now >= copy.parked_until or bool(members(copy.message.kind, copy.message.to, copy.group))
        )
        reason = f"no member took it within delivery.member_wait_s={self._settings.member_wait_s:g}"
        followers = self._take_followers()
        for copy in followers:
            copy.tried.clear()  # it goes wherever its predecessors go, and their attempts are limited
        self.carry_out([*self._sender.readmit(due, reason), Reroute(followers, "its group has no member any more")])

    def carry_out(self, effects: Iterable[Effect]) -> None:
        """Carry out the sender's effects, and log the copies that are given up."""
        # The subjects or targets of the lost copies, by node, reason and `was_queued`, so that each group is logged
        # once.
        given_up: dict[tuple[str, str, bool], list[str]] = {}
        queue = collections.deque(effects)
        while queue:
            match queue.popleft():
                case MessageSettled(message):
                    if message.waiter is not None and not message.waiter.done():
                        message.waiter.set_result(None)
                case Reroute(copies, reason):
                    for copy in copies:
                        queue.extend(self._reroute(copy, reason))
                case GaveUp(copy, reason) if self._closed or not copy.follows_clients:
                    node = copy.tried[-1] if copy.tried else copy.destination[0]
                    given_up.setdefault((node, reason, copy.was_queued), []).append(copy.message.to)
        for (node, reason, was_queued), targets in given_up.items():
            self._report_given_up(node, targets[-1], len(targets), reason, was_queued)
        if self._sender.absent:
            self._trim_kept()
        if self._copies.count and not self._closed:
            self._watch_copies()
        self._on_change()

    def close(self) -> None:
        """Give up every copy that no receiver has queued."""
        self._closed = True
        effects = self._sender.abandon(_STOPS) + self._sender.readmit(self._copies.unpark(lambda _: True), _STOPS)
        for copy in (*self._local_retries, *self._take_followers()):
            effects += self._sender.give_up(copy, _STOPS)
        cancel(*self._local_retries.values(), self._query_timer, self._park_timer, self._report_timer)
        self.report_expired()
        self._local_retries.clear()
        self.carry_out(effects)
        self._log_dropped()
        if kept := self._copies.count:
            _log.info("%d unhandled message(s) remain with their receivers alone", kept, extra={"unhandled": kept})

    def waiting_copies(self) -> list[MessageCopy]:
        """Return the copies that count in the sender's buffer, and are in no stream."""
        return [*self._local_retries, *(copy for copies in self._followers.values() for copy in copies)]

    def parked_copies(self) -> Iterable[MessageCopy]:
        """Return the copies that wait for a member of their group."""
        return self._copies.parked_copies()

    def stats(self) -> RedeliveryStats:
        copies = self._copies
        return RedeliveryStats(copies.count, copies.size, copies.parked, self._handled, self._dropped, self._lost)

    # -- absent members

    def on_silent(self, node: str, reason: str) -> None:
        """Move the copies for a silent node to other members of their groups, and keep the rest."""
        self.move_groups(node, reason)
        self.keep(self._sender.copies_for(node), reason)

    def keep(self, copies: Iterable[MessageCopy], reason: str) -> None:
        """Keep open copies for `delivery.member_wait_s`. See `Sender.keep` for `reason`."""
        self.carry_out([effect for copy in copies for effect in self._keep(copy, reason)])

    def move_groups(self, node: str, reason: str) -> None:
        """Redeliver the copies for an absent node that another member can take, the acknowledged copies first."""
        can_move = self._can_move_from(node)
        queued = [copy for channel in CHANNELS for copy in self._copies.take_if((node, channel), can_move)]
        self.carry_out([*self._sender.readmit(queued, reason), *self._sender.recall(node, can_move, reason)])

    def expire_kept(self, node: str) -> None:
        """Give up the kept copies for an absent node whose time has passed, unless another member can take them."""
        now = self._loop.time()
        if any(map(self._can_move_from(node), self._sender.overdue(node, now))):
            self.move_groups(node, self._overdue)
        overdue = self._sender.overdue(node, now)
        for copy in overdue:
            self._sender.drop_kept(copy)
        self._note_expired(overdue, self._overdue)

    def expire_unhandled(self, node: str) -> None:
        """Give up the copies that a silent node has acknowledged."""
        for channel in CHANNELS:
            if copies := [it for it in self._copies.take_older((node, channel), math.inf) if not it.follows_clients]:
                self._report_given_up(node, copies[-1].message.to, len(copies), self._overdue, was_queued=True)

    def report_expired(self) -> None:
        """Report the kept copies that were given up since the last report."""
        expired, self._expired = self._expired, {}
        for (node, reason, was_queued), (to, count) in expired.items():
            self._report_given_up(node, to, count, reason, was_queued)

    def _keep(self, copy: MessageCopy, reason: str) -> list[Effect]:
        return self._sender.keep(copy, self._loop.time() + self._settings.member_wait_s, reason)

    def _can_move_from(self, node: str) -> Callable[[MessageCopy], bool]:
        @functools.cache
        def has_other(kind: int, to: str, group: str) -> bool:
            return any(other != node for other in self._members(kind, to, group))

        return lambda copy: bool(copy.group) and has_other(copy.message.kind, copy.message.to, copy.group)

    def _trim_kept(self) -> None:
        copies_max, bytes_max = self._settings.unhandled_max, self._settings.unhandled_bytes_max
        if dropped := self._sender.trim_kept(copies_max, bytes_max):
            limits = f"delivery.unhandled_max={copies_max} or delivery.unhandled_bytes_max={bytes_max}"
            self._note_expired(dropped, f"it does not answer, and the kept copies have reached {limits}")

    def _note_expired(self, copies: Iterable[MessageCopy], reason: str) -> None:
        """Report kept copies as given up. A long absence costs copies all the time, so later ones share a report."""
        for copy in (it for it in copies if not it.follows_clients):
            key = copy.destination[0], reason, copy.was_queued
            _, count = self._expired.get(key, ("", 0))
            self._expired[key] = copy.message.to, count + 1
        if self._report_timer is None:
            self._on_report_timer()

    def _on_report_timer(self) -> None:
        self._report_timer = None
        if self._expired:
            self._report_timer = self._loop.call_later(self._settings.retransmit_max_s, self._on_report_timer)
            self.report_expired()

    # -- finding another member

    def _recall(self, node: str, generation: float, reason: str) -> list[Effect]:
        """Take back the copies that `node` acknowledged in a boot generation below `generation`."""
        copies = [copy for channel in CHANNELS for copy in self._copies.take_older((node, channel), generation)]
        return self._sender.readmit(copies, reason)

    def _reroute(self, copy: MessageCopy, reason: str) -> list[Effect]:
        """Send a copy that lost its receiver to another member, or park it, or give it up."""
        message, now = copy.message, self._loop.time()
        if self._closed:
            return self._sender.give_up(copy, reason)
        if len(copy.tried) >= self._settings.receivers_max:
            return self._sender.give_up(copy, f"{reason}, and delivery.receivers_max={len(copy.tried)} is reached")
        if message.deadline_at and now >= message.deadline_at:
            return self._sender.give_up(copy, _EXPIRED)
        is_behind = not copy.parked_until and self.must_follow(copy.group, message)
        if not copy.was_queued and (is_behind or self._follows_unhandled(copy)):
            self._followers.setdefault((copy.group, message.key), []).append(copy)
            return []
        if message.kind == Kind.CAST and "@" in copy.group and MetaKey.PINNED not in message.meta:
            self._pin(copy)
        last = copy.tried[-1] if copy.tried else ""
        for node in () if is_behind else self._candidates(copy, "" if copy.parked_until else last):
            if node != self._node:
                self._redirect(copy, node)
                return self._keep(copy, reason) if node in self._silent else []  # its key may be pinned there
            outcome = self._take_here(copy)
            if outcome is DispatchOutcome.ACCEPTED:
                return self._sender.accepted_locally(copy)
            if outcome is DispatchOutcome.FULL:
                backoff_s = self._backoff.delay_s(len(copy.tried))
                self._local_retries[copy] = self._loop.call_later(backoff_s, self._retry_locally, copy, reason)
                return []
            copy.tried.append(last := node)
        if not is_behind and (absent := [node for node in self._absent_members(copy) if node != last]):
            self._redirect(copy, node_of_key(message.key, absent))
            return self._keep(copy, reason)
        if not copy.parked_until:
            term = message.identity and message.identity.term
            may_wait = copy.was_queued or (term is not None and term.is_repeated)
            is_for_workers = message.kind == Kind.EVENT and not copy.group.startswith(LINK_GROUP_PREFIX)
            is_vacant = is_for_workers and not self._members(message.kind, message.to, copy.group)
            if is_vacant and not (may_wait or copy.kept_until):
                may_wait = True
                message.unconfirmed.append((last, reason))  # a confirmation does not wait for the next member
            copy.parked_until = now + self._settings.member_wait_s if may_wait else copy.kept_until
        if now >= copy.parked_until:
            return self._sender.give_up(copy, reason)
        self._copies.park(copy)
        # A parked copy counts against the limits of `_copies`, not against the sender's buffer.
        return self._sender.release(copy)

    def _follows_unhandled(self, copy: MessageCopy) -> bool:
        """Return whether the node that has refused a copy has yet to handle or return older copies of its key."""
        pinned = self._copies.pinned_destination(copy.group, copy.message.key) if copy.message.key else None
        return pinned is not None and not copy.parked_until and pinned[0] in copy.tried[-1:]

    def _pin(self, copy: MessageCopy) -> None:
        """Bind a cast to the one instance that its target names, as soon as that instance exists."""
        message = copy.message
        if self._members(message.kind, message.to, copy.group) and (route := self._route_of(copy.group)).is_exact:
            copy.group = f"{route.to}@{route.instances[0]}"
            message.meta = route.mark(message.meta, route.instances[0])

    def _take_followers(self) -> tuple[MessageCopy, ...]:
        followers, self._followers = self._followers, {}
        return tuple(copy for copies in followers.values() for copy in copies)

    def _redirect(self, copy: MessageCopy, node: str) -> None:
        copy.parked_until = 0.0
        self._sender.redirect(copy, destination_of(node, copy.message.kind))
        self._transmitter.send(copy.destination)

    def _retry_locally(self, copy: MessageCopy, reason: str) -> None:
        del self._local_retries[copy]
        self.carry_out([Reroute((copy,), reason)])

    def _candidates(self, copy: MessageCopy, last: str) -> list[str]:
        """Return the nodes to try, in order, without `last`. The last receiver gets another try only after a wait."""
        message = copy.message
        pinned = self.pinned_destination(copy.group, message.key) if message.key else None
        if pinned is not None and pinned[0] != last:
            return [pinned[0]]
        nodes = self._members(message.kind, message.to, copy.group)
        may_stay = self._node in nodes or not (nodes or copy.tried)  # a member that has left may still hold the key
        if last != self._node and may_stay and self._is_key_here(copy.group, message.key, message.to):
            return [self._node, *(node for node in nodes if node not in (self._node, last))]
        untried = [node for node in nodes if node not in copy.tried]
        already_tried = [node for node in nodes if node in copy.tried and node != last]
        if not untried:
            return already_tried
        # Start at the node that the key hashes to; spread copies without a key by their number.
        first = untried.index(self._node_of_key(copy, untried)) if message.key else copy.number % len(untried)
        return [*untried[first:], *untried[:first], *already_tried]

    def _node_of_key(self, copy: MessageCopy, nodes: Sequence[str]) -> str:
        message = copy.message
        if message.kind == Kind.CAST:
            return self._route_of(copy.group).node_of_key(message.key, nodes)
        group = self._routing.group_of(message.to, copy.group)
        return (group and group.node_among(message.key, nodes)) or node_of_key(message.key, nodes)

    # -- limits, timers and the log

    def _watch_copies(self) -> None:
        """Enforce the limits on unhandled copies, and start the query timer and the park timer if needed."""
        for copy in self._copies.trim():
            self._dropped += 1
            if copy.parked_until:
                self._sender.count_given_up(copy)
                self.unflushed += not copy.was_queued
        if not self._dropped_logged:  # later drops are summed up by the query timer
            self._log_dropped()
        if self._query_timer is None:
            self._query_timer = self._loop.call_later(self._settings.retransmit_max_s, self._query)
        if self._park_timer is None and (self._copies.parked or self._followers):
            self._park_timer = self._loop.call_later(self._backoff.delay_s(1), self._on_park_timer, 1)

    def _query(self) -> None:
        """Request a report on all unhandled copies, because a HANDLED can be lost with its connection."""
        self._query_timer = None
        self._log_dropped()
        for destination, numbers in self._copies.numbers().items():
            if destination[0] not in self._silent:
                self._transmitter.send_exempt(destination, pack_query(self._sender.stream_of(destination), numbers))
        if self._copies.count:
            self._watch_copies()

    def _on_park_timer(self, rounds: int) -> None:
        """Retry the parked copies with backoff. `rounds` counts the timer's consecutive runs, from 1."""
        self.unpark()
        self._park_timer = None
        if (parked := self._copies.parked) or self._followers:
            self._park_timer = self._loop.call_later(self._backoff.delay_s(rounds + 1), self._on_park_timer, rounds + 1)
            if rounds == 1 and parked:
                _log.warning(
                    "%d unhandled message(s) wait up to delivery.member_wait_s=%g for another receiver",
                    parked,
                    self._settings.member_wait_s,
                    extra={"parked": parked},
                )

    def _log_dropped(self) -> None:
        count, self._dropped_logged = self._dropped - self._dropped_logged, self._dropped
        if count:
            _log.warning(
                "dropped the copies of %d unhandled message(s), which cannot be redelivered: "
                "add subscribers, or raise delivery.unhandled_max=%d and delivery.unhandled_bytes_max=%d",
                count,
                self._settings.unhandled_max,
                self._settings.unhandled_bytes_max,
                extra={"dropped": count},
            )

    def _report_given_up(self, node: str, to: str, count: int, reason: str, was_queued: bool) -> None:
        if was_queued:
            self._lost += count
        else:
            self.unflushed += count
        self._publish_fact(DeliveryGivenUp(self._loop.time(), node, to, count, reason))
        _log.warning(
            "gave up %d message(s) that node %s has not %s, the last to %s: %s",
            count,
            node,
            "reported as handled" if was_queued else "acknowledged",
            to,
            reason,
            extra={"peer": node, "target": to, "given_up": count},
        )


def _message_of(receipt: Receipt) -> Message:
    """Convert a received message back into an outgoing message, keeping only its end-to-end meta."""
    envelope = receipt.envelope
    meta = {key: value for key, value in (envelope.meta or {}).items() if key in _END_TO_END}
    options = options_from_wire(meta) or NO_OPTIONS
    message = Message(
        envelope.kind,
        envelope.to,
        meta,
        envelope.body.copy(),
        deadline_at=receipt.deadline_at,
        key=options.key or "",
        identity=read_identity(meta),
        priority=options.priority,
    )
    # A client keeps a keyed message while its own node has it queued, and repeats it in a later term.
    return message if message.key and not envelope.id else message.for_redelivery()
