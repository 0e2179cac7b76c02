"""A client's send queue for one channel, with credit-based flow control, batching and chunking.

The queue outlives connections: a call, cast or event that was not sent on one connection is sent on the next.

Consecutive events share one entry, whatever their subjects, headers and traces. So do consecutive casts with one target
and the same headers. Such an entry is sent as one RUN envelope (section 4.16).

A body above the node's frame limit is sent in chunks. It stays first in the queue until its last chunk is sent.

To a node on another host, a call, cast or stream item that would overfill the link's window is *paced*: its chunks
leave within that window, and other messages pass between them. It moves to a second FIFO queue once it is first, so it
overtakes nothing. A message that shares an *order key* with that queue follows it there. A ping waits for its end.

A message with `latest=` waits at the head while that window is full, because nothing can replace it in a socket.

Type notes are removed here if the node does not accept them. So a sender may encode a value before it knows the node.

Senders that find the queue full wait in FIFO order. Free space wakes only as many senders as it can hold, because
waking all would make a burst's cost quadratic in its size. A woken sender keeps its turn until the queue is full again.
Otherwise several busy senders would need one turn, and one batch, for each message.

Wire format: `docs/spec/0001-wire.md`, section 6.
"""

import collections
import itertools
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, Final

import msgpack

from fdn.client.chunks import CHUNK_BYTES, ChunkWriter, Frames, PathWindow, SizeLimits
from fdn.client.codec import TO_CALLEE, Kind, Meta, array, batch, envelope
from fdn.client.handshake import features_of
from fdn.client.signals import Signal
from fdn.errors import Error, Overloaded
from fdn.messages.conflation import LATEST, Series, series_of
from fdn.values.type_notes import may_have_notes, without_notes

__all__ = ("PING", "ClientSendQueue", "ConnectionCredit", "QueuedEnvelope")

PING: Final = "fdn.node.ping"
_NEEDS_CREDIT: Final = frozenset({Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT})
# The kinds that begin new work. Only they survive a lost connection.
_OPENING_KINDS: Final = frozenset({Kind.CALL, Kind.CAST, Kind.EVENT})
_ONE_WAY_KINDS: Final = frozenset({Kind.CAST, Kind.EVENT})
_ENVELOPES_MAX: Final = 512  # the most messages in one batch
_BATCH_BYTES_MAX: Final = 64 * 1024
# By kind, the size of a RUN that a node forwards to a client without splitting it.
_RUN_BYTES_MAX: Final = {Kind.CAST: 16 * 1024, Kind.EVENT: 60 * 1024}
_HEAD_BYTES: Final = 5  # the most that MessagePack adds to the subject and the meta of an event in a run
_WAITING_MAX: Final = 1024  # the queue is full at this many messages, or at `_WAITING_BYTES_MAX`
_WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
_PACED_BYTES_MAX: Final = 64 * 1024 * 1024  # from this total on, a further paced message stays in the first queue
_SYSTEM: Final = "fdn."  # the prefix of system requests
# A key that `_latest` never holds, for a message without `latest=`.
_NO_SERIES: Final = ("", "", "")
# finished transfers are remembered, because a refusal may arrive after the last chunk was sent
_TRANSFERS_KEPT: Final = 256


class ConnectionCredit:
    """The credit that the node has granted on one connection, as cumulative totals since the HELLO.

    Args:
        granted: The messages and bytes that the WELCOME grants; (0, 0) is no limit.
        epoch: The epoch of the HELLO. Credit for another epoch is ignored.

    Attributes:
        granted: The messages and bytes granted so far.
    """

    def __init__(self, granted: tuple[int, int], epoch: int) -> None:
        self.granted = granted
        self._epoch = epoch
        # Messages and bytes, like `granted`.
        self._sent = (0, 0)

    @property
    def spent(self) -> bool:
        """Whether the credit is used up."""
        if self.granted == (0, 0):
            return False
        return self._sent[0] >= self.granted[0] or self._sent[1] >= self.granted[1]

    def spend(self, messages: int, size: int) -> None:
        """Count a sent frame with `messages` messages and `size` bytes."""
        self._sent = (self._sent[0] + messages, self._sent[1] + size)

    def on_credit(self, body: Any) -> None:
        """Raise the totals to those in a received CREDIT."""
        match body:
            case [int(epoch), int(messages), int(size)] if epoch == self._epoch:
                self.granted = (max(self.granted[0], messages), max(self.granted[1], size))


