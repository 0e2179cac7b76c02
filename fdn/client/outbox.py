"""A client's send queue for one channel, and its credit. Wire format: `docs/spec/0001-wire.md`, section 6.

It outlives connections: what was not sent on one goes out on the next.

Consecutive casts or events without meta share one entry. They leave as one RUN if the node takes runs (section 4.16).

Senders that find the queue full wait in a line. Room wakes only as many as it holds, in their order: waking all would
make a burst's cost grow with the square of its size.
"""

import collections
import itertools
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgpack

from fdn.client.codec import Kind, array, batch, envelope
from fdn.client.signals import Signal

__all__ = ("ClientOutbox", "Credit", "QueuedEnvelope")

_PAID: Final = frozenset({Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT})
_FRESH: Final = frozenset({Kind.CALL, Kind.CAST, Kind.EVENT})
_ENVELOPES_MAX: Final = 512  # in a batch, as are the bytes
_BATCH_BYTES_MAX: Final = 64 * 1024
_RUN_BYTES_MAX: Final = 16 * 1024  # which a node passes on to a client in one piece
_WAITING_MAX: Final = 1024  # beyond which verbs wait for room; the same for the bytes
_WAITING_BYTES_MAX: Final = 8 * 1024 * 1024


class Credit:
    """What the node lets us send on one connection: totals since HELLO.

    Args:
        granted: Messages and bytes of the WELCOME; (0, 0) is no limit.
        epoch: Of the HELLO.
    """

    def __init__(self, granted: tuple[int, int], epoch: int) -> None:
        self._granted = granted
        self._epoch = epoch
        self._sent = (0, 0)

    @property
    def spent(self) -> bool:
        """Whether nothing more may be sent for now."""
        if self._granted == (0, 0):
            return False
        return self._sent[0] >= self._granted[0] or self._sent[1] >= self._granted[1]

    def spend(self, messages: int, size: int) -> None:
        """A batch was sent."""
        self._sent = (self._sent[0] + messages, self._sent[1] + size)

    def on_credit(self, body: Any) -> None:
        """A CREDIT came in."""
        match body:
            case [int(epoch), int(messages), int(size)] if epoch == self._epoch:
                self._granted = (max(self._granted[0], messages), max(self._granted[1], size))


class QueuedEnvelope:
    """One envelope to be sent.

    Args:
        deadline_at: After which it is not sent any more; 0.0 for never.
        body: Encoded.
        on_sent: Called when it goes into a batch.

    Attributes:
        dropped: Set it, and the envelope is not sent any more.
        run: The bodies of all messages that the entry stands for, beginning with `body`.
    """

    __slots__ = ("body", "deadline_at", "dropped", "kind", "meta", "number", "on_sent", "run", "to")

    def __init__(
        self,
        kind: int,
        to: str,
        number: int,
        body: bytes = b"\xc0",
        deadline_at: float = 0.0,
        meta: Mapping[int, Any] | None = None,
        on_sent: Callable[[], object] | None = None,
    ) -> None:
        self.kind = kind
        self.to = to
        self.number = number
        self.body = body
        self.deadline_at = deadline_at
        self.meta = meta or None
        self.on_sent = on_sent
        self.dropped = False
        self.run = [body]


