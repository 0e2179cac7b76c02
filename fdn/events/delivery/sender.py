"""The sending core of acknowledged delivery: a sliding window with a retransmit buffer for each receiver. Pure.

A `Message` has one copy (`MessageCopy`) for each receiving node or queue group. Each destination (`Destination`) has a
*stream*, which numbers its copies without gaps. A copy is *open* until it is acknowledged, its node is gone, or its
deadline passes.

Invariant: a stream never reuses a number, so a receiver can drop duplicates by number. Each transmission carries the
stream's `floor`, the lowest open number, so that the receiver skips copies that were given up or rerouted.

Invariant: a copy counts in `_unacked` and `_bytes` from `submit`, `admit` or `readmit` until its one `release`. A copy
in a `Reroute` effect is in no stream, but still counts. The driver must pass it to exactly one of `redirect`,
`accepted_locally`, `give_up` and `release`.

The driver's duties:

1. Check `full`, and call `submit`. While `full` is true, a submitter waits or is refused.
2. For each destination with due copies, call `take` until it returns None or the connection is full.
3. At a destination's `next_deadline`, call `mark_retransmits`, and then `take` again.
4. Call `on_open` when a new connection replaces an old one, because messages on the old one may be lost.
5. Call `on_ack` and `on_gone`, and `on_time` at `next_expiry`. Carry out the returned effects in order.

`copies_max` and `bytes_max` bound the unacknowledged copies over all nodes. At most `window_max` numbers of one stream
are in flight, and later copies wait in the buffer. A *kept* copy is open, but outside the buffer: `trim_kept` bounds
those. See `fdn.events.delivery.absences`.
"""

import collections
import heapq
import itertools
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from fdn.events.delivery.backoff import RetransmitBackoff
from fdn.events.delivery.message_copies import CHANNELS, Destination, Message, MessageCopy
from fdn.events.delivery.outbound_stream import OutboundStream
from fdn.events.delivery.wire_format import DeliveryAck, MessageId, Tag

__all__ = (
    "Destination",
    "Effect",
    "GaveUp",
    "Message",
    "MessageCopy",
    "MessageSettled",
    "Reroute",
    "Sender",
    "SenderStats",
    "Transmission",
)

_STREAM_BITS: Final = 62
_TRANSIT_S: Final = 1.0  # for a large copy's last chunks and its ACK; the initial timeout of RFC 6298


class Reroute(NamedTuple):
    """Effect: these copies lost their receiver. In this order, `redirect` each to another node, or `give_up`."""

    copies: tuple[MessageCopy, ...]
    reason: str


class MessageSettled(NamedTuple):
    """Effect: every copy of this message is acknowledged or given up."""

    message: Message


class GaveUp(NamedTuple):
    """Effect: a copy is given up."""

    copy: MessageCopy
    reason: str


Effect: TypeAlias = Reroute | MessageSettled | GaveUp


class Transmission(NamedTuple):
    """A copy to send now, with its delivery header."""

    copy: MessageCopy
    tag: Tag


@dataclass(frozen=True, slots=True)
class SenderStats:
    """Counters since the start."""

    messages: int  # messages submitted
    unacked: int  # copies that wait for their acknowledgement now
    unacked_bytes: int
    transmitted: int  # copies sent for the first time
    retransmitted: int  # copies retransmitted
    acked: int
    redelivered: int  # copies that went to another member, because the first was gone or refused them
    given_up: int  # copies whose node is gone, or that have no recipient left
    expired: int  # copies given up because their deadline had passed
    full: int  # times that a publisher met a full buffer
    kept: int = 0  # further unacknowledged copies, which were kept for a silent or wedged member
    kept_bytes: int = 0


