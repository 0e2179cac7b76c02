"""A client's send queue for one channel, and its credit. Wire format: `docs/spec/0001-wire.md`, section 6.

It outlives connections: what was not sent on one goes out on the next.

Consecutive casts or events without meta share one entry. They leave as one RUN if the node takes runs (section 4.16).
So do consecutive events whose meta holds only the same headers.

A body above the node's frame limit leaves in chunks. It stays first in the queue until its last chunk has left.

Senders that find the queue full wait in a line. Room wakes only as many as it holds, in their order: waking all would
make a burst's cost grow with the square of its size. A turn lasts until the queue is full again, or several busy
senders would take one turn, and one batch, for each message.
"""

import collections
import itertools
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgpack

from fdn.client.chunks import ChunkWriter, Frames, SizeLimits
from fdn.client.codec import Kind, Meta, array, batch, envelope
from fdn.client.signals import Signal
from fdn.errors import Error, Overloaded
from fdn.messages.latest import Series, series_of

__all__ = ("ClientOutbox", "Credit", "QueuedEnvelope")

_PAID: Final = frozenset({Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT})
_FRESH: Final = frozenset({Kind.CALL, Kind.CAST, Kind.EVENT})
_ENVELOPES_MAX: Final = 512  # in a batch, as are the bytes
_BATCH_BYTES_MAX: Final = 64 * 1024
_RUN_BYTES_MAX: Final = 16 * 1024  # which a node passes on to a client in one piece
_WAITING_MAX: Final = 1024  # beyond which verbs wait for room; the same for the bytes
_WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
_NO_SERIES: Final = ("", "", "")
_TRANSFERS_KEPT: Final = 256  # because a refusal may come after the last chunk has left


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

    def left_ms(self, now: float) -> int:
        """Return the milliseconds until the deadline, or 0 without one."""
        return int((self.deadline_at - now) * 1000) or 1 if self.deadline_at else 0