class QueuedEnvelope:
    """One entry of the send queue: an envelope, or a run of casts or events.

    Args:
        deadline_at: The time after which the envelope is dropped unsent; 0.0 for never.
        body: The encoded body.
        on_sent: Called when the envelope goes into a frame.

    Attributes:
        dropped: Set it to cancel the envelope before it is sent.
        run: The bodies of all messages that the entry stands for, beginning with `body`.
        heads: By place in `run`, the subject and the meta of each event. None if all have `to` and `meta`.
    """

    __slots__ = ("body", "deadline_at", "dropped", "heads", "kind", "meta", "number", "on_sent", "run", "to")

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
        self.heads: dict[int, tuple[str, Mapping[int, Any] | None]] | None = None

    def packed_run(self, may_mix: bool, pack: Callable[[Any], bytes]) -> list[bytes]:
        """Return the envelopes of several messages. `may_mix` says whether the node takes a run of unlike events."""
        if self.heads is None and (may_mix or self.meta is None or self.kind == Kind.CAST):
            return [array(self.run, envelope(Kind.RUN, self.to, 0, 0, self.meta, b"", pack))]
        heads = list(self.heads.values())[: len(self.run)] if self.heads else [(self.to, self.meta)] * len(self.run)
        if may_mix:
            return [array(self.run, envelope(Kind.RUN, self.to, 0, 0, {Meta.HEADS: heads}, b"", pack))]
        return [envelope(self.kind, to, 0, 0, meta, self.run[at], pack) for at, (to, meta) in enumerate(heads)]

    def left_ms(self, now: float) -> int:
        """Return the milliseconds until the deadline, or 0 without one."""
        # 0 on the wire means no deadline, so less than a millisecond becomes 1.
        return int((self.deadline_at - now) * 1000) or 1 if self.deadline_at else 0

    def remove_notes(self) -> int:
        """Remove the type notes from the bodies, and return the number of removed bytes."""
        if not any(map(may_have_notes, self.run)):
            return 0
        size = sum(map(len, self.run))
        self.run = [without_notes(body) for body in self.run]
        if self.kind == Kind.CALL and self.to.startswith(_SYSTEM):
            from fdn.system_requests.typed import request_without_notes  # imported late: it loads msgspec

            self.run = [request_without_notes(self.to, self.run[0])]
        self.body = self.run[0]
        return size - sum(map(len, self.run))

    def order_keys(self) -> list[Hashable]:
        """Return the keys of this message. Messages that share a key leave in order.

        Only the node knows a target's service, so the first part of the name stands for it.
        """
        if self.kind in (Kind.ITEM, Kind.END):
            return [(self.to, self.number)]
        meta = self.meta or {}
        targets = {to for to, _ in self.heads.values()} if self.heads else {self.to}
        keys: list[Hashable] = [to.partition("@")[0].partition(".")[0] for to in targets]
        if self.kind == Kind.CAST:
            keys.append(Kind.CAST)
        if Meta.PARTITION_KEY in meta:
            keys.append((meta[Meta.PARTITION_KEY],))
        if Meta.REQUEST_STREAM in meta:
            keys.append((TO_CALLEE, self.number))
        return keys


class _PacedQueue:
    """The paced messages and their followers, oldest first. All are older than the messages that have not moved here.

    Attributes:
        size: The bytes of the entries' bodies.
        large: The number of entries above `CHUNK_BYTES`.
    """

    def __init__(self) -> None:
        self.entries: collections.deque[QueuedEnvelope] = collections.deque()
        self.size = self.large = 0
        self._keys: collections.Counter[Hashable] = collections.Counter()

    @property
    def full(self) -> bool:
        """Whether the queue takes no further entry."""
        return self.size >= _PACED_BYTES_MAX or len(self.entries) >= _WAITING_MAX

    def precedes(self, message: QueuedEnvelope) -> bool:
        """Return whether a message must not pass the entries."""
        return bool(self._keys) and not self._keys.keys().isdisjoint(message.order_keys())

    def append(self, message: QueuedEnvelope) -> None:
        self.entries.append(message)
        self.size += sum(map(len, message.run))
        self.large += len(message.body) > CHUNK_BYTES
        self._keys.update(message.order_keys())

    def on_left(self, message: QueuedEnvelope) -> None:
        """Forget a message that was taken from `entries`."""
        self.size -= sum(map(len, message.run))
        self.large -= len(message.body) > CHUNK_BYTES
        for key in message.order_keys():
            self._keys[key] -= 1
            if not self._keys[key]:
                del self._keys[key]


