"""The sender's state of one *stream*, which numbers the copies for one node and channel. Pure.

A copy is *open* while it is in the stream. The queues drop a removed copy lazily.
"""

import collections

from fdn.events.delivery.message_copies import MessageCopy

__all__ = ("OutboundStream",)


class OutboundStream:
    """The sender's state of the stream to one destination."""

    __slots__ = (
        "due",
        "floor",
        "kept",
        "kept_bytes",
        "last_by_key",
        "next_number",
        "open",
        "resends",
        "retransmits",
        "round_trip",
        "rto_s",
        "stream",
    )

    def __init__(self, stream: int) -> None:
        self.stream = stream
        self.next_number = 1
        self.floor = 1
        # The open copies by number, in ascending order.
        self.open: dict[int, MessageCopy] = {}
        # The open copies that are kept outside the sender's buffer, the oldest first.
        self.kept: collections.OrderedDict[int, MessageCopy] = collections.OrderedDict()
        self.kept_bytes = 0
        self.last_by_key: dict[tuple[str, str | bytes], int] = {}  # the last open number of each group and key
        # The copies that wait for their first transmission on the current connection.
        self.due: collections.deque[MessageCopy] = collections.deque()
        # retransmissions; they go before `due`, because the window may be waiting for them
        self.retransmits: collections.deque[MessageCopy] = collections.deque()
        # a heap of (resend time, number); an entry that differs from its copy's `resend_at` is stale
        self.resends: list[tuple[float, int]] = []
        self.round_trip = (0.0, 0.0)  # the smoothed round-trip time and its variation (SRTT and RTTVAR)
        self.rto_s = 0.0  # twice the retransmission timeout of RFC 6298

    def on_round_trip(self, seconds: float) -> None:
        """Record a round trip (RFC 6298, section 2). The timeout is doubled, because half of each backoff is random."""
        smoothed, variation = self.round_trip
        if smoothed:
            variation += (abs(seconds - smoothed) - variation) / 4
            smoothed += (seconds - smoothed) / 8
        else:
            smoothed, variation = seconds, seconds / 2
        self.round_trip = smoothed, variation
        self.rto_s = 2 * (smoothed + 4 * variation)

    def keep(self, copy: MessageCopy) -> None:
        """Make an open copy the newest kept copy."""
        if self.kept.pop(copy.number, None) is None:
            self.kept_bytes += copy.message.size
        self.kept[copy.number] = copy

    def compact(self) -> None:
        """Drop the removed copies from `due`, where they would pile up behind a copy that cannot be sent."""
        if len(self.due) > 2 * len(self.open):
            self.due = collections.deque(copy for copy in self.due if self.open.get(copy.number) is copy)

    def next_due(self, now: float, window_max: int, only_new: bool = False) -> "collections.deque[MessageCopy] | None":
        """Return the queue whose head is to be sent next, or None if no copy within the window is due."""
        for due in (self.due,) if only_new else (self.retransmits, self.due):
            while due:
                copy = due[0]
                if not copy.due or self.open.get(copy.number) is not copy:
                    due.popleft()  # acknowledged or rerouted meanwhile
                elif copy.number >= self.floor + window_max:
                    break
                elif copy.message.deadline_at and copy.message.deadline_at <= now:
                    due.popleft()  # expired; `Sender.on_time` gives it up
                else:
                    return due
        return None

    def successors(self, copy: MessageCopy) -> list[MessageCopy]:
        """Return the later copies of the same group and key.

        They must move with this copy, or they would overtake it.
        """
        message = copy.message
        if not (message.key and copy.group) or self.last_by_key.get((copy.group, message.key)) is None:
            return []
        return [
            other
            for other in self.open.values()
            if other.number > copy.number and other.group == copy.group and other.message.key == message.key
        ]

    def relink_successor(self, copy: MessageCopy) -> None:
        """Make the successor of a copy that will never arrive wait for that copy's predecessor."""
        before = self.open.get(copy.previous)
        if (after := self.open.get(copy.following)) is not None:
            after.previous = 0 if before is None else before.number
        if before is not None:
            before.following = copy.following
            selector = (copy.group, copy.message.key)
            if self.last_by_key.get(selector) == copy.number:
                self.last_by_key[selector] = before.number

    def within(self, first: int, last: int) -> list[int]:
        """Return the open numbers from `first` to `last`. A peer may send a huge range, so `open` bounds the work."""
        if last - first < len(self.open):
            return [number for number in range(first, last + 1) if number in self.open]
        return [number for number in self.open if first <= number <= last]