class ClientOutbox:
    """Two queues: what needs credit waits for it, and what does not goes ahead.

    Attributes:
        room: Fires when there is room again, and when all is sent.
        line: The signals of the senders that wait for room, oldest first.
        is_held: Whether the messages that need credit wait as if there were none.
        takes_runs: Whether the connected node takes runs on this channel.
    """

    def __init__(self) -> None:
        self._paid: collections.deque[QueuedEnvelope] = collections.deque()
        self._rested: collections.deque[QueuedEnvelope] = collections.deque()
        self._rests = False
        self._exempt: collections.deque[QueuedEnvelope] = collections.deque()
        self._paid_count = self._paid_bytes = 0  # of the messages in `_paid` and `_rested`
        self._open: QueuedEnvelope | None = None  # the last entry, while further messages may join it
        self._open_room = 0  # bytes
        self.room = Signal()
        self.line: collections.OrderedDict[Signal, None] = collections.OrderedDict()
        self.takes_runs = False
        self.is_held = False

    def __len__(self) -> int:
        return self._paid_count + len(self._exempt)

    @property
    def full(self) -> bool:
        """Whether a verb should wait for room first."""
        return self._paid_count >= _WAITING_MAX or self._paid_bytes >= _WAITING_BYTES_MAX

    def admits(self) -> bool:
        """Return whether a new sender finds room, and no line."""
        return self._paid_count < _WAITING_MAX and self._paid_bytes < _WAITING_BYTES_MAX and not self.line

    def leave_line(self, turn: Signal) -> None:
        """Remove a sender from the line. It may not use its room, so the next sender looks too."""
        del self.line[turn]
        if self.line and not self.full:
            next(iter(self.line)).fire()

    def put(self, outgoing: QueuedEnvelope) -> None:
        """Send it when its turn comes."""
        if outgoing.kind in _PAID:
            (self._rested if self._rests and outgoing.kind in _FRESH else self._paid).append(outgoing)
            self._paid_count += 1
            self._paid_bytes += len(outgoing.body)
            self._open = None
        else:
            self._exempt.append(outgoing)

    def put_plain(self, kind: int, to: str, body: bytes, on_sent: Callable[[], object] | None = None) -> None:
        """Queue a cast or event without meta. A channel carries only one of the two kinds."""
        last, size = self._open, len(body)
        if last is not None and last.to == to and size <= self._open_room and len(last.run) < _ENVELOPES_MAX:
            last.run.append(body)
            self._open_room -= size
            self._paid_count += 1
            self._paid_bytes += size
        else:
            self.put(last := QueuedEnvelope(kind, to, 0, body, on_sent=on_sent))
            self._open, self._open_room = last, _RUN_BYTES_MAX - size

    def rest(self) -> None:
        """Keep back whatever would begin something new, until `go_on`, or for the next connection."""
        self._rests = True
        self._open = None

    def go_on(self) -> None:
        """Send again what was kept back. Idempotent."""
        self._rests = False
        self._paid.extend(self._rested)
        self._rested.clear()

    def ready(self, credit: Credit) -> bool:
        """Whether something may be sent now."""
        return bool(self._exempt) or (bool(self._paid) and not credit.spent and not self.is_held)

    def next_batch(self, credit: Credit, now: float) -> bytes | None:
        """A frame to send now, if there is one; its credit is spent with that."""
        if self._exempt:
            frame = self._batch(self._exempt, now)
            if self.room and not self:
                self.room.fire()
            return frame or self.next_batch(credit, now)
        if not self._paid or credit.spent or self.is_held:
            return None
        frame = self._batch(self._paid, now, credit)
        if not self._paid or not self.full:
            self._wake(max(0, _WAITING_MAX - self._paid_count))
        return frame or self.next_batch(credit, now)

    def on_lost(self) -> None:
        """The connection is gone: keep what makes sense on another, which is what had not begun."""
        self.go_on()
        self._exempt.clear()
        self._paid = collections.deque(each for each in self._paid if each.kind in _FRESH)
        self._paid_count = sum(len(each.run) for each in self._paid)
        self._paid_bytes = sum(len(body) for each in self._paid for body in each.run)
        self._wake(len(self.line))

    def clear(self) -> list[QueuedEnvelope]:
        """Empty both queues. Return the envelopes that have waited for credit."""
        self.go_on()
        unsent = list(self._paid)
        self._paid.clear()
        self._exempt.clear()
        self._paid_count = self._paid_bytes = 0
        self._open = None
        self._wake(len(self.line))
        return unsent

    def _wake(self, senders: int) -> None:
        self.room.fire()
        if self.line:
            for turn in itertools.islice(self.line, senders):
                turn.fire()

    def _batch(
        self, queue: "collections.deque[QueuedEnvelope]", now: float, credit: Credit | None = None
    ) -> bytes | None:
        """One frame off the head of a queue; None if all that was tried is not to be sent any more."""
        envelopes: list[bytes] = []
        count = size = 0
        pack = msgpack.Packer().pack
        self._open = None
        while queue and size < _BATCH_BYTES_MAX and count + len(run := queue[0].run) <= _ENVELOPES_MAX:
            each = queue.popleft()
            if credit is not None:
                self._paid_count -= len(run)
                self._paid_bytes -= len(each.body) if len(run) == 1 else sum(map(len, run))
            if each.dropped or (each.deadline_at and each.deadline_at <= now):
                continue
            # Written here, so that the time spent waiting for credit counts.
            left_ms = int((each.deadline_at - now) * 1000) or 1 if each.deadline_at else 0
            count += len(run)
            kind = each.kind
            if len(run) > 1 and self.takes_runs:
                kind, run = Kind.RUN, [array(run)]
            for body in run:
                packed = envelope(kind, each.to, each.number, left_ms, each.meta, body, pack)
                envelopes.append(packed)
                size += len(packed)
            if each.on_sent is not None:
                each.on_sent()
        if not envelopes:
            return None
        frame = batch(envelopes)
        if credit is not None:
            credit.spend(count, len(frame))
        return frame
