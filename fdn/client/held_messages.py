"""Keeps the order of a subscription's or service's messages while the client moves to another node.

Both nodes send for a moment, and the former node has the older messages. So each connection is one *leg* of the
receiver's messages, and a leg is delivered only after the earlier legs have ended. The node's window bounds a leg,
because its marks wait in it too. Wire format: `docs/spec/0001-wire.md`, section 6.4.
"""

import collections
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from fdn.client.client_link import ClientLink
from fdn.client.codec import Kind, Meta, ReceivedEnvelope

if TYPE_CHECKING:
    from fdn.client.inbox import Inbox
    from fdn.client.serving import ServedName

__all__ = ("HeldMessages",)

_ONE_WAY: Final = frozenset({Kind.CAST, Kind.EVENT, Kind.RUN})


class _Leg:
    """The messages of one connection for one receiver.

    Attributes:
        envelopes: The undelivered envelopes, each with its time of arrival.
        call_ids: The ids of the calls among them, whose further envelopes must wait too.
        awaits_end: Whether the connection is to a former node, which may send more.
        is_over: Whether no further envelope belongs to this leg.
        has_gap: Whether events may be missing between this leg and the next one.
    """

    def __init__(self, link: ClientLink) -> None:
        self.link = link
        self.envelopes: collections.deque[tuple[ReceivedEnvelope, float]] = collections.deque()
        self.call_ids: set[int] = set()
        self.awaits_end = self.is_over = self.has_gap = False


class HeldMessages:
    """The legs of one receiver, oldest first. It exists from a move until the newest leg has caught up."""

    def __init__(self, receiver: "Inbox | ServedName") -> None:
        self.receiver = receiver
        self._legs: collections.deque[_Leg] = collections.deque()

    @property
    def is_done(self) -> bool:
        """Whether new messages may go straight to the receiver."""
        return not any(leg.awaits_end or leg.envelopes or leg.is_over for leg in self._legs)

    @property
    def is_due(self) -> bool:
        """Whether messages wait only for space in the receiver's queue."""
        return bool(self._legs and self._legs[0].envelopes)

    def holds(self, link: ClientLink) -> bool:
        """Return whether a connection may still send messages, or has undelivered ones."""
        return any(leg.link is link and (leg.awaits_end or leg.envelopes) for leg in self._legs)

    def has_call(self, link: ClientLink, number: int) -> bool:
        """Return whether the CALL with this id waits here."""
        return any(leg.link is link and number in leg.call_ids for leg in self._legs)

    def await_end(self, link: ClientLink) -> None:
        """Hold the messages of later connections until `end` is called for this one."""
        self._leg_of(link).awaits_end = True

    def put(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Append an envelope to its connection's leg."""
        leg = self._leg_of(link)
        leg.envelopes.append((received, now))
        if received.kind == Kind.CALL:
            leg.call_ids.add(received.id)

    def end(self, link: ClientLink, *, has_gap: bool) -> None:
        """End a connection's leg behind its last message."""
        leg = self._leg_of(link)
        leg.awaits_end = False
        leg.is_over = True
        leg.has_gap = has_gap

    def on_lost(self, link: ClientLink) -> None:
        """End the leg of a lost connection. Only its casts and events remain, because nothing can answer the rest."""
        for leg in self._legs:
            if leg.link is link:
                leg.envelopes = collections.deque(
                    (_unnumbered(it), at) for it, at in leg.envelopes if it.kind in _ONE_WAY or _ends_drain(it)
                )
                leg.call_ids.clear()
                leg.has_gap |= not leg.is_over
                leg.awaits_end = False
                leg.is_over = True

    def drop_numbered(self, link: ClientLink) -> None:
        """Drop a connection's at-least-once events of a consumer group, which its node gives back."""
        for leg in self._legs:
            if leg.link is link:
                leg.envelopes = collections.deque(it for it in leg.envelopes if Meta.SEQUENCE not in it[0].meta)

    def release(self, *, everything: bool = False) -> Iterator[tuple[ClientLink, ReceivedEnvelope, float]]:
        """Remove and yield the envelopes whose turn has come, while the receiver's queue has space."""
        while self._legs:
            leg = self._legs[0]
            while leg.envelopes and (everything or not self.receiver.is_backlogged):
                yield leg.link, *leg.envelopes.popleft()
            if not everything and (leg.envelopes or not leg.is_over):
                return
            self._legs.popleft()
            self.receiver.on_leg_ended(has_gap=leg.has_gap)

    def _leg_of(self, link: ClientLink) -> _Leg:
        leg = next((it for it in self._legs if it.link is link and not it.is_over), None)
        if leg is None:
            self._legs.append(leg := _Leg(link))
        return leg


def _unnumbered(received: ReceivedEnvelope) -> ReceivedEnvelope:
    """Return an event without its number for HANDLED, which only its own connection understands."""
    return received._replace(meta={key: it for key, it in received.meta.items() if key != Meta.SEQUENCE})


def _ends_drain(received: ReceivedEnvelope) -> bool:
    return received.kind == Kind.END and not received.to