class ClientSendQueue:
    """The send queue of one channel.

    Data messages need credit, and wait in one queue. Control messages and single replies need none, and overtake them
    in a second queue. A chunked message always needs credit.

    `_data_count` and `_data_bytes` count every body in the `run` of every entry in `_data`. A cancelled
    or expired entry stays queued, and counted, until it reaches the head. A signal handler may raise after any call. So
    a sender changes the counts directly before the call that changes the queue, with no other call between.

    `put_one_way` appends to the entry `_open`. So code that queues another data message or builds
    a batch must clear `_open`. Otherwise a message would overtake another, or be lost.

    Attributes:
        space_freed: Fires when the queue has free space again, and when it has become empty.
        waiters: The signals of the senders that wait for free space, oldest first.
        last_served: The task or thread whose turn came last. It may go on sending although other senders wait.
        has_one_way: Whether a cast or an event was ever queued.
        one_way_sent: The number of sent casts and events that get no acknowledgement of their own.
        one_way_settled: How many of them a ping has confirmed, or a lost connection has taken with it.
        is_throttled: Whether the overload throttle stalls the messages that need credit.
        superseded: The number of queued casts and events that a newer value with `latest=` has replaced.
        limits: The body sizes that the connected node accepts on this channel.
        sample_window: Returns the link's window at a time. None if no message is paced.
        sample_latest_window: Returns the link's window for messages with `latest=`. None if those never wait for it.
        resumes_at: When the full window needs another sample; 0.0 if no message waits for it.
    """

    def __init__(self, channel: str = "data") -> None:
        self.channel = channel
        self._data: collections.deque[QueuedEnvelope] = collections.deque()
        self._control: collections.deque[QueuedEnvelope] = collections.deque()
        self._data_count = self._data_bytes = 0  # the messages in `_data`, and their bytes
        self._open: QueuedEnvelope | None = None  # the last entry, while further messages may join it
        self._open_free_bytes = 0  # the bytes that may still join `_open`
        self._may_mix = False  # whether the node has the feature `mixed_runs`
        self._pack = msgpack.Packer(buf_size=1024).pack  # for the size of a meta
        self.space_freed = Signal()
        self.waiters: collections.OrderedDict[Signal, None] = collections.OrderedDict()
        self.last_served: object = None
        self.has_one_way = False
        self.one_way_sent = self.one_way_settled = 0
        self.is_throttled = False
        self.superseded = 0
        # by series, the queued message that a newer value would replace
        self._latest: dict[Series, QueuedEnvelope] = {}
        self.limits = SizeLimits({})
        self._chunks = ChunkWriter({})
        self._transfers: dict[int, QueuedEnvelope] = {}  # the newest transfers by number, without their bodies
        self.sample_window: Callable[[float], PathWindow | None] | None = None
        self.sample_latest_window: Callable[[float], PathWindow | None] | None = None
        self.resumes_at = 0.0
        self._keeps_notes = True  # also while the next node is unknown
        self._paced = _PacedQueue()
        self._passing_bytes = 0  # the bytes of other messages that may leave before the next paced chunk

    def __len__(self) -> int:
        return self._data_count + len(self._control) + len(self._paced.entries)

    @property
    def full(self) -> bool:
        """Whether a sender must wait for free space."""
        return self._data_count >= _WAITING_MAX or self._data_bytes >= _WAITING_BYTES_MAX

    @property
    def has_backlog(self) -> bool:
        """Whether more than one small message waits for credit."""
        return self._data_count > 1 or self._data_bytes > _BATCH_BYTES_MAX or bool(self._paced.entries)

    @property
    def unconfirmed(self) -> int:
        """The number of sent casts and events that may not have reached the node yet."""
        return self.one_way_sent - self.one_way_settled

    @property
    def has_queued_one_way(self) -> bool:
        """Whether a cast or event waits for which no sender waits."""
        return any(not each.number and not each.dropped for each in self._unsent())

    @property
    def has_queued_message(self) -> bool:
        """Whether a call, cast or event waits that is no ping."""
        return any(each.kind in _OPENING_KINDS and each.to != PING for each in self._unsent())

    def admits(self, sender: Callable[[], object]) -> bool:
        """Return whether the current task or thread, which `sender` identifies, may queue a message now."""
        if self._data_count >= _WAITING_MAX or self._data_bytes >= _WAITING_BYTES_MAX:
            return False
        return not self.waiters or sender() == self.last_served

    def remove_waiter(self, waiter: Signal) -> None:
        """Remove a waiting sender. It may leave its space unused, so wake the next sender too."""
        del self.waiters[waiter]
        if self.waiters and not self.full:
            next(iter(self.waiters)).fire()

    def put(self, outgoing: QueuedEnvelope) -> None:
        """Queue an envelope.

        Raises:
            BadRequest: The body is larger than the node accepts.
        """
        if not self._keeps_notes:
            outgoing.remove_notes()
        if is_chunked := len(outgoing.body) > self.limits.frame_bytes_max:
            self.check_size(outgoing.body)
        # `_replaces` also registers a message that is the first of its series.
        elif outgoing.meta is not None and not outgoing.number and self._replaces(outgoing):
            return
        # A later value must not replace a message that is queued before this one, because it would overtake this one.
        if is_chunked and self._latest:
            self._latest.pop(series_of("", outgoing.to, outgoing.meta) or _NO_SERIES, None)
        if outgoing.kind in _NEEDS_CREDIT or is_chunked:
            self.has_one_way |= outgoing.kind in _ONE_WAY_KINDS
            self._data_bytes += len(outgoing.body)
            self._data_count += 1
            self._open = None
            self._data.append(outgoing)
        else:
            self._control.append(outgoing)

    def _replaces(self, newer: QueuedEnvelope) -> bool:
        """Let a message with `latest=` replace the queued message of its series. Return False if there is none."""
        series = series_of("", newer.to, newer.meta)
        if series is None or (older := self._latest.setdefault(series, newer)) is newer:
            return False
        self.superseded += 1
        self._data_bytes += len(newer.body) - len(older.body)
        older.body = newer.body
        older.run = newer.run
        older.meta = newer.meta
        older.deadline_at = newer.deadline_at
        return True

    def check_size(self, body: bytes) -> None:
        """Raise `BadRequest` if a body is larger than the node accepts."""
        if len(body) > self.limits.body_bytes_max:
            raise self.limits.refusal(len(body), self.channel)

    def on_welcome(self, welcome: Mapping[str, Any]) -> list[tuple[QueuedEnvelope, Error]]:
        """Adopt the size limits of a new connection. Drop the queued messages that exceed them, and return those."""
        self.limits = limits = SizeLimits(welcome)
        self._may_mix = "mixed_runs" in features_of(welcome)
        self._chunks = ChunkWriter(welcome)
        self._transfers.clear()
        self._latest.clear()  # under the new limits, a value may need chunks, and can then not be replaced
        too_large = [each for each in self._data if len(each.body) > limits.body_bytes_max]
        for each in too_large:
            each.dropped = True
        return [(each, limits.refusal(len(each.body), self.channel)) for each in too_large]

    def accept_notes(self, is_on: bool) -> None:
        """Keep the type notes of the later messages, or remove those of the queued and the later messages."""
        self._keeps_notes = is_on
        if is_on:
            return
        for each in self._control:
            each.remove_notes()
        # The sizes of a transfer's bytes and of a stream's items are counted already. Both end with their connection.
        for each in itertools.islice(self._data, bool(self._chunks.offset), None):
            if each.kind != Kind.ITEM:
                self._data_bytes -= each.remove_notes()

    def on_bulk_credit(self, number: int, grant_or_reason: object) -> list[tuple[QueuedEnvelope, Error]]:
        """Handle a CREDIT about transfers, and return the message that it refuses, if any.

        `grant_or_reason` is the new total of credit as an integer, or the reason for refusing the transfer `number` as
        text.
        """
        if isinstance(grant_or_reason, int):
            self._chunks.grant(grant_or_reason)
        if not isinstance(grant_or_reason, str) or (refused := self._transfers.pop(number, None)) is None:
            return []
        # The refused transfer is still under way, so its message is the first in the queue.
        if self._chunks.offset and self._chunks.number == number:
            (self._paced.entries or self._data)[0].dropped = True
        hint = "send fewer at once, or try again later"
        return [(refused, Overloaded(f"the node took no more large messages: {grant_or_reason}", hint=hint))]

    def put_one_way(self, kind: int, to: str, body: bytes, meta: Mapping[int, Any] | None = None) -> None:
        """Queue a cast with at most headers, or an event with at most headers and a trace. `meta` must not change.

        A channel carries only one of the two kinds.
        """
        if not self._keeps_notes:
            body = without_notes(body)
        last, size = self._open, len(body) + _HEAD_BYTES + len(to)
        if meta is not None:
            size += len(self._pack(meta))
        if last is None or size > self._open_free_bytes or len(last.run) >= _ENVELOPES_MAX:
            self._open_run(kind, to, body, meta, size)
            return
        if last.heads or to != last.to or meta != last.meta or (meta is not None and Meta.TRACE in meta):
            if kind == Kind.CAST:
                self._open_run(kind, to, body, meta, size)
                return
            last.heads = last.heads or dict.fromkeys(range(len(last.run)), (last.to, last.meta))
            last.heads[len(last.run)] = to, meta  # by place, so that an interrupted sender shifts no head
        self._open_free_bytes -= size
        self._data_bytes += len(body)
        self._data_count += 1
        last.run.append(body)

    def _open_run(self, kind: int, to: str, body: bytes, meta: Mapping[int, Any] | None, size: int) -> None:
        self.put(first := QueuedEnvelope(kind, to, 0, body, 0.0, meta))
        self._open_free_bytes = min(_RUN_BYTES_MAX[kind], self.limits.frame_bytes_max) - size
        self._open = first

    def adopt(self, former: "ClientSendQueue") -> bool:
        """Put the unsent messages of a lost former connection at the head. Return whether there were any."""
        unsent = former.clear()
        position = 1 if self._chunks.offset and not self._paced.entries else 0  # a transfer in progress stays first
        for each in reversed(unsent):
            self._data.insert(position, each)
            self._data_count += len(each.run)
            self._data_bytes += sum(map(len, each.run))
            self.has_one_way |= each.kind in _ONE_WAY_KINDS
        self.accept_notes(self._keeps_notes)
        return bool(unsent)

    def wake_all(self) -> None:
        """Wake every waiting sender."""
        self._wake(len(self.waiters))

    def ready(self, credit: ConnectionCredit) -> bool:
        """Return whether a frame may be sent now."""
        if self._paced.entries and not credit.spent:
            return True
        return bool(self._control) or (bool(self._data) and not credit.spent and not self._is_stalled())

    def next_batch(self, credit: ConnectionCredit, now: float) -> bytes | Frames | None:
        """Return the next frame to send, or None. Charge the frame to `credit` if its messages need credit."""
        frame: bytes | Frames | None
        if self._control:
            frame = self._batch(self._control, now)
            # A signal is true while it has waiters. `not self` means that both queues are empty.
            if self.space_freed and not self:
                self.space_freed.fire()
            return frame or self.next_batch(credit, now)
        if self._paced.entries or (self._data and len(self._data[0].body) > _BATCH_BYTES_MAX and self.sample_window):
            if credit.spent or self.is_throttled:
                return None
            if (may_pass := self._move_paced(now)) or self._paced.entries:
                return self._next_with_pacing(credit, now, may_pass)
        if not self._data or credit.spent or self._is_stalled():
            return None
        if len(self._data[0].body) > self.limits.frame_bytes_max:
            frame = self._next_chunk(self._data, credit, now)
        elif not self._latest or (window := self._window_of_latest(now)) is None:
            frame = self._batch(self._data, now, credit)
        elif window.chunk_bytes:
            frame = self._batch(self._data, now, credit)
            window.on_sent(len(frame or b""))
        else:
            self.resumes_at = self.resumes_at or now + window.poll_s
            return None
        if not self._data or not self.full:
            self._wake(max(0, _WAITING_MAX - self._data_count))
        return frame or self.next_batch(credit, now)

    def on_lost(self) -> None:
        """Keep only the unsent calls, casts and events. All other messages belong to the lost connection."""
        self.one_way_settled = self.one_way_sent
        self._keeps_notes = True
        self._control.clear()
        self._data = collections.deque(each for each in self._unsent() if each.kind in _OPENING_KINDS)
        self._paced = _PacedQueue()
        self._data_count = sum(len(each.run) for each in self._data)
        self._data_bytes = sum(len(body) for each in self._data for body in each.run)
        self.wake_all()

    def clear(self) -> list[QueuedEnvelope]:
        """Empty both queues. Return the envelopes that have waited for credit."""
        self.one_way_settled = self.one_way_sent
        unsent = list(self._unsent())
        self._paced = _PacedQueue()
        self._data.clear()
        self._control.clear()
        self._latest.clear()
        self._chunks.offset = 0
        self._data_count = self._data_bytes = 0
        self._open = None
        self.wake_all()
        return unsent

    def _window_of_latest(self, now: float) -> PathWindow | None:
        """Return the link's window if the first message has `latest=`."""
        sample = self.sample_latest_window
        return sample(now) if sample is not None and LATEST in (self._data[0].meta or ()) else None

    def _is_stalled(self) -> bool:
        return self.is_throttled or (
            len(self._data[0].body) > self.limits.frame_bytes_max and not self._chunks.may_write
        )

    def _unsent(self) -> Iterator[QueuedEnvelope]:
        return itertools.chain(self._paced.entries, self._data)

    def _is_paced(self, message: QueuedEnvelope, now: float) -> bool:
        """Return whether a message needs pacing, and would not wait for more than the link."""
        size, paced = len(message.body), self._paced
        takes_transfers = self.limits.body_bytes_max > self.limits.frame_bytes_max
        if size <= _BATCH_BYTES_MAX or self.sample_window is None or not takes_transfers:
            return False
        if message.to.startswith(_SYSTEM):
            return False
        if size > self.limits.frame_bytes_max or (size > CHUNK_BYTES and message.kind == Kind.CALL):
            return True
        if not self._chunks.covers(paced.size + size) or (paced.large and size <= CHUNK_BYTES):
            return False
        window = self.sample_window(now)
        return window is not None and not window.has_space(size)

    def _move_paced(self, now: float) -> bool:
        """Move the first messages that are paced, or follow a paced one. Return whether the next may leave whole."""
        data, paced = self._data, self._paced
        while data:
            first = data[0]
            is_replaceable = LATEST in (first.meta or ())  # only in `_data` can a newer value replace it
            if not paced.precedes(first) and (is_replaceable or not self._is_paced(first, now)):
                return len(first.body) <= self.limits.frame_bytes_max and not (paced.entries and first.to == PING)
            if paced.full or is_replaceable or first.to == PING:
                break
            self._data_count -= len(first.run)
            self._data_bytes -= sum(map(len, first.run))
            self._open = None
            paced.append(data.popleft())
            if not self.full:
                self._wake(_WAITING_MAX - self._data_count)
        return False

    def _next_with_pacing(self, credit: ConnectionCredit, now: float, may_pass: bool) -> bytes | Frames | None:
        """Return a paced chunk, or a batch of the messages that pass it. The two get equal shares of bytes."""
        paced = self._paced.entries
        frame: bytes | Frames | None
        if may_pass and (not paced or self._passing_bytes > 0 or not self._chunks.may_write):
            frame = self._batch(self._data, now, credit)
            size = len(frame or b"")
            self._passing_bytes -= size
            if size > _BATCH_BYTES_MAX and self.sample_window and (window := self.sample_window(now)):
                window.on_sent(size)
            if not self.full:
                self._wake(_WAITING_MAX - self._data_count)
        elif len(paced[0].body) <= _BATCH_BYTES_MAX:
            frame = self._batch(paced, now, credit)
        elif self.resumes_at or not self._chunks.may_write:
            return None
        elif (window := self.sample_window(now) if self.sample_window else None) and not window.chunk_bytes:
            self.resumes_at = now + window.poll_s
            return None
        else:
            self._passing_bytes = CHUNK_BYTES if window is None else window.chunk_bytes
            frame = self._next_chunk(paced, credit, now, self._passing_bytes)
            if window is not None and isinstance(frame, tuple):
                window.on_sent(sum(map(len, frame)))
        if not self:
            self.space_freed.fire()
        return frame or self.next_batch(credit, now)

    def _ends_batch(self, message: QueuedEnvelope) -> bool:
        """Return whether a message of `_data` may need chunks, or must not pass the paced messages."""
        if len(message.body) > (_BATCH_BYTES_MAX if self.sample_window else self.limits.frame_bytes_max):
            return True
        return bool(self._paced.entries) and (message.to == PING or self._paced.precedes(message))

    def _next_chunk(
        self,
        queue: "collections.deque[QueuedEnvelope]",
        credit: ConnectionCredit,
        now: float,
        bytes_max: int = CHUNK_BYTES,
    ) -> bytes | Frames | None:
        """Return the next chunk of a queue's first message, or the frame that ends or aborts its transfer.

        Return None if the message was cancelled or has expired before its first chunk.
        """
        first, chunks = queue[0], self._chunks
        is_given_up = first.dropped or 0.0 < first.deadline_at <= now
        if not is_given_up and chunks.offset < len(first.body):
            frames = chunks.next_chunk(first.body, bytes_max)
            credit.spend(1, sum(map(len, frames)))
            self._transfers[chunks.number] = QueuedEnvelope(first.kind, first.to, first.number)
            self._transfers.pop(chunks.number - _TRANSFERS_KEPT, None)
            return frames
        if queue is self._data:
            self._data_bytes -= len(first.body)
            self._data_count -= 1
        else:
            self._paced.on_left(first)
        queue.popleft()
        # No chunk was sent, so there is no transfer to end or abort.
        if not chunks.offset:
            return None
        if is_given_up:
            frame = chunks.abort()
        else:
            frame = chunks.end(first.kind, first.to, first.number, first.left_ms(now), first.meta)
            if first.on_sent is not None:
                first.on_sent()
            self.one_way_sent += not first.number
        credit.spend(1, len(frame))
        return frame

    def _wake(self, senders: int) -> None:
        self.space_freed.fire()
        if self.waiters:
            for waiter in itertools.islice(self.waiters, senders):
                waiter.fire()

    def _batch(
        self, queue: "collections.deque[QueuedEnvelope]", now: float, credit: ConnectionCredit | None = None
    ) -> bytes | None:
        """Build one frame from the head of a queue. Return None if all entries taken were cancelled or have expired."""
        envelopes: list[bytes] = []
        count = size = 0
        pack = msgpack.Packer().pack
        self._open = None
        head, is_data = queue[0], queue is self._data
        # Only a larger body can end the batch. Beside paced messages, a body of any size can.
        plain_bytes_max = -1 if self._paced.entries else min(_BATCH_BYTES_MAX, self.limits.frame_bytes_max)
        while queue and size < _BATCH_BYTES_MAX:
            each = queue[0]
            messages = len(each.run)
            if count + messages > _ENVELOPES_MAX:
                break
            if is_data:
                body_bytes = len(each.body)
                if body_bytes > plain_bytes_max and each is not head and self._ends_batch(each):
                    break
                self._data_bytes -= body_bytes if messages == 1 else sum(map(len, each.run))
                self._data_count -= messages
            elif queue is self._paced.entries:
                if len(each.body) > _BATCH_BYTES_MAX:
                    break
                self._paced.on_left(each)
            queue.popleft()
            if self._latest and self._latest.get(series := series_of("", each.to, each.meta) or _NO_SERIES) is each:
                del self._latest[series]
            if each.dropped or (each.deadline_at and each.deadline_at <= now):
                continue
            # The remaining time is computed only now, so that the wait for credit counts against the deadline.
            left_ms = each.left_ms(now) if each.deadline_at else 0
            count += messages
            if messages == 1:
                envelopes.append(envelope(each.kind, each.to, each.number, left_ms, each.meta, each.body, pack))
                size += len(envelopes[-1])
            else:
                envelopes += (packed := each.packed_run(self._may_mix, pack))
                size += sum(map(len, packed))
            if each.on_sent is not None:
                each.on_sent()
            elif not each.number and credit is not None:  # only casts and unacknowledged events have the number 0
                self.one_way_sent += messages
        if not envelopes:
            return None
        frame = batch(envelopes)
        if credit is not None:
            credit.spend(count, len(frame))
        return frame
