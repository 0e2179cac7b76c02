"""The receiving core of acknowledged delivery: it orders messages and drops duplicates. Pure.

A message is delivered after its predecessors: the previous message with the same key (`previous`), and the causal
dependencies that are addressed to this node. Until then it is held back. A message is acknowledged once it is
*accepted*, which means queued for its handler. If the queue is full, the message is forgotten, and its sender
retransmits it. A number is *settled* when its message is accepted or refused, or lies below the sender's floor.

The driver's duties, in order:

1. Call `on_message` for each received message.
2. Deliver each returned `Arrival`, and report the result with `on_outcome`, which may return further arrivals.
3. Call `take_acks`, and send the ACKs.
4. Call `take_dropped`, and release the resources of the messages that will never be delivered.

A message beyond `window_max` or `held_max` is dropped, and its sender retransmits it. A message that has waited
`hold_max_s` for its causal predecessors is delivered without them, and counted: the order is sacrificed, not the
message. Later messages do not wait for those predecessors again.
"""

import collections
import heapq
import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from fdn.events.delivery.dedup_windows import DedupWindow, SettledNumbers
from fdn.events.delivery.wire_format import ACK_RANGES_MAX, DeliveryAck, Dependency, MessageId, Tag
from fdn.messages.dispatch_outcome import DispatchOutcome

__all__ = ("Arrival", "DispatchOutcome", "Receiver", "ReceiverStats")

_Stream = tuple[str, int]  # the sender's node id, and the stream id
_Position = tuple[str, int, int]  # the sender's node id, the stream id, and a sequence number


class Arrival:
    """A received message that is held back, or ready for delivery.

    Attributes:
        peer: Node id of the sender.
        stream: The id of the sender's stream.
        number: The sequence number in that stream.
        identity: The id for deduplication under effectively-once delivery, or None.
        past: The message's causal dependencies, including those addressed to other nodes.
        item: The driver's own record of the message, opaque to `Receiver`.
        waits_for: The predecessors that are not settled yet.
    """

    __slots__ = ("identity", "item", "number", "past", "peer", "previous", "stream", "waits_for")

    def __init__(
        self,
        peer: str,
        stream: int,
        number: int,
        identity: MessageId | None,
        past: Sequence[Dependency],
        item: Any,
    ) -> None:
        self.peer = peer
        self.stream = stream
        self.number = number
        self.identity = identity
        self.past = past
        self.item = item
        self.previous = 0  # the number of the predecessor with the same key, if the message had to wait for it
        self.waits_for: set[_Position] = set()


@dataclass(frozen=True, slots=True)
class ReceiverStats:
    """Counters since the start."""

    accepted: int  # messages handed over and accepted
    refused: int  # messages without a local recipient
    duplicates: int  # duplicate messages dropped
    overflowed: int  # messages dropped at a limit; their senders retransmit them
    held: int  # messages waiting for a predecessor
    overdue: int  # messages delivered after the wait for their causal predecessors timed out
    streams: int  # sender streams tracked
    remembered: int  # messages in the dedup window now


class _Inbound:
    """The receiver's state of one stream: its settled numbers, held messages, and refusals for the next ACK.

    A held message is in `held`, counts in `Receiver._held`, and is in `Receiver._waiting` once for each of its
    `waits_for`. `_stop_waiting` removes one such wait. After the last one, `_ready` takes the message out of `held`.
    """

    __slots__ = ("held", "progress", "refused")

    def __init__(self, floor: int) -> None:
        self.progress = SettledNumbers(floor)
        self.held: dict[int, Arrival] = {}
        self.refused: collections.deque[int] = collections.deque(maxlen=ACK_RANGES_MAX)


