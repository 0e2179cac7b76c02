"""Chunked sending of large messages on one connection, so that small messages do not wait behind a large one.

A message whose payload is larger than `chunk_bytes` is a *transfer*. Its parts (attachments) travel as CHUNK envelopes
of at most that size, each in its own ZeroMQ message. The transfer's *end*, which holds the message's own envelope, goes
last. Other messages of the connection may pass between two chunks. Chunks are views of the parts, not copies.
A *medium* message is larger than a batch, and at most a chunk. It may become a transfer if its link is congested.

A few transfers are active at once. The next chunk comes from the transfer with the fewest bytes left, weighted by
priority. So a small transfer does not wait for a huge one, and equal transfers finish one after the other. Every fourth
chunk comes from the oldest transfer, so that none starves. `fdn.transports.send_order` decides which messages must wait
for a transfer. Through shared memory, the oldest transfers leave whole, as a *group* in one message.

The receiver grants a *bulk window*: the total bytes of the transfers that may begin. It raises the total as it consumes
messages. The window is separate from the connection's credit, so that a handler which is slow with large messages
delays no small ones.

Pure: no clock, no socket; `SendQueue` drives it. Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from fdn.transports.buffer_ownership import slice_of
from fdn.transports.detours import DETOUR_BYTES_MIN
from fdn.transports.errors import LocalProtocolError
from fdn.transports.limits import Limits
from fdn.transports.parcel import Body, Buffer, Parcel, lay_out
from fdn.transports.send_order import OnExpired, OrderedMessage, OrderKeys, SendOrder, SendRank
from fdn.transports.wire.batch import META_BYTES_MAX, encode_batch, encode_envelope, join_batch
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("Transfer", "TransferChunk", "TransferScheduler", "chunkable", "encode_transfer", "is_bulk")

_PRIORITY_MAX: Final = 4
_ENDED_MAX: Final = 256  # finished transfers that are remembered, in case a refusal arrives late
_OLDEST_TURN: Final = 4  # every nth chunk belongs to the oldest transfer
_NO_LIMIT: Final = 1 << 63
_encode = msgspec.msgpack.Encoder().encode
_ATTACHMENTS: Final = int(MetaKey.ATTACHMENTS)
_CHUNK: Final = int(Kind.CHUNK)
_GROUP_BYTES_MAX: Final = 13 * 2**19  # larger groups gain little, and one kept view holds its whole group
# transfers that leave singly after a small message, because a group would delay the next one
_UNGROUPED_TRANSFERS: Final = 24
_GROUPED_BODY_BYTES_MAX: Final = 4096  # bodies travel in the batch frame, which the receiver limits


def is_bulk(parcel: Parcel, chunk_bytes: int) -> bool:
    """Return whether a payload needs chunking: one part exceeds a chunk, or the total exceeds two chunks."""
    size = len(parcel)
    return size > chunk_bytes and (
        size > 2 * chunk_bytes or max(map(len, (parcel.body, *parcel.attachments))) > chunk_bytes
    )


class Transfer(OrderedMessage):
    """One message that is sent in chunks. `envelope` is in its wire form, and `size` is the bytes of its parts.

    Attributes:
        after: The number of the batch of small messages that must leave before the transfer's end. They may share an
            order key.
        is_clear: Returns whether the ranked messages that must precede the transfer's end have left.
        is_reply: Whether the message is exempt from credit, as a reply is.
        sent: The bytes of its parts that have left.
        part: The index of the part with the next chunk.
        offset: The start of the next chunk in that part.
        weight: Divides the remaining bytes when the next transfer is chosen. It grows with the priority.
    """

    __slots__ = ("after", "id", "is_clear", "is_reply", "offset", "part", "parts", "sent", "weight")

    def __init__(
        self,
        transfer_id: int,
        envelope: Envelope,
        keys: OrderKeys,
        deadline_at: float,
        on_expired: OnExpired | None,
        rank: SendRank | None,
    ) -> None:
        parcel: Parcel = envelope.body
        laid_out, parts = lay_out(envelope)
        super().__init__(laid_out, len(parcel) - len(parcel.body), keys, deadline_at, on_expired, rank)
        priority = (envelope.meta or {}).get(MetaKey.PRIORITY, 0)
        self.id = transfer_id
        self.after = 0
        self.is_clear: Callable[[], bool] = lambda: True
        self.is_reply = False
        self.sent = 0
        # the weight of priority 0; weights range from 1 to 9
        usual = _PRIORITY_MAX + 1
        self.weight = usual + min(max(priority, -_PRIORITY_MAX), _PRIORITY_MAX) if type(priority) is int else usual
        self.parts = parts
        self.part = self.offset = 0

    def may_end(self, departed: int) -> bool:
        """Whether all earlier small messages with one of its keys have left."""
        return self.after <= departed and self.is_clear()


class TransferChunk(NamedTuple):
    """One ZeroMQ message of a transfer.

    Attributes:
        done: The last transfer that this message ends, or None.
        failure: The reason why an ended transfer's envelope cannot be encoded, which aborts that transfer; else empty.
        envelopes: The number of envelopes in `frame`; two for each transfer that is staged whole.
    """

    frame: bytes
    attachments: Sequence[Buffer]
    done: Transfer | None = None
    failure: str = ""
    envelopes: int = 1


class TransferScheduler:
    """The outgoing transfers of one connection, and the scheduling of their chunks.

    A transfer passes through these states:

    1. Waiting. It begins when no earlier message with one of its order keys waits, and the bulk window and
       `transfers_active_max` allow it. Its whole size then counts against the window, which it may overshoot.
    2. Active. Its chunks leave, and then its end, once `Transfer.may_end` allows that.
    3. Ended. Only its envelope is remembered, for a late refusal.

    `drop` aborts a waiting or active transfer. `_next_group` takes a transfer to its end in one step, so it must repeat
    the order and window checks of both states.

    Args:
        limits: The chunk size, the pacing, and the limits on transfers.

    Attributes:
        full: Whether a sender should wait before it adds another transfer.
        queued_bytes: The bytes that have not left.
        queued_reply_bytes: The part of `queued_bytes` that belongs to credit-exempt messages, such as replies.
        expired: The number of transfers whose deadline passed.
        order: The per-key queues of the transfers, and of the small messages behind them.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        # the transfers that have begun, oldest first; `_waiting` holds those that have not
        self._active: list[Transfer] = []
        self._waiting: deque[Transfer] = deque()
        # ids of transfers that began and were aborted; the receiver must be notified
        self._aborted: deque[int] = deque()
        # the envelopes of recently finished transfers, without their payloads, each with the time of its end
        self._ended: dict[int, tuple[Envelope, float]] = {}
        self.next_id = 1
        self._turns = 0  # chunks that were picked
        self._granted = 0  # the cumulative bulk window in bytes; 0 until the first grant
        # the cumulative bytes of the transfers that have begun; compared with `_granted`
        self._begun = 0
        self._small_bytes_due = 0  # bytes of small messages that go before the next chunk
        self._ungrouped = 0  # transfers that must still leave singly
        self.resumes_at = 0.0  # pacing: when the next chunk may leave
        # 0.0 means no pacing
        self._s_per_byte = 0.0 if limits.bulk_bytes_per_s == float("inf") else 1 / limits.bulk_bytes_per_s
        self.full = False
        self.queued_bytes = 0
        self.queued_reply_bytes = 0
        self.expired = 0
        self.order = SendOrder()

    def __len__(self) -> int:
        """Return the number of open transfers, including aborted ones whose abort has not been sent yet."""
        return len(self._active) + len(self._waiting) + len(self._aborted)

    def __iter__(self) -> Iterator[Transfer]:
        return iter((*self._active, *self._waiting))

    @property
    def is_due(self) -> bool:
        """Whether a chunk goes ahead of waiting small messages, which have sent as many bytes as the last chunk."""
        return self._small_bytes_due <= 0

    def pause_until(self, at: float) -> None:
        """Send no chunk before the time `at`."""
        self.resumes_at = max(self.resumes_at, at)

    def on_small(self, size: int) -> None:
        """Count a batch of small messages that has left."""
        self._small_bytes_due -= size
        self._ungrouped = _UNGROUPED_TRANSFERS

    def put(
        self,
        envelope: Envelope,
        deadline_at: float,
        on_expired: OnExpired | None,
        is_reply: bool,
        keys: OrderKeys = (),
        rank: SendRank | None = None,
    ) -> Transfer:
        """Queue a message as a transfer, and return the transfer. The body of `envelope` must be a `Parcel`."""
        transfer = Transfer(self.next_id, envelope, keys, deadline_at, on_expired, rank)
        self.order.add(transfer, is_medium=transfer.size <= self._limits.chunk_bytes)
        self.next_id += 1
        transfer.is_reply = is_reply
        self._waiting.append(transfer)
        self.queued_bytes += transfer.size
        if is_reply:
            self.queued_reply_bytes += transfer.size
        self._update_full()
        return transfer

    def takes_medium(self, size: int) -> bool:
        """Return whether a medium message would wait neither for the bulk window nor for the end of a large one."""
        limits = self._limits
        if self.queued_bytes + size > min(self._granted - self._begun, limits.bulk_window_bytes):
            return False
        return sum(each.size > limits.chunk_bytes for each in self) < limits.transfers_active_max

    @property
    def pending(self) -> Iterator[Transfer]:
        """The transfers that are not active yet, and so have sent no chunk."""
        return iter(tuple(self._waiting))

    def find(self, kinds: Collection[int], message_id: int) -> Transfer | None:
        """Return the transfer of the message with this id and one of these kinds, or None."""
        return next((each for each in self if each.envelope.id == message_id and each.envelope.kind in kinds), None)

    def by_id(self, transfer_id: int) -> Transfer | None:
        """Return the active transfer with this id, or None."""
        return next((each for each in self._active if each.id == transfer_id), None)

    def ended(self, transfer_id: int) -> Envelope | None:
        """Pop the envelope of a recently finished transfer, or return None.

        A refusal may arrive after the end has left.
        """
        return self._ended.pop(transfer_id)[0] if transfer_id in self._ended else None

    def departure_times(self, kind: int) -> dict[int, float]:
        """See `Connection.departure_times`."""
        times = {envelope.id: at for envelope, at in self._ended.values() if envelope.kind == kind}
        queued = (each.envelope for each in chain(self, self.order.followers))
        return times | {envelope.id: math.inf for envelope in queued if envelope.kind == kind}

    def grant(self, total: int) -> None:
        """Raise the cumulative bulk window. A lower total is ignored.

        The first grant comes from the WELCOME, where 0 sets no limit.
        """
        self._granted = max(self._granted, total) if total or self._granted else _NO_LIMIT

    def drop(self, transfer: Transfer, notify: bool = True) -> None:
        """Abort a transfer. With `notify`, notify a receiver that already has chunks of it."""
        if transfer in self._active:
            self._active.remove(transfer)
            if notify:
                self._aborted.append(transfer.id)
        else:
            self._waiting.remove(transfer)
        self.order.remove(transfer)
        self._forget(transfer)

    def clear(self) -> int:
        """Drop all transfers, because the connection has ended. Return their number."""
        count = len(self._active) + len(self._waiting)
        self.order = SendOrder()
        self._active.clear()
        self._waiting.clear()
        self._aborted.clear()
        self._ended.clear()
        self.queued_bytes = self.queued_reply_bytes = 0
        self.full = False
        return count

    def ready(self, now: float, departed: int) -> bool:
        """Return whether `next_chunk` has a message to send."""
        if self._aborted:
            return True
        return now >= self.resumes_at and (self._next_to_begin() is not None or self._pick(departed) is not None)

    def expire(self, now: float) -> list[Transfer]:
        """Drop and return the transfers whose deadline has passed."""
        late = [each for each in self if each.deadline_at and now >= each.deadline_at]
        for transfer in late:
            self.drop(transfer)
        self.expired += len(late)
        return late

    def next_chunk(
        self,
        now: float,
        departed: int,
        takes_whole: Callable[[int], bool] = lambda size: False,
        bytes_max: int = _NO_LIMIT,
    ) -> TransferChunk | None:
        """Return the next message, which the caller must then send; None while nothing may leave.

        Args:
            departed: The number of sealed batches of small messages that have left.
            takes_whole: Returns whether the connection will stage a message of this size in shared memory.
            bytes_max: Lowers `chunk_bytes` for this chunk.
        """
        if self._aborted:
            # an end without a body aborts its transfer
            return TransferChunk(encode_batch((Envelope(Kind.CHUNK, "", self._aborted.popleft()),)), ())
        if now < self.resumes_at:
            return None
        if not self._s_per_byte and (group := self._next_group(now, departed, takes_whole)):
            return group
        while (starting := self._next_to_begin()) is not None:
            self._waiting.remove(starting)
            self._active.append(starting)
            self._begun += starting.size
        transfer = self._pick(departed)
        if transfer is None:
            return None
        self._turns += 1
        # all chunks have left, so send the end
        if transfer.part == len(transfer.parts):
            self._active.remove(transfer)
            end, failure = self._end(transfer, now)
            return TransferChunk(join_batch((end,)), (), transfer, failure)
        size, length = len(transfer.parts[transfer.part]), min(self._limits.chunk_bytes, bytes_max)
        # a part that goes through shared memory leaves as one chunk
        if not transfer.offset and length < size and not self._s_per_byte and takes_whole(size + META_BYTES_MAX):
            length = size
        # 0 is the index of the chunk's attachment in its message
        chunk, view = self._cut(transfer, length, 0)
        self._small_bytes_due = len(view)
        if self._s_per_byte:
            self.resumes_at = max(now, self.resumes_at) + len(view) * self._s_per_byte
        self._update_full()
        return TransferChunk(join_batch((chunk,)), (view,))

    def _next_group(self, now: float, departed: int, takes_whole: Callable[[int], bool]) -> TransferChunk | None:
        """Put the oldest transfers whole into one message, which wakes the receiver once.

        Return None if even the oldest transfer cannot leave whole.
        """
        group: list[Transfer] = []
        size, begun = 0, self._begun
        for transfer in chain(self._active, self._waiting):
            if transfer.sent or len(transfer.parts) != 1 or transfer.size < DETOUR_BYTES_MIN:
                break
            body_bytes = len(transfer.envelope.body)
            larger = size + transfer.size + body_bytes + 2 * META_BYTES_MAX
            if group and (larger > _GROUP_BYTES_MAX or body_bytes > _GROUPED_BODY_BYTES_MAX):
                break
            # the active transfers come first; only a waiting one still has to take its bytes from the bulk window
            is_waiting = len(group) >= len(self._active)
            if (is_waiting and begun >= self._granted) or not transfer.may_end(departed):
                break
            if not self.order.is_first(transfer, beside=group):
                break
            group.append(transfer)
            size, begun = larger, begun + is_waiting * transfer.size
            # shortly after small messages, a group holds only one transfer
            if self._ungrouped:
                break
        if not group or not takes_whole(size):
            return None
        self._begun, self._small_bytes_due = begun, size
        self._ungrouped = max(0, self._ungrouped - 1)
        envelopes: list[bytes] = []
        views, failure = [], ""
        for index, transfer in enumerate(group):
            # the group is a prefix of the active transfers followed by the waiting ones
            del (self._active or self._waiting)[0]
            chunk, view = self._cut(transfer, transfer.size, index)
            end, reason = self._end(transfer, now)
            envelopes += chunk, end
            views.append(view)
            failure = failure or reason
        self._update_full()
        return TransferChunk(join_batch(envelopes), views, group[-1], failure, len(envelopes))

    def _cut(self, transfer: Transfer, length: int, attachment: int) -> tuple[bytes, memoryview]:
        """Cut the next chunk, of at most `length` bytes. Return its encoded envelope and its attachment."""
        part, offset = transfer.parts[transfer.part], transfer.offset
        view = slice_of(part, offset, offset + length)
        chunk = _encode_chunk(transfer.id, (transfer.size, transfer.part, len(part), offset), attachment)
        length = len(view)
        transfer.offset += length
        if transfer.offset == len(part):
            transfer.part, transfer.offset = transfer.part + 1, 0
        transfer.sent += length
        self.queued_bytes -= length
        if transfer.is_reply:
            self.queued_reply_bytes -= length
        return chunk, view

    def _end(self, transfer: Transfer, now: float) -> tuple[bytes, str]:
        """Return the encoded end of a transfer, and the error text if an encoding failure turns it into an abort."""
        envelope = transfer.envelope
        if transfer.deadline_at:
            # at least 1, because 0 would mean the receiver's default
            envelope.deadline_ms = max(1, int((transfer.deadline_at - now) * 1000))
        transfer.parts = ()
        self.order.remove(transfer)
        self._ended[transfer.id] = envelope, now
        if len(self._ended) > _ENDED_MAX:
            del self._ended[next(iter(self._ended))]
        inner: bytes | None = None
        failure = ""
        try:
            inner = encode_batch((envelope,))[2:]  # without the version byte and the header of the array
        except LocalProtocolError as error:
            failure = str(error)
        # an envelope is (kind, to, id, deadline_ms, meta, body); without a body, the end aborts the transfer
        return encode_envelope(Envelope(_CHUNK, "", transfer.id, 0, None, inner)), failure

    def _pick(self, departed: int) -> Transfer | None:
        """Return the transfer that sends next. Its end may have to wait for earlier messages."""
        eligible = [each for each in self._active if each.part < len(each.parts) or each.may_end(departed)]
        if not eligible:
            return None
        return eligible[0] if self._turns % _OLDEST_TURN == 0 else min(eligible, key=_weighted_bytes_left)

    def _next_to_begin(self) -> Transfer | None:
        """Return a waiting transfer that may become active, or None."""
        if len(self._active) >= self._limits.transfers_active_max or self._begun >= self._granted:
            return None
        return next(filter(self.order.is_first, self._waiting), None)

    def _forget(self, transfer: Transfer) -> None:
        left = transfer.size - transfer.sent
        self.queued_bytes -= left
        if transfer.is_reply:
            self.queued_reply_bytes -= left
        self._update_full()

    def _update_full(self) -> None:
        """Update `full` with hysteresis: set it at the limit, and clear it at half the limit."""
        limit = self._limits.outbox_bulk_bytes_max
        if self.queued_bytes >= limit:
            self.full = True
        elif 2 * self.queued_bytes <= limit:
            self.full = False