class ClientOutbox:
    """Two queues: what needs credit waits for it, and what does not goes ahead.

    Attributes:
        room: Fires when there is room again, and when all is sent.
        line: The signals of the senders that wait for room, oldest first.
        last_served: The task or thread that has last had its turn in the line.
        has_one_way: Whether a cast or an event was ever queued.
        is_held: Whether the messages that need credit wait as if there were none.
        takes_runs: Whether the connected node takes runs on this channel.
        takes_header_runs: Whether it also takes runs of events with headers.
        superseded: The queued casts and events that a newer value with `latest=` has replaced.
        limits: The sizes of body that the connected node takes on this channel.
    """

    def __init__(self) -> None:
        self._paid: collections.deque[QueuedEnvelope] = collections.deque()
        self._rested: collections.deque[QueuedEnvelope] = collections.deque()
        self._rests = False
        self._exempt: collections.deque[QueuedEnvelope] = collections.deque()
        self._paid_count = self._paid_bytes = 0  # of the messages in `_paid` and `_rested`
        self._open: QueuedEnvelope | None = None  # the last entry, while further messages may join it
        self._open_room = 0  # bytes
        self._open_headers_bytes = 0  # which each event repeats if its run is split
        self.room = Signal()
        self.line: collections.OrderedDict[Signal, None] = collections.OrderedDict()
        self.last_served: object = None
        self.has_one_way = False
        self.takes_runs = self.takes_header_runs = False
        self.is_held = False
        self.superseded = 0
        self._latest: dict[Series, QueuedEnvelope] = {}  # the queued values that a newer one replaces
        self.limits = SizeLimits({})
        self._chunks = ChunkWriter({})
        self._transfers: dict[int, QueuedEnvelope] = {}  # the newest ones by number, without their bodies

    def __len__(self) -> int:
        return self._paid_count + len(self._exempt)

    @property
    def full(self) -> bool:
        """Whether a verb should wait for room first."""
        return self._paid_count >= _WAITING_MAX or self._paid_bytes >= _WAITING_BYTES_MAX

    def admits(self, sender: Callable[[], object]) -> bool:
        """Return whether the present task or thread, which `sender` returns, finds room and has its turn."""
        if self._paid_count >= _WAITING_MAX or self._paid_bytes >= _WAITING_BYTES_MAX:
            return False
        return not self.line or sender() == self.last_served

    def leave_line(self, turn: Signal) -> None:
        """Remove a sender from the line. It may not use its room, so the next sender looks too."""
        del self.line[turn]
        if self.line and not self.full:
            next(iter(self.line)).fire()

    def put(self, outgoing: QueuedEnvelope) -> None:
        """Send it when its turn comes.

        Raises:
            BadRequest: Its body is larger than the node takes.
        """
        if is_chunked := len(outgoing.body) > self.limits.whole_bytes:
            self.check_size(outgoing.body)
        elif outgoing.meta is not None and not outgoing.number and self._replaces(outgoing):
            return
        if is_chunked and self._latest:
            self._latest.pop(series_of("", outgoing.to, outgoing.meta) or _NO_SERIES, None)
        if outgoing.kind in _PAID or is_chunked:
            self.has_one_way |= not outgoing.number
            (self._rested if self._rests and outgoing.kind in _FRESH else self._paid).append(outgoing)
            self._paid_count += 1
            self._paid_bytes += len(outgoing.body)
            self._open = None
        else:
            self._exempt.append(outgoing)

    def _replaces(self, newer: QueuedEnvelope) -> bool:
        """Give a value with `latest=` the place of a queued value of its series. Return False if there is none."""
        series = series_of("", newer.to, newer.meta)
        if series is None or (older := self._latest.setdefault(series, newer)) is newer:
            return False
        self.superseded += 1
        self._paid_bytes += len(newer.body) - len(older.body)
        older.body = newer.body
        older.run = newer.run
        older.meta = newer.meta
        older.deadline_at = newer.deadline_at
        return True

    def check_size(self, body: bytes) -> None:
        """Raise `BadRequest` if a body is larger than the node takes."""
        if len(body) > self.limits.body_bytes:
            raise self.limits.refusal(len(body))

    def on_welcome(self, welcome: Mapping[str, Any]) -> list[tuple[QueuedEnvelope, Error]]:
        """Take over the limits of a new connection. Drop the queued messages that exceed them, and return those."""
        self.limits = limits = SizeLimits(welcome)
        self._chunks = ChunkWriter(welcome)
        self._transfers.clear()
        self._latest.clear()  # a value may have to leave in chunks from now on
        too_large = [each for each in (*self._paid, *self._rested) if len(each.body) > limits.body_bytes]
        for each in too_large:
            each.dropped = True
        return [(each, limits.refusal(len(each.body))) for each in too_large]

    def on_bulk_credit(self, number: int, said: object) -> list[tuple[QueuedEnvelope, Error]]:
        """Handle a new window for transfers, or the reason why the node refuses one. Return a refused message."""
        if isinstance(said, int):
            self._chunks.grant(said)
        if not isinstance(said, str) or (refused := self._transfers.pop(number, None)) is None:
            return []
        if self._chunks.offset and self._chunks.number == number:
            self._paid[0].dropped = True
        hint = "send fewer at once, or try again later"
        return [(refused, Overloaded(f"the node took no more large messages: {said}", hint=hint))]

    def put_plain(self, kind: int, to: str, body: bytes, on_sent: Callable[[], object] | None = None) -> None:
        """Queue a cast or event without meta. A channel carries only one of the two kinds."""
        last, size = self._open, len(body)
        if last and last.to == to and size <= self._open_room and len(last.run) < _ENVELOPES_MAX and not last.meta:
            last.run.append(body)
            self._open_room -= size
            self._paid_count += 1
            self._paid_bytes += size
        else:
            self.put(last := QueuedEnvelope(kind, to, 0, body, on_sent=on_sent))
            self._open, self._open_room = last, _RUN_BYTES_MAX - size

    def put_with_headers(self, to: str, body: bytes, headers: Mapping[str, str], on_sent: Callable[[], object]) -> None:
        """Queue an event whose meta holds only headers."""
        last = self._open
        size = len(body) + self._open_headers_bytes
        if last and last.to == to and size <= self._open_room and last.meta and last.meta[Meta.HEADERS] == headers:
            last.run.append(body)
            self._open_room = self._open_room - size if len(last.run) < _ENVELOPES_MAX else 0
            self._paid_count += 1
            self._paid_bytes += len(body)
        else:
            self.put(last := QueuedEnvelope(Kind.EVENT, to, 0, body, meta={Meta.HEADERS: {**headers}}, on_sent=on_sent))
            self._open = last
            self._open_room = _RUN_BYTES_MAX - len(body)
            self._open_headers_bytes = sum(map(len, (*headers, *headers.values())))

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
        return bool(self._exempt) or (bool(self._paid) and not credit.spent and not self._is_stalled())

    def next_batch(self, credit: Credit, now: float) -> bytes | Frames | None:
        """A frame to send now, if there is one; its credit is spent with that."""
        frame: bytes | Frames | None
        if self._exempt:
            frame = self._batch(self._exempt, now)
            if self.room and not self:
                self.room.fire()
            return frame or self.next_batch(credit, now)
        if not self._paid or credit.spent or self._is_stalled():
            return None
        is_chunked = len(self._paid[0].body) > self.limits.whole_bytes
        frame = self._next_chunk(credit, now) if is_chunked else self._batch(self._paid, now, credit)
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
        self._latest.clear()
        self._chunks.offset = 0
        self._paid_count = self._paid_bytes = 0
        self._open = None
        self._wake(len(self.line))
        return unsent

    def _is_stalled(self) -> bool:
        return self.is_held or (len(self._paid[0].body) > self.limits.whole_bytes and not self._chunks.may_write)

    def _next_chunk(self, credit: Credit, now: float) -> bytes | Frames | None:
        """Return the next chunk of the first message, or its end. None: it was given up before it began."""
        first, chunks = self._paid[0], self._chunks
        is_given_up = first.dropped or 0.0 < first.deadline_at <= now
        if not is_given_up and chunks.offset < len(first.body):
            frames = chunks.piece(first.body)
            credit.spend(1, sum(map(len, frames)))
            self._transfers[chunks.number] = QueuedEnvelope(first.kind, first.to, first.number)
            self._transfers.pop(chunks.number - _TRANSFERS_KEPT, None)
            return frames
        self._paid.popleft()
        self._paid_count -= 1
        self._paid_bytes -= len(first.body)
        if not chunks.offset:
            return None
        if is_given_up:
            frame = chunks.abort()
        else:
            frame = chunks.end(first.kind, first.to, first.number, first.left_ms(now), first.meta)
            if first.on_sent is not None:
                first.on_sent()
        credit.spend(1, len(frame))
        return frame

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
            if credit is not None and len(queue[0].body) > self.limits.whole_bytes:
                break
            each = queue.popleft()
            if self._latest and self._latest.get(series := series_of("", each.to, each.meta) or _NO_SERIES) is each:
                del self._latest[series]
            if credit is not None:
                self._paid_count -= len(run)
                self._paid_bytes -= len(each.body) if len(run) == 1 else sum(map(len, run))
            if each.dropped or (each.deadline_at and each.deadline_at <= now):
                continue
            # Written here, so that the time spent waiting for credit counts.
            left_ms = each.left_ms(now)
            count += len(run)
            kind = each.kind
            if len(run) > 1 and self.takes_runs and (each.meta is None or self.takes_header_runs):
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