class Receiver:
    """Decides which received messages are delivered now, held back, or dropped as duplicates.

    Args:
        is_member: Returns whether a node may still send. No message waits for a node that cannot.
        window_max: Numbers of one stream that are accepted past the first missing one.
        held_max: Messages held back, over all streams.
        hold_max_s: Longest wait of a message for its causal predecessors.
        streams_max: The number of streams tracked. The least recently used stream is forgotten first.
        dedup: Remembers messages by origin and sequence.
    """

    def __init__(
        self,
        me: str,
        is_member: Callable[[str], bool],
        *,
        window_max: int,
        held_max: int,
        hold_max_s: float,
        streams_max: int,
        dedup: DedupWindow,
    ) -> None:
        self._me = me
        self._is_member = is_member
        self._window_max = window_max
        self._held_max = held_max
        self._hold_max_s = hold_max_s
        self._streams_max = streams_max
        self._dedup = dedup
        self._streams: collections.OrderedDict[_Stream, _Inbound] = collections.OrderedDict()
        # held messages, by the stream and the number that they wait for
        self._waiting: dict[_Stream, dict[int, list[Arrival]]] = {}
        # a heap of (end of the causal wait, tie-breaker, message)
        self._overdue_at: list[tuple[float, int, Arrival]] = []
        # By stream, the highest number whose wait has timed out. Its sender may have given that message up.
        self._timed_out: dict[_Stream, int] = {}
        self._serial = itertools.count()
        # An ordered set of the streams that are owed an ACK.
        self._to_acknowledge: dict[_Stream, None] = {}
        self._dropped: list[Any] = []  # the driver's items, for `take_dropped`
        self._offered: set[object] = set()  # passed to the driver, with no outcome reported yet
        self._held = 0
        self._accepted = self._refused = self._duplicates = self._overflowed = self._overdue = 0

    def on_message(
        self,
        peer: str,
        tag: Tag,
        number: int,
        item: Any,
        now: float,
        identity: MessageId | None = None,
        past: Sequence[Dependency] = (),
    ) -> list[Arrival]:
        """Process a received message. Return the messages that can be delivered now, in order."""
        # A stream is one sender's numbering. `tag.floor` is the lowest number that the sender may still send.
        key = (peer, tag.stream)
        inbound = self._streams.get(key)
        if inbound is None:
            inbound = self._streams[key] = _Inbound(tag.floor)
            unblocked = self._unblocked(key, inbound) + self._forget_oldest()
        else:
            self._streams.move_to_end(key)
            unblocked = self._raise_floor(key, inbound, tag.floor)
        self._to_acknowledge[key] = None
        held = inbound.held.get(number)
        if held is not None or inbound.progress.has(number):
            self._duplicates += 1
            if held is not None and held.previous != tag.previous:  # the sender has given up the former predecessor
                unblocked += self._replace_predecessor(held, inbound, tag.previous)
            return self._ready(unblocked)
        if number > inbound.progress.upto + self._window_max:
            self._overflowed += 1
            return self._ready(unblocked)
        arrival = Arrival(peer, tag.stream, number, identity, past, item)
        return self._ready(unblocked) + self._admit(arrival, inbound, tag.previous, now)

    def on_outcome(self, arrival: Arrival, outcome: DispatchOutcome, now: float) -> list[Arrival]:
        """Record the outcome of a delivery. Return the held messages that it unblocks."""
        if arrival.identity is not None:
            self._offered.discard(arrival.identity[:3])
        if outcome is DispatchOutcome.FULL:
            self._overflowed += 1
            return []
        key = (arrival.peer, arrival.stream)
        inbound = self._streams.get(key)
        if outcome is DispatchOutcome.ACCEPTED:
            self._accepted += 1
            if arrival.identity is not None:
                self._dedup.add(arrival.identity)
        else:
            self._refused += 1
            if inbound is not None:
                inbound.refused.append(arrival.number)
        if inbound is None:
            return []
        self._to_acknowledge[key] = None
        inbound.progress.settle(arrival.number)
        return self._ready(self._stop_waiting_all(key, arrival.number))

    def on_gone(self, peer: str) -> list[Arrival]:
        """Forget the streams of a node that is gone. Return the held messages that this unblocks."""
        unblocked: list[Arrival] = []
        for key in [key for key in {**self._streams, **self._waiting} if key[0] == peer]:
            unblocked += self._forget(key)
        return self._ready(unblocked)

    def on_time(self, now: float) -> list[Arrival]:
        """Return the messages that become deliverable because their wait for causal predecessors has timed out."""
        unblocked: list[Arrival] = []
        while self._overdue_at and self._overdue_at[0][0] <= now:
            _, _, arrival = heapq.heappop(self._overdue_at)
            # Only waits for other streams time out. A predecessor in the message's own stream is still awaited.
            past = [wait for wait in sorted(arrival.waits_for) if wait[:2] != (arrival.peer, arrival.stream)]
            if past:
                self._overdue += 1
                for peer, stream, number in past:
                    self._timed_out[peer, stream] = max(number, self._timed_out.pop((peer, stream), 0))
                while len(self._timed_out) > self._streams_max:
                    del self._timed_out[next(iter(self._timed_out))]
                # Drop every causal wait. The message is added once, and only if it waits for nothing else.
                unblocked += [arrival for wait in past if self._stop_waiting(arrival, wait)]
        return self._ready(unblocked)

    def next_deadline(self) -> float | None:
        """Return the time of the next call of `on_time`, or None."""
        return self._overdue_at[0][0] if self._overdue_at else None

    def take_acks(self) -> list[tuple[str, DeliveryAck]]:
        """Return the pending ACKs and their receivers. One ACK covers all messages since the last call."""
        acks = []
        for peer, stream in self._to_acknowledge:
            inbound = self._streams.get((peer, stream))
            if inbound is not None:
                refused = tuple(inbound.refused)
                inbound.refused.clear()
                acks.append((peer, DeliveryAck(stream, inbound.progress.upto, inbound.progress.ranges(), refused)))
        self._to_acknowledge.clear()
        return acks

    def held_item(self, peer: str, stream: int, number: int) -> Any:
        """Return the driver's item of a message that is held back, or None if the message is not."""
        inbound = self._streams.get((peer, stream))
        held = None if inbound is None else inbound.held.get(number)
        return None if held is None else held.item

    def take_dropped(self) -> list[Any]:
        """Return and forget the items of messages that will never be delivered: duplicates, and those below a floor."""
        dropped, self._dropped = self._dropped, []
        return dropped

    def accept_local(self, identity: MessageId) -> bool:
        """Return whether a message from this node itself is not a duplicate, and add it to the dedup window."""
        if self._dedup.has(identity):
            self._duplicates += 1
            return False
        self._dedup.add(identity)
        return True

    def forget_identity(self, identity: MessageId) -> None:
        """Remove a message from the dedup window, because it was given back unhandled and may arrive again."""
        self._dedup.discard(identity)

    def is_next(self, peer: str, tag: Tag, number: int) -> bool:
        """Whether all earlier messages of a stream are settled."""
        inbound = self._streams.get((peer, tag.stream))
        return number <= tag.floor or (inbound is not None and number <= inbound.progress.upto + 1)

    def is_settled(self, peer: str, stream: int, number: int) -> bool:
        """Whether the ACKs of a stream cover this number."""
        inbound = self._streams.get((peer, stream))
        return inbound is not None and inbound.progress.has(number)

    def stats(self) -> ReceiverStats:
        return ReceiverStats(
            accepted=self._accepted,
            refused=self._refused,
            duplicates=self._duplicates,
            overflowed=self._overflowed,
            held=self._held,
            overdue=self._overdue,
            streams=len(self._streams),
            remembered=len(self._dedup),
        )

    # -- holding back

    def _admit(self, arrival: Arrival, inbound: _Inbound, previous: int, now: float) -> list[Arrival]:
        """Return a new message if it is deliverable. Otherwise hold it back, or drop it at `held_max`."""
        if previous and not inbound.progress.has(previous) and previous < arrival.number:
            arrival.previous = previous
            arrival.waits_for.add((arrival.peer, arrival.stream, previous))
        past = {wait for wait in map(self._blocking_position, arrival.past) if wait is not None}
        if past:  # a message lists its own copies too, and two copies for this node must not wait for each other
            past = {wait for wait in past if wait[:2] != (arrival.peer, arrival.stream) or wait[2] < arrival.number}
        arrival.waits_for |= past
        if not arrival.waits_for:
            return self._ready([arrival])
        if self._held >= self._held_max:
            self._overflowed += 1
            return []
        self._held += 1
        inbound.held[arrival.number] = arrival
        for peer, stream, number in sorted(arrival.waits_for):
            self._waiting.setdefault((peer, stream), {}).setdefault(number, []).append(arrival)
        if past:
            if len(self._overdue_at) > 2 * self._held_max:  # compact the heap: most entries were delivered long ago
                self._overdue_at = [entry for entry in self._overdue_at if entry[2].waits_for]
                heapq.heapify(self._overdue_at)
            heapq.heappush(self._overdue_at, (now + self._hold_max_s, next(self._serial), arrival))
        return []

    def _raise_floor(self, key: _Stream, inbound: _Inbound, floor: int) -> list[Arrival]:
        """Return the held messages that become deliverable when the sender raises its floor."""
        if not inbound.progress.raise_floor(floor):
            return []
        for number in [number for number in inbound.held if number < floor]:
            arrival = inbound.held.pop(number)  # the sender has rerouted it or given it up
            self._held -= 1
            self._dropped.append(arrival.item)
            for wait in sorted(arrival.waits_for):
                self._stop_waiting(arrival, wait)
        return self._unblocked(key, inbound)

    def _replace_predecessor(self, arrival: Arrival, inbound: _Inbound, previous: int) -> list[Arrival]:
        """Replace the same-key predecessor of a held message. Return the message if it is now deliverable."""
        former, arrival.previous = arrival.previous, previous
        key = (arrival.peer, arrival.stream)
        if previous and not inbound.progress.has(previous) and previous < arrival.number:
            arrival.waits_for.add((*key, previous))
            self._waiting.setdefault(key, {}).setdefault(previous, []).append(arrival)
        if former and (*key, former) in arrival.waits_for and self._stop_waiting(arrival, (*key, former)):
            return [arrival]
        return []

    def _blocking_position(self, dependency: Dependency) -> _Position | None:
        """Return the position that a message must wait for, or None if the dependency does not block it here."""
        origin, dest, stream, number = dependency
        if dest != self._me or origin == self._me or not self._is_member(origin):
            return None
        if number <= self._timed_out.get((origin, stream), 0):
            return None
        inbound = self._streams.get((origin, stream))
        return None if inbound is not None and inbound.progress.has(number) else (origin, stream, number)

    def _unblocked(self, key: _Stream, inbound: _Inbound) -> list[Arrival]:
        """Return the held messages that are deliverable after many numbers of this stream may have been settled."""
        waiting = self._waiting.get(key)
        if not waiting:
            return []
        settled = sorted(number for number in waiting if inbound.progress.has(number))
        return [arrival for number in settled for arrival in self._stop_waiting_all(key, number)]

    def _stop_waiting_all(self, key: _Stream, number: int) -> list[Arrival]:
        """Note that a number is settled. Return the held messages that have no other predecessor to wait for."""
        wait = (*key, number)
        waiting = self._waiting.get(key, {}).get(number, ())
        return [arrival for arrival in list(waiting) if self._stop_waiting(arrival, wait)]

    def _stop_waiting(self, arrival: Arrival, wait: _Position) -> bool:
        """Remove one predecessor from a held message. Return whether the message waits for no other."""
        arrival.waits_for.discard(wait)
        key, number = wait[:2], wait[2]
        waiting = self._waiting[key]
        waiting[number].remove(arrival)
        if not waiting[number]:
            del waiting[number]
            if not waiting:
                del self._waiting[key]
        return not arrival.waits_for

    def _ready(self, unblocked: Iterable[Arrival]) -> list[Arrival]:
        """Return the unblocked messages without duplicates, and stop holding them.

        Settling a duplicate may unblock further messages. Each returned message that has an identity stays in
        `_offered` until `on_outcome`.
        """
        ready: list[Arrival] = []
        queue = collections.deque(unblocked)
        while queue:
            arrival = queue.popleft()
            key = (arrival.peer, arrival.stream)
            inbound = self._streams.get(key)
            if inbound is not None and inbound.held.pop(arrival.number, None) is not None:
                self._held -= 1
            if arrival.identity is None:
                ready.append(arrival)
            elif arrival.identity[:3] in self._offered:
                # it came over two routes at once; if the first is not accepted, this one is retransmitted
                self._duplicates += 1
                self._dropped.append(arrival.item)
            elif self._dedup.has(arrival.identity):
                self._duplicates += 1
                self._dropped.append(arrival.item)
                if inbound is not None:
                    inbound.progress.settle(arrival.number)
                    self._to_acknowledge[key] = None
                    queue.extend(self._stop_waiting_all(key, arrival.number))
            else:
                self._offered.add(arrival.identity[:3])
                ready.append(arrival)
        return ready

    def _forget_oldest(self) -> list[Arrival]:
        if len(self._streams) <= self._streams_max:
            return []
        return self._forget(next(iter(self._streams)))

    def _forget(self, key: _Stream) -> list[Arrival]:
        """Forget a stream. No message waits for it any longer, and its own held messages stop waiting."""
        unblocked = []
        for number in sorted(self._waiting.get(key, ())):
            unblocked += self._stop_waiting_all(key, number)
        inbound = self._streams.pop(key, None)
        for _, arrival in sorted(() if inbound is None else inbound.held.items()):
            for wait in sorted(arrival.waits_for):
                self._stop_waiting(arrival, wait)
            if arrival not in unblocked:
                unblocked.append(arrival)
            self._held -= 1
        self._to_acknowledge.pop(key, None)
        return unblocked
