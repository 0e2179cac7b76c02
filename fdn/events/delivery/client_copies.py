"""The publisher's copies of at-least-once events for clients without a queue group. They follow the client's id.

No other subscriber can take such an event over, and the client's node may freeze or die with it. So the publisher keeps
the event until that node reports it as handled, which the node does when all its subscribers have taken it. If a
subscription shows up on a newer connection first, the publisher sends it these events again, before any newer one.

Between two connections a subscription is *away*. Its events wait for as long as the routing table remembers it.
The client recognises a second copy by the event's number. Wire format: spec 0002, section 4.8.1.
"""

import asyncio
import collections
import functools
import itertools
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from fdn.events.delivery.message_copies import Destination, Message, MessageCopy, destination_of
from fdn.events.delivery.sender import Sender
from fdn.events.interests import AWAY, Audience, SubjectRoute
from fdn.events.pubsub import Events
from fdn.events.queue import UnlimitedTicket
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.dispatch_outcome import DispatchOutcome
from fdn.messages.drop_log import EXPIRED
from fdn.messages.payloads import prepare_local_delivery
from fdn.settings import DeliverySettings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("ClientCopies",)

_log = logging.getLogger(__name__)
# The next node may have seen the event's identity, and its causal predecessors are in other streams.
_OF_FIRST_SEND: Final = frozenset({MetaKey.ORIGIN, MetaKey.SEQUENCE, MetaKey.CAUSAL, MetaKey.STAMP})


class _Copy(NamedTuple):
    message: Message
    audience: Audience


class _Fate(NamedTuple):
    """What a change of the routing table means for one audience."""

    staying: Audience
    away: Audience
    moved: dict[str, Audience]  # by the next node
    has_given_up: bool  # whether a subscription has not returned in time