def encode_transfer(transfer_id: int, envelope: Envelope, chunk_bytes: int) -> tuple[bytes, list[Buffer]]:
    """Return a message as one batch of its chunks and its end, and the attachments of that batch.

    Raises:
        LocalProtocolError: The envelope cannot be encoded.
    """
    fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
    laid_out, parts = lay_out(Envelope(*fields, chunkable(envelope.body, chunk_bytes)))
    total = sum(map(len, parts))
    envelopes: list[bytes] = []
    views: list[Buffer] = []
    for index, part in enumerate(parts):
        # an empty part still needs one chunk
        for offset in range(0, len(part) or 1, chunk_bytes):
            envelopes.append(_encode_chunk(transfer_id, (total, index, len(part), offset), len(views)))
            views.append(slice_of(part, offset, offset + chunk_bytes))
    envelopes.append(encode_envelope(Envelope(_CHUNK, "", transfer_id, 0, None, encode_envelope(laid_out))))
    return join_batch(envelopes), views


def chunkable(body: bytes | Body, chunk_bytes: int) -> Parcel:
    """Return a large body in the form of a transfer, whose MessagePack fits into one chunk."""
    if isinstance(body, bytes):
        return Parcel.of_buffer(body)
    if not isinstance(body, Parcel):
        return Parcel.of_body(body)
    return body.with_body_beside() if len(body.body) > chunk_bytes else body


def _encode_chunk(transfer_id: int, place: tuple[int, int, int, int], attachment: int) -> bytes:
    """Return the envelope of a chunk. `place` is the total size, the part's index and size, and the offset in it."""
    meta = {_ATTACHMENTS: [attachment]}
    return encode_envelope(Envelope(_CHUNK, "", transfer_id, 0, meta, msgspec.Raw(_encode(place))))


def _weighted_bytes_left(transfer: Transfer) -> tuple[float, int]:
    return (transfer.size - transfer.sent) / transfer.weight, transfer.id