class Sender:
    """Keeps each copy of a message until it is acknowledged, and schedules its retransmission.

    Args:
        copies_max: Unacknowledged copies, over all nodes.
        bytes_max: Unacknowledged payload bytes, over all nodes.
        window_max: Numbers of one stream that may be in flight.
        rng: Generates stream ids.

    Attributes:
        full: Whether the buffer is full, so that submitters must wait.
        absent: The ids of the nodes for whose kept copies no caller waits. The driver maintains it.
        kept_acked_at: When a kept copy was last acknowledged. That frees no buffer space, but it is progress.
        on_refused: Takes each copy that its node has refused, before it is rerouted or given up.
        on_abandoned: Takes the identity of each copy that is given up without any ACK, if it has one.
    """

    def __init__(
        self, *, copies_max: int, bytes_max: int, window_max: int, backoff: RetransmitBackoff, rng: random.Random
    ) -> None:
        self._copies_max = copies_max
        self._bytes_max = bytes_max
        self._window_max = window_max
        self._backoff = backoff
        self._rng = rng
        self._streams: dict[Destination, OutboundStream] = {}
        # by group and key: the destination of the open copies, and how many they are
        self._pinned: dict[tuple[str, str | bytes], tuple[Destination, int]] = {}
        # A heap of (expiry time, tie-breaker from `_serial`, copy). Copies that are not open are removed lazily.
        self._deadlines: list[tuple[float, int, MessageCopy]] = []
        self._serial = itertools.count()
        self._unacked = self._bytes = 0
        self._messages = self._transmitted = self._retransmitted = self._acked = 0
        self._redelivered = self._given_up = self._expired = self._full_count = 0
        self._kept = self._kept_bytes = 0  # the share of the kept copies in `_unacked` and `_bytes`
        self.full = False
        self.absent: set[str] = set()
        self.kept_acked_at = 0.0
        self.on_refused: Callable[[MessageCopy], None] = lambda copy: None
        self.on_abandoned: Callable[[MessageId], None] = lambda identity: None

    # -- messages

    def submit(self, message: Message, copies: Sequence[tuple[Destination, str]]) -> list[MessageCopy]:
        """Buffer and number one copy of `message` for each pair of destination and group. Check `full` first."""
        self._messages += 1
        message.copies = message.open = len(copies)
        numbered = []
        for destination, group in copies:
            copy = MessageCopy(message, destination, group)
            self._unacked += 1
            self._bytes += message.size
            self._add_to_stream(copy)
            self._set_deadline(copy)
            numbered.append(copy)
        self._update_full()
        return numbered

    def admit(self, message: Message, destination: Destination, group: str) -> MessageCopy:
        """Buffer the only copy of `message` outside any stream. The driver treats it like a copy in a `Reroute`."""
        self._messages += 1
        message.copies = message.open = 1
        self._unacked += 1
        self._bytes += message.size
        self._update_full()
        return MessageCopy(message, destination, group)

    def count_full(self) -> None:
        """Count a submitter that had to wait or was refused."""
        self._full_count += 1

    def pinned_destination(self, group: str, key: str | bytes) -> Destination | None:
        """Return the destination that has unacknowledged copies of this group and key, or None.

        Later messages of the key must use that destination, or they could overtake the earlier ones.
        """
        pinned = self._pinned.get((group, key))
        return None if pinned is None else pinned[0]

    def stream_of(self, destination: Destination) -> int:
        """Return the id of the stream to a destination, and create the stream if there is none."""
        return self._outbound(destination).stream

    def next_number(self, destination: Destination) -> int:
        """Return the number that the next copy for a destination will get."""
        outbound = self._streams.get(destination)
        return 1 if outbound is None else outbound.next_number

    def redirect(self, copy: MessageCopy, destination: Destination) -> None:
        """Put a copy that lost its receiver into the stream to another destination."""
        self._redelivered += 1
        copy.destination = destination
        copy.due = True
        self._add_to_stream(copy)
        if copy.kept_until:
            self._streams[destination].keep(copy)
        self._set_deadline(copy)  # `next_expiry` may have forgotten it while it had no node

    def accepted_locally(self, copy: MessageCopy) -> list[Effect]:
        """Count a copy that lost its receiver as acknowledged, because this node itself has accepted it."""
        self._redelivered += 1
        self._acked += 1
        return self.release(copy)

    def give_up(self, copy: MessageCopy, reason: str) -> list[Effect]:
        """Give up a copy that lost its node and has no other receiver."""
        self.count_given_up(copy)
        copy.message.unconfirmed.append((copy.tried[-1] if copy.tried else "", reason))
        return [GaveUp(copy, reason), *self.release(copy)]

    def count_given_up(self, copy: MessageCopy) -> None:
        """Count a lost copy, and report it to its client. `Redelivery` counts one that a receiver had acknowledged."""
        self._given_up += not copy.was_queued
        self._report_abandoned(copy)

    def release(self, copy: MessageCopy) -> list[Effect]:
        """Free the buffer space of a copy that has left its stream."""
        message = copy.message
        self._unacked -= 1
        self._bytes -= message.size
        if copy.kept_until:
            self._kept -= 1
            self._kept_bytes -= message.size
        self._update_full()
        message.open -= 1
        return [] if message.open else [MessageSettled(message)]

    def readmit(self, copies: Iterable[MessageCopy], reason: str, *, keeps_terms: bool = False) -> list[Effect]:
        """Take back acknowledged copies that lost their receiver. The buffer admits them even if it is full.

        Args:
            keeps_terms: Whether a receiver may drop a copy that its client has repeated in a later term.
        """
        effects: list[Effect] = []
        for old in copies:
            was_queued = old.was_queued or not old.parked_until  # a kept copy may be parked without any ACK
            # The message is new, because `confirm` counts only the first ACK.
            message = old.message.for_redelivery() if was_queued and not keeps_terms else old.message.copy()
            new = MessageCopy(message, old.destination, old.group)
            new.message.copies = new.message.open = 1
            new.number, new.sends, new.parked_until = old.number, old.sends, old.parked_until
            new.was_queued = was_queued
            # A parked copy (one that waits for a member of its group) has its last receiver in `tried` already.
            new.tried = old.tried if old.parked_until else [*old.tried, old.destination[0]]
            self._unacked += 1
            self._bytes += new.message.size
            effects += [Reroute((new,), reason)] if new.group else self.give_up(new, reason)
        self._update_full()
        return effects

    def recall_keys(self, destination: Destination, returned: Iterable[MessageCopy], reason: str) -> list[Effect]:
        """Reroute the open copies that share group and key with returned copies, to keep their order."""
        keys = {(each.group, each.message.key) for each in returned if each.group and each.message.key}
        open_ = self._streams[destination].open.values() if keys else ()
        return self._reroute({each: None for each in open_ if (each.group, each.message.key) in keys}, reason)

    def destination_of(self, node: str, stream: int) -> Destination | None:
        """Return the destination of a node's stream with this id, or None for an unknown stream."""
        destinations = ((node, channel) for channel in CHANNELS)
        return next(
            (
                destination
                for destination in destinations
                if destination in self._streams and self._streams[destination].stream == stream
            ),
            None,
        )

    # -- kept copies

    def keep(self, copy: MessageCopy, until: float, reason: str) -> list[Effect]:
        """Take an open copy out of the buffer, and keep it until the loop time `until`.

        Args:
            reason: Why the copy is unconfirmed. With empty text, the copy does not count among its message's copies.
        """
        message, was_kept = copy.message, bool(copy.kept_until)
        copy.kept_until = until
        self._streams[copy.destination].keep(copy)
        if was_kept:
            return []
        self._kept += 1
        self._kept_bytes += message.size
        self._update_full()
        copy.detach()
        if reason:
            message.unconfirmed.append((copy.destination[0], reason))
        else:
            message.copies -= 1
        return [] if message.open else [MessageSettled(message)]

    def overdue(self, node: str, now: float) -> list[MessageCopy]:
        """Return the kept copies for a node whose time has passed."""
        kept = (outbound.kept.values() for outbound in self._streams_to(node))
        return [copy for copies in kept for copy in itertools.takewhile(lambda it: it.kept_until <= now, copies)]

    def trim_kept(self, copies_max: int, bytes_max: int) -> list[MessageCopy]:
        """Drop and return the kept copies beyond the limits: the oldest copies of the stream that has most."""
        dropped = []
        while self._kept > copies_max or self._kept_bytes > bytes_max:
            streams = [it for it in self._streams.values() if it.kept]
            if not streams:
                break  # the copies are between two receivers
            largest = max(streams, key=lambda it: max(len(it.kept) / copies_max, it.kept_bytes / bytes_max))
            dropped.append(next(iter(largest.kept.values())))
            self.drop_kept(dropped[-1])
        return dropped

    def drop_kept(self, copy: MessageCopy) -> None:
        """Give up a kept copy. The driver reports it."""
        self._drop(copy)
        self.count_given_up(copy)
        self.release(copy)

    def recall(self, node: str, can_move: Callable[[MessageCopy], bool], reason: str) -> list[Effect]:
        """Reroute the open copies for a node that satisfy `can_move`."""
        return self._reroute(dict.fromkeys(filter(can_move, self.copies_for(node))), reason)

    def copies_for(self, node: str) -> list[MessageCopy]:
        return [copy for outbound in self._streams_to(node) for copy in outbound.open.values()]

    def has_stream(self, node: str) -> bool:
        """Return whether this node has addressed any copy to a node."""
        return bool(self._streams_to(node))

    # -- sending

    def open_destinations(self) -> list[Destination]:
        """Return the destinations that have open copies."""
        return [destination for destination, outbound in self._streams.items() if outbound.open]

    def has_open(self, destination: Destination) -> bool:
        outbound = self._streams.get(destination)
        return outbound is not None and bool(outbound.open)

    def has_due(self, destination: Destination, now: float) -> bool:
        """Return whether a copy for this destination is due to be sent now."""
        outbound = self._streams.get(destination)
        return outbound is not None and bool(outbound.next_due(now, self._window_max))

    def take(
        self, destination: Destination, now: float, *, only_new: bool = False, below: int = 0
    ) -> Transmission | None:
        """Return the next due copy for a destination, and schedule its retransmission. Return None if none is due.

        Args:
            only_new: Return only a copy that has never been sent.
            below: Return only a copy with a lower number. 0 sets no limit.
        """
        outbound = self._streams.get(destination)
        if outbound is None:
            return None
        due = outbound.next_due(now, self._window_max, only_new)
        if not due or (only_new and due[0].sends) or 0 < below <= due[0].number:
            return None
        copy = due.popleft()
        copy.due = False
        copy.sends += 1
        if copy.sends == 1:
            self._transmitted += 1
        else:
            self._retransmitted += 1
        copy.sent_at = now
        copy.resend_at = now + self._backoff.delay_s(copy.sends, outbound.rto_s)
        heapq.heappush(outbound.resends, (copy.resend_at, copy.number))
        return Transmission(copy, Tag(outbound.stream, outbound.floor, copy.previous))

    def mark_retransmits(
        self, destination: Destination, now: float, departures: Mapping[int, float] | None = None
    ) -> None:
        """Mark the copies whose retransmission time has passed as due. The driver must first read any waiting ACKs.

        Args:
            departures: When each large copy has left its connection, by number; infinite for a copy that has not.
                A second transmission of a copy in transit would only take the bandwidth that the first one needs.
        """
        outbound = self._streams.get(destination)
        if outbound is None:
            return
        resends = outbound.resends
        while resends and resends[0][0] <= now:
            at, number = heapq.heappop(resends)
            copy = outbound.open.get(number)
            if copy is None or copy.due or copy.resend_at != at:
                continue
            if departures and number in departures and departures[number] + _TRANSIT_S > now:
                copy.resend_at = min(departures[number], now) + _TRANSIT_S
                heapq.heappush(resends, (copy.resend_at, number))
            else:
                copy.due = True
                outbound.retransmits.append(copy)

    def next_deadline(self, destination: Destination) -> float | None:
        """Return the time of the next retransmission to a destination, for `mark_retransmits`, or None."""
        outbound = self._streams.get(destination)
        if outbound is None:
            return None
        resends = outbound.resends
        while resends:
            at, number = resends[0]
            copy = outbound.open.get(number)
            if copy is not None and not copy.due and copy.resend_at == at:
                return at
            heapq.heappop(resends)
        return None

    def next_expiry(self) -> float | None:
        """Return the earliest deadline of an open copy, for `on_time`, or None."""
        deadlines = self._deadlines
        while deadlines and not self._is_open(deadlines[0][2]):
            heapq.heappop(deadlines)
        return deadlines[0][0] if deadlines else None

    # -- inputs

    def on_time(self, now: float) -> list[Effect]:
        """Give up the copies whose deadline has passed."""
        effects: list[Effect] = []
        while (expires_at := self.next_expiry()) is not None and expires_at <= now:
            _, _, copy = heapq.heappop(self._deadlines)
            self._drop(copy)
            self._expired += 1
            self._report_abandoned(copy)
            reason = "its deadline has passed"
            copy.message.unconfirmed.append((copy.destination[0], reason))
            effects += [GaveUp(copy, reason), *self.release(copy)]
        return effects

    def on_open(self, destination: Destination) -> None:
        """Mark all open copies as due, in order, because those sent on the previous connection may be lost."""
        outbound = self._streams.get(destination)
        if outbound is None:
            return
        for copy in outbound.open.values():
            copy.due = True
        outbound.due = collections.deque(outbound.open.values())
        outbound.retransmits.clear()
        outbound.resends.clear()

    def on_ack(
        self, destination: Destination, ack: DeliveryAck, now: float, keep: Callable[[MessageCopy], None]
    ) -> list[Effect]:
        """Process an ACK, and pass each accepted copy to `keep`. An ACK of another stream is ignored."""
        outbound = self._streams.get(destination)
        if outbound is None or outbound.stream != ack.stream:
            return []
        effects: list[Effect] = []
        last = min(ack.upto, outbound.next_number - 1)
        refused = set(ack.refused)
        # An ordered set of the copies to reroute. They leave the stream first, because the ACK's ranges cover refused
        # numbers too.
        displaced: dict[MessageCopy, None] = {}
        for number in sorted(refused):
            copy = outbound.open.get(number)
            if copy is not None and copy not in displaced:
                displaced |= dict.fromkeys((copy, *outbound.successors(copy)))
        for copy in displaced:
            self.on_refused(copy)
        effects += self._reroute(displaced, "the node has no recipient for it")
        newest: MessageCopy | None = None
        for first, end in ((outbound.floor, last), *ack.ranges):
            for number in outbound.within(first, end):
                newest = copy = outbound.open[number]
                self._remove_from_stream(copy)
                self._acked += 1
                keep(copy)
                effects += self.release(copy)
        if newest is not None and newest.kept_until:
            self.kept_acked_at = now
        if newest is not None and newest.sends == 1:  # the round trip of a retransmitted copy is ambiguous (Karn)
            outbound.on_round_trip(now - newest.sent_at)
        return effects

    def on_gone(self, node: str, reason: str) -> list[Effect]:
        """Reroute the open copies for a node that is gone, and give up those without a group."""
        effects: list[Effect] = []
        for destination in [destination for destination in self._streams if destination[0] == node]:
            outbound = self._streams[destination]
            effects += self._reroute(dict.fromkeys(outbound.open.values()), reason)
            del self._streams[destination]  # if the node returns, it gets a new stream
        return effects

    def abandon(self, reason: str) -> list[Effect]:
        """Give up all open copies, because this node stops."""
        effects: list[Effect] = []
        for outbound in self._streams.values():
            for copy in list(outbound.open.values()):
                self._remove_from_stream(copy)
                copy.tried.append(copy.destination[0])
                effects += self.give_up(copy, reason)
        return effects

    def is_open(self, destination: Destination, stream: int, number: int) -> bool:
        outbound = self._streams.get(destination)
        return outbound is not None and outbound.stream == stream and number in outbound.open

    @property
    def unacked(self) -> int:
        """The number of copies whose acknowledgement is awaited: all but the kept copies for absent nodes."""
        return self._unacked - sum(len(it.kept) for node in self.absent for it in self._streams_to(node))

    def kept_copies(self) -> list[MessageCopy]:
        """Return the copies that are kept for absent nodes."""
        return [copy for node in sorted(self.absent) for it in self._streams_to(node) for copy in it.kept.values()]

    def open_copies(self) -> list[MessageCopy]:
        """Return the copies whose acknowledgement is awaited."""
        return [
            copy
            for (node, _), outbound in self._streams.items()
            if node not in self.absent or len(outbound.kept) < len(outbound.open)
            for copy in outbound.open.values()
            if not (copy.kept_until and node in self.absent)
        ]

    def unacked_by(self, message: Message | None = None) -> dict[str, int]:
        """Return the number of awaited copies by node id, for one message or for all."""
        copies = (copy for copy in self.open_copies() if message is None or copy.message is message)
        return dict(collections.Counter(copy.destination[0] for copy in copies))

    def stats(self) -> SenderStats:
        return SenderStats(
            messages=self._messages,
            unacked=self._unacked - self._kept,
            unacked_bytes=self._bytes - self._kept_bytes,
            transmitted=self._transmitted,
            retransmitted=self._retransmitted,
            acked=self._acked,
            redelivered=self._redelivered,
            given_up=self._given_up,
            expired=self._expired,
            full=self._full_count,
            kept=self._kept,
            kept_bytes=self._kept_bytes,
        )

    # -- streams

    def _outbound(self, destination: Destination) -> OutboundStream:
        outbound = self._streams.get(destination)
        if outbound is None:
            # A stream id must be above 0.
            outbound = self._streams[destination] = OutboundStream(self._rng.getrandbits(_STREAM_BITS) + 1)
        return outbound

    def _streams_to(self, node: str) -> list[OutboundStream]:
        return [self._streams[node, channel] for channel in CHANNELS if (node, channel) in self._streams]

    def _add_to_stream(self, copy: MessageCopy) -> None:
        """Number a copy in the stream to its node."""
        outbound = self._outbound(copy.destination)
        copy.number = outbound.next_number
        outbound.next_number += 1
        outbound.open[copy.number] = copy
        outbound.due.append(copy)
        copy.previous = 0
        if copy.message.key:
            selector = (copy.group, copy.message.key)
            copy.previous = outbound.last_by_key.get(selector, 0)
            copy.following = 0
            if copy.previous:
                outbound.open[copy.previous].following = copy.number
            outbound.last_by_key[selector] = copy.number
            if copy.group:
                _, count = self._pinned.get(selector, (copy.destination, 0))
                self._pinned[selector] = copy.destination, count + 1

    def _remove_from_stream(self, copy: MessageCopy) -> None:
        outbound = self._streams[copy.destination]
        del outbound.open[copy.number]
        if copy.kept_until:
            del outbound.kept[copy.number]
            outbound.kept_bytes -= copy.message.size
        while outbound.floor < outbound.next_number and outbound.floor not in outbound.open:
            outbound.floor += 1
        if copy.message.key:
            selector = (copy.group, copy.message.key)
            if outbound.last_by_key.get(selector) == copy.number:
                del outbound.last_by_key[selector]
            if copy.group:
                destination, count = self._pinned[selector]
                if count > 1:
                    self._pinned[selector] = destination, count - 1
                else:
                    del self._pinned[selector]

    def _drop(self, copy: MessageCopy) -> None:
        """Remove a copy that will never arrive from its stream."""
        outbound = self._streams[copy.destination]
        outbound.relink_successor(copy)
        self._remove_from_stream(copy)
        outbound.compact()
        if copy.kept_until:
            copy.message.body = None  # the queues forget the copy lazily
        if len(self._deadlines) > 2 * self._unacked:
            self._deadlines = sorted(entry for entry in self._deadlines if self._is_open(entry[2]))

    def _reroute(self, displaced: Mapping[MessageCopy, None], reason: str) -> list[Effect]:
        """Remove copies from their streams. Reroute those that have a group, and give up the others."""
        effects: list[Effect] = []
        for copy in displaced:
            self._remove_from_stream(copy)
            copy.tried.append(copy.destination[0])
        movable = tuple(copy for copy in displaced if copy.group)
        if movable:
            effects.append(Reroute(movable, reason))
        for copy in displaced:
            if not copy.group:
                effects += self.give_up(copy, reason)
        return effects

    def _report_abandoned(self, copy: MessageCopy) -> None:
        if not (copy.was_queued or copy.follows_clients) and copy.message.identity is not None:
            self.on_abandoned(copy.message.identity)

    def _set_deadline(self, copy: MessageCopy) -> None:
        deadline_at = copy.message.deadline_at
        if deadline_at:
            heapq.heappush(self._deadlines, (deadline_at, next(self._serial), copy))

    def _is_open(self, copy: MessageCopy) -> bool:
        outbound = self._streams.get(copy.destination)
        return outbound is not None and outbound.open.get(copy.number) is copy

    def _update_full(self) -> None:
        self.full = self._unacked - self._kept >= self._copies_max or self._bytes - self._kept_bytes >= self._bytes_max