class ClientCopies:
    """The copies of one publisher, within `delivery.unhandled_max` and `delivery.unhandled_bytes_max`.

    Args:
        submit: Passes a message to `sender`, with the destination and the group of each copy, and a causal label.
    """

    def __init__(
        self,
        node: str,
        events: Events,
        sender: Sender,
        submit: Callable[[Message, Sequence[tuple[Destination, str]], str], None],
        settings: DeliverySettings,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._node = node
        self._events = events
        self._interests = events.routing
        self._settings = settings
        self._sender = sender
        self._submit = submit
        self._loop = loop
        # By node and `Message.serial`, oldest first.
        self._copies: collections.OrderedDict[tuple[str, int], _Copy] = collections.OrderedDict()
        self._audiences: collections.Counter[tuple[str, Audience]] = collections.Counter()
        self._serials = itertools.count(1)
        self._size = 0
        self._followed = -1  # the routing table's `changes` at the last `follow`
        self._interests.on_change = self._on_change
        sender.on_refused = self._on_refused

    def keep(self, message: Message, route: SubjectRoute) -> None:
        """Number a new event, and keep it for the clients of its route. Call it just before the event is submitted."""
        self.follow()
        stamp = message.meta.get(MetaKey.STAMP) or self._events.publisher.new_stamp()[MetaKey.STAMP]
        message.meta[int(MetaKey.NUMBER)] = stamp
        message.serial = next(self._serials)
        message.followed_at = route.only_clients
        for node, audience in route.clients.items():
            self._add(node, message, audience)
        if route is not self._interests.route(message.to):  # a client may have moved while the caller waited
            self.follow(is_forced=True)
        self._trim()

    async def deliver_here(self, message: Message, event: Envelope) -> None:
        """Deliver an event to this node's subscribers without a queue group, and wait while they are full."""
        receipt = self._receipt(message, event) if message.serial else None
        await self._events.publisher.local.send_acknowledged(event, True, (), message.deadline_at, None, receipt)

    def close(self) -> None:
        """Forget all events, because this node stops."""
        for key in list(self._copies):
            copy = self._pop(key)
            if copy is not None and key[0] == AWAY:
                self._events.recorder.drops.report("event", copy.message.to, "a client is away, and this node stops")

    def unconfirmed_here(self) -> list[Message]:
        """Return the events that this node's own clients have not confirmed."""
        return [copy.message for (node, _), copy in self._copies.items() if node == self._node]

    def on_handled(self, node: str, messages: Iterable[Message]) -> None:
        """Forget the events that all subscribers of a node have taken."""
        self.follow()
        for message in messages:
            self._pop((node, message.serial))

    def follow(self, *, is_forced: bool = False) -> None:
        """Send the events of each subscription that has a newer connection, and forget those of ended subscriptions.

        Args:
            is_forced: Do so also if the routing table is unchanged, as after the end of a node without interests.
        """
        if self._followed == self._interests.changes and not is_forced:
            return
        self._followed = self._interests.changes
        fates = {it: fate for it in self._audiences if (fate := self._fate_of(*it)).staying != it[1]}
        if not fates:
            return
        copies = [(key, it) for key, it in self._copies.items() if (key[0], it.audience) in fates]
        fated = [(key, it.message, fates[key[0], it.audience]) for key, it in copies]
        for key, _, _ in fated:
            self._pop(key)
        union = functools.cache(frozenset.union)  # so that the events of one audience share the next one too
        for (node, _), message, fate in fated:
            self._add(node, message, fate.staying)
        given_up: collections.Counter[str] = collections.Counter()
        for _, message, fate in sorted(fated, key=lambda it: it[1].meta[MetaKey.NUMBER]):
            if message.deadline_at and self._loop.time() >= message.deadline_at:
                if fate.away or fate.moved:
                    self._events.recorder.drops.report("event", message.to, EXPIRED)
                continue
            if fate.away:
                earlier = self._pop((AWAY, message.serial))
                self._add(AWAY, message, fate.away if earlier is None else union(fate.away, earlier.audience))
            is_sent = [self._send_again(message, node, audience) for node, audience in fate.moved.items()]
            if fate.has_given_up or not all(is_sent):
                given_up[message.to] += 1
        self._trim()
        if given_up:
            _log.warning(
                "gave up %d event(s) for clients that have lost their connection, the last to %s",
                given_up.total(),
                next(reversed(given_up)),
                extra={"given_up": given_up.total()},
            )

    def _on_refused(self, refused: MessageCopy) -> None:
        """Let an event count as given up if a client that stays at the refusing node misses it."""
        node, message = refused.destination[0], refused.message
        copy = self._copies.get((node, message.serial)) if refused.follows_clients else None
        if copy is not None and self._fate_of(node, copy.audience).staying:
            message.followed_at = [it for it in message.followed_at if it != node]

    def _on_change(self) -> None:
        if self._copies and self._followed + 1 == self._interests.changes:
            self._loop.call_soon(self.follow)  # the owner of a new subscription has yet to set it up

    def _receipt(self, message: Message, event: Envelope) -> Receipt:
        return Receipt(event, "", message.deadline_at, lambda *_: self.on_handled(self._node, (message,)))

    def _fate_of(self, node: str, audience: Audience) -> _Fate:
        staying: list[tuple[str, int]] = []
        away: list[tuple[str, int]] = []
        moved: dict[str, list[tuple[str, int]]] = {}
        has_given_up = False
        for client, epoch in sorted(audience):
            place = self._interests.place_of(client)
            if place is None:
                has_given_up |= not self._interests.is_living(node)
            elif place.is_lost:
                (staying if node == AWAY else away).append((client, epoch))
            elif (place.node == node and place.epoch == epoch) or self._interests.hands_over(node, client):
                staying.append((client, epoch))
            else:
                moved.setdefault(place.node, []).append((client, place.epoch))
        return _Fate(
            staying=frozenset(staying),
            away=frozenset(away),
            moved={it: frozenset(clients) for it, clients in moved.items()},
            has_given_up=has_given_up,
        )

    def _send_again(self, first: Message, node: str, audience: Audience) -> bool:
        """Send an event to some subscriptions of one node alone. Return False if it cannot be taken."""
        message = first.copy()
        message.identity = None
        message.serial = next(self._serials)
        message.followed_at = (node,)
        message.meta = {key: value for key, value in first.meta.items() if key not in _OF_FIRST_SEND}
        message.meta[int(MetaKey.ATTEMPT)] = first.meta.get(MetaKey.ATTEMPT, 0) + 1
        message.meta[int(MetaKey.SUBSCRIBERS)] = sorted(client for client, _ in audience)
        self._add(node, message, audience)
        if self._try_submit(message, node) if node != self._node else self._take_here(message):
            return True
        self._pop((node, message.serial))
        return False

    def _try_submit(self, message: Message, node: str) -> bool:
        # No caller waits for space here, so these messages may exceed the buffer.
        if has_space := self._sender.unacked < self._settings.buffer_max + self._settings.unhandled_max:
            self._submit(message, [(destination_of(node, Kind.EVENT), "")], "")
        return has_space

    def _take_here(self, message: Message) -> bool:
        event = Envelope(Kind.EVENT, message.to, 0, 0, message.meta, message.body)
        prepare_local_delivery(event)
        receipt = self._receipt(message, event)
        outcome = self._events.take(event, self._node, UnlimitedTicket(), message.deadline_at, receipt)
        return outcome is DispatchOutcome.ACCEPTED

    def _add(self, node: str, message: Message, audience: Audience) -> None:
        if audience:
            self._copies[node, message.serial] = _Copy(message, audience)
            self._audiences[node, audience] += 1
            self._size += message.size

    def _pop(self, key: tuple[str, int]) -> _Copy | None:
        if (copy := self._copies.pop(key, None)) is not None:
            self._size -= copy.message.size
            self._audiences[key[0], copy.audience] -= 1
            if not self._audiences[key[0], copy.audience]:
                del self._audiences[key[0], copy.audience]
        return copy

    def _trim(self) -> None:
        while len(self._copies) > self._settings.unhandled_max or self._size > self._settings.unhandled_bytes_max:
            key, copy = next(iter(self._copies.items()))
            self._pop(key)
            if key[0] == AWAY:  # any other event has reached a node, or is still on its way
                reason = "a client is away, and its events exceed delivery.unhandled_max or unhandled_bytes_max"
                self._events.recorder.drops.report("event", copy.message.to, reason)
