"""Chunked sending of large messages on one connection, so that small messages do not wait behind a large one.

A message whose payload is larger than `chunk_bytes` is a *transfer*: its parts go as CHUNK envelopes of at most that
size, each a ZeroMQ message of its own, and the message itself goes last, when the receiver has everything else. Between
two pieces whatever else the connection has to send may pass. Pieces are views of the message's parts.

A few transfers are under way at once. The next piece is of the one that has the least left, counted less with a higher
priority, so that a smaller one is not held up by a huge one, and equal ones are whole one after the other; every fourth
piece is of the oldest, so that none starves. `order.py` says which messages must wait for a transfer. Through shared
memory, the oldest transfers leave whole, several in one message.

The receiver limits the octets that may be begun with a window, which it opens as it consumes messages. The window is
separate from the connection's credit, so that a handler which is slow with large messages holds up no small ones.

Pure: no clock, no socket; `Outbox` drives it. Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from fdn.transports.borrowed import piece_of
from fdn.transports.detours import DETOUR_BYTES_MIN
from fdn.transports.errors import LocalProtocolError
from fdn.transports.limits import Limits
from fdn.transports.order import OnExpired, Ordered, OrderKeys, SendOrder, SendRank
from fdn.transports.parcel import Body, Buffer, Parcel, lay_out
from fdn.transports.wire.batch import META_BYTES_MAX, encode_batch, encode_envelope, join_batch
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("Bulk", "Transfer", "TransferChunk", "chunkable", "encode_transfer", "is_bulk")

_PRIORITY_MAX: Final = 4
_ENDED_MAX: Final = 256  # transfers that are remembered
_OLDEST_TURN: Final = 4  # every nth piece belongs to the oldest transfer
_NO_LIMIT: Final = 1 << 63
_encode = msgspec.msgpack.Encoder().encode
_ATTACHMENTS: Final = int(MetaKey.ATTACHMENTS)
_CHUNK: Final = int(Kind.CHUNK)
_GROUP_BYTES_MAX: Final = 13 * 2**19  # larger groups gain little, and one kept view holds its whole group
_UNGROUPED_TRANSFERS: Final = 24  # after a small message, because groups would delay the next one
_GROUPED_BODY_BYTES_MAX: Final = 4096  # bodies travel in the batch frame, which the receiver limits


def is_bulk(parcel: Parcel, chunk_bytes: int) -> bool:
    """Whether a payload goes in pieces: it has a part that is larger than one, or is larger than two."""
    size = len(parcel)
    return size > chunk_bytes and (
        size > 2 * chunk_bytes or max(map(len, (parcel.body, *parcel.attachments))) > chunk_bytes
    )


class Transfer(Ordered):
    """One message that goes in pieces. Its `envelope` is laid out, and its `size` counts its parts.

    Attributes:
        after: The batch of small messages that has to leave before its end does: they may share an order key.
        is_clear: Whether the ranked messages that must precede its end have left.
        sent: Octets of its parts that have left.
        part: The index of the part with the next piece.
        offset: The start of the next piece in that part.
    """

    __slots__ = ("after", "id", "is_answer", "is_clear", "offset", "part", "parts", "sent", "weight")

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
        self.is_answer = False
        self.sent = 0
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
        done: The last transfer that this ends, or None.
        failure: Why its message cannot be encoded, if so: it is given up.
        envelopes: Their number; two for each transfer that is staged whole.
    """

    frame: bytes
    attachments: Sequence[Buffer]
    done: Transfer | None = None
    failure: str = ""
    envelopes: int = 1


class Bulk:
    """The transfers of one connection.

    Args:
        limits: Its bounds.

    Attributes:
        full: Whether a sender should wait before it adds another.
        queued_bytes: Octets that have not left.
        expired: Transfers whose deadline passed.
        next_id: The number of the next transfer.
        order: The lines of the transfers, and of the small messages behind them.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._active: list[Transfer] = []
        self._waiting: deque[Transfer] = deque()
        self._aborted: deque[int] = deque()  # begun, and given up: the receiver has to be told
        self._ended: dict[int, Envelope] = {}  # without their payloads
        self.next_id = 1
        self._turns = 0  # pieces that were picked
        self._granted = 0  # octets that may be begun, in all; 0 until it is known
        self._begun = 0
        self._allowance = 0  # octets of small messages that go before the next piece
        self._ungrouped = 0  # transfers that must still leave singly
        self._resumes_at = 0.0  # pacing: when the next piece may leave
        self._s_per_byte = 0.0 if limits.bulk_bytes_per_s == float("inf") else 1 / limits.bulk_bytes_per_s
        self.full = False
        self.queued_bytes = 0
        self.queued_answers_bytes = 0
        self.expired = 0
        self.order = SendOrder()

    def __len__(self) -> int:
        """Return the number of open transfers, including aborted ones that the receiver has not been told about."""
        return len(self._active) + len(self._waiting) + len(self._aborted)

    def __iter__(self) -> Iterator[Transfer]:
        return iter((*self._active, *self._waiting))

    @property
    def is_due(self) -> bool:
        """Whether it is the turn of a piece although small messages wait: they had as many octets as the last one."""
        return self._allowance <= 0

    @property
    def resumes_at(self) -> float:
        """When the pace allows the next piece; 0.0 without one."""
        return self._resumes_at

    def on_small(self, size: int) -> None:
        """A batch of small messages has left."""
        self._allowance -= size
        self._ungrouped = _UNGROUPED_TRANSFERS

    def put(
        self,
        envelope: Envelope,
        deadline_at: float,
        on_expired: OnExpired | None,
        is_answer: bool,
        keys: OrderKeys = (),
        rank: SendRank | None = None,
    ) -> Transfer:
        """Add one. `envelope` has a `Parcel`."""
        transfer = Transfer(self.next_id, envelope, keys, deadline_at, on_expired, rank)
        self.order.add(transfer)
        self.next_id += 1
        transfer.is_answer = is_answer
        self._waiting.append(transfer)
        self.queued_bytes += transfer.size
        if is_answer:
            self.queued_answers_bytes += transfer.size
        self._see_to_full()
        return transfer

    @property
    def unbegun(self) -> Iterator[Transfer]:
        """The transfers of which no piece has left."""
        return iter(tuple(self._waiting))

    def find(self, kinds: Collection[int], message_id: int) -> Transfer | None:
        """The transfer of this message."""
        return next((each for each in self if each.envelope.id == message_id and each.envelope.kind in kinds), None)

    def by_id(self, transfer_id: int) -> Transfer | None:
        """The transfer of this number, which is under way."""
        return next((each for each in self._active if each.id == transfer_id), None)

    def ended(self, transfer_id: int) -> Envelope | None:
        """The message of a transfer that has left whole a short time ago: a refusal may come behind its end."""
        return self._ended.pop(transfer_id, None)

    def grant(self, total: int) -> None:
        """Raise the total octets that the receiver allows to be begun. A lower total is ignored.

        The first is that of the WELCOME, where 0 sets no limit.
        """
        self._granted = max(self._granted, total) if total or self._granted else _NO_LIMIT

    def drop(self, transfer: Transfer, tell: bool = True) -> None:
        """Abort a transfer. With `tell`, notify a receiver that already has pieces of it."""
        if transfer in self._active:
            self._active.remove(transfer)
            if tell:
                self._aborted.append(transfer.id)
        else:
            self._waiting.remove(transfer)
        self.order.remove(transfer)
        self._forget(transfer)

    def clear(self) -> int:
        """Drop everything, at the end of the connection. Returns how many transfers that were."""
        count = len(self._active) + len(self._waiting)
        self.order = SendOrder()
        self._active.clear()
        self._waiting.clear()
        self._aborted.clear()
        self._ended.clear()
        self.queued_bytes = self.queued_answers_bytes = 0
        self.full = False
        return count

    def ready(self, now: float, departed: int) -> bool:
        """Whether `next_piece` has something."""
        if self._aborted:
            return True
        return now >= self._resumes_at and (self._beginner() is not None or self._pick(departed) is not None)

    def expire(self, now: float) -> list[Transfer]:
        """Take out those whose deadline has passed."""
        late = [each for each in self if each.deadline_at and now >= each.deadline_at]
        for transfer in late:
            self.drop(transfer)
        self.expired += len(late)
        return late

    def next_piece(
        self, now: float, departed: int, takes_whole: Callable[[int], bool] = lambda size: False
    ) -> TransferChunk | None:
        """The next message to send, which the caller then does send; None while nothing may leave.

        Args:
            departed: How many sealed batches of small messages have left.
            takes_whole: Whether the connection will stage a message of this size.
        """
        if self._aborted:
            return TransferChunk(encode_batch((Envelope(Kind.CHUNK, "", self._aborted.popleft()),)), ())
        if now < self._resumes_at:
            return None
        if not self._s_per_byte and (group := self._next_group(now, departed, takes_whole)):
            return group
        while (beginner := self._beginner()) is not None:
            self._waiting.remove(beginner)
            self._active.append(beginner)
            self._begun += beginner.size
        transfer = self._pick(departed)
        if transfer is None:
            return None
        self._turns += 1
        if transfer.part == len(transfer.parts):
            self._active.remove(transfer)
            end, failure = self._end(transfer, now)
            return TransferChunk(join_batch((end,)), (), transfer, failure)
        size, length = len(transfer.parts[transfer.part]), self._limits.chunk_bytes
        if not transfer.offset and length < size and not self._s_per_byte and takes_whole(size + META_BYTES_MAX):
            length = size
        piece, view = self._cut(transfer, length, 0)
        self._allowance = len(view)
        if self._s_per_byte:
            self._resumes_at = max(now, self._resumes_at) + len(view) * self._s_per_byte
        self._see_to_full()
        return TransferChunk(join_batch((piece,)), (view,))

    def _next_group(self, now: float, departed: int, takes_whole: Callable[[int], bool]) -> TransferChunk | None:
        """Put the oldest transfers whole into one message, which wakes the receiver once. None: the oldest cannot."""
        group: list[Transfer] = []
        size, begun = 0, self._begun
        for transfer in chain(self._active, self._waiting):
            if transfer.sent or len(transfer.parts) != 1 or transfer.size < DETOUR_BYTES_MIN:
                break
            body_bytes = len(transfer.envelope.body)
            larger = size + transfer.size + body_bytes + 2 * META_BYTES_MAX
            if group and (larger > _GROUP_BYTES_MAX or body_bytes > _GROUPED_BODY_BYTES_MAX):
                break
            is_waiting = len(group) >= len(self._active)
            if (is_waiting and begun >= self._granted) or not transfer.may_end(departed):
                break
            if not self.order.is_first(transfer, beside=group):
                break
            group.append(transfer)
            size, begun = larger, begun + is_waiting * transfer.size
            if self._ungrouped:
                break
        if not group or not takes_whole(size):
            return None
        self._begun, self._allowance = begun, size
        self._ungrouped = max(0, self._ungrouped - 1)
        envelopes: list[bytes] = []
        views, failure = [], ""
        for index, transfer in enumerate(group):
            del (self._active or self._waiting)[0]
            piece, view = self._cut(transfer, transfer.size, index)
            end, reason = self._end(transfer, now)
            envelopes += piece, end
            views.append(view)
            failure = failure or reason
        self._see_to_full()
        return TransferChunk(join_batch(envelopes), views, group[-1], failure, len(envelopes))

    def _cut(self, transfer: Transfer, length: int, attachment: int) -> tuple[bytes, memoryview]:
        """Take the next piece, of at most `length` bytes. Return its encoded envelope and its attachment."""
        part, offset = transfer.parts[transfer.part], transfer.offset
        view = piece_of(part, offset, offset + length)
        piece = _encode_piece(transfer.id, (transfer.size, transfer.part, len(part), offset), attachment)
        length = len(view)
        transfer.offset += length
        if transfer.offset == len(part):
            transfer.part, transfer.offset = transfer.part + 1, 0
        transfer.sent += length
        self.queued_bytes -= length
        if transfer.is_answer:
            self.queued_answers_bytes -= length
        return piece, view

    def _end(self, transfer: Transfer, now: float) -> tuple[bytes, str]:
        """Return the encoded envelope that ends a transfer, and the reason if it gives the transfer up."""
        envelope = transfer.envelope
        if transfer.deadline_at:
            envelope.deadline_ms = max(1, int((transfer.deadline_at - now) * 1000))
        transfer.parts = ()
        self.order.remove(transfer)
        self._ended[transfer.id] = envelope
        if len(self._ended) > _ENDED_MAX:
            del self._ended[next(iter(self._ended))]
        inner: bytes | None = None
        failure = ""
        try:
            inner = encode_batch((envelope,))[2:]  # without the version octet and the header of the array
        except LocalProtocolError as error:
            failure = str(error)
        return encode_envelope(Envelope(_CHUNK, "", transfer.id, 0, None, inner)), failure

    def _pick(self, departed: int) -> Transfer | None:
        """Return the transfer that sends next. Its end may have to wait for earlier messages."""
        able = [each for each in self._active if each.part < len(each.parts) or each.may_end(departed)]
        if not able:
            return None
        return able[0] if self._turns % _OLDEST_TURN == 0 else min(able, key=_left)

    def _beginner(self) -> Transfer | None:
        """Return a transfer that may begin."""
        if len(self._active) >= self._limits.transfers_active_max or self._begun >= self._granted:
            return None
        return next(filter(self.order.is_first, self._waiting), None)

    def _forget(self, transfer: Transfer) -> None:
        left = transfer.size - transfer.sent
        self.queued_bytes -= left
        if transfer.is_answer:
            self.queued_answers_bytes -= left
        self._see_to_full()

    def _see_to_full(self) -> None:
        limit = self._limits.outbox_bulk_bytes_max
        if self.queued_bytes >= limit:
            self.full = True
        elif 2 * self.queued_bytes <= limit:
            self.full = False


def encode_transfer(transfer_id: int, envelope: Envelope, chunk_bytes: int) -> tuple[bytes, list[Buffer]]:
    """Return a message as one batch of its pieces and its end, and the attachments of that batch.

    Raises:
        LocalProtocolError: The envelope cannot be encoded.
    """
    fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
    laid_out, parts = lay_out(Envelope(*fields, chunkable(envelope.body, chunk_bytes)))
    total = sum(map(len, parts))
    envelopes: list[bytes] = []
    views: list[Buffer] = []
    for index, part in enumerate(parts):
        for offset in range(0, len(part) or 1, chunk_bytes):
            envelopes.append(_encode_piece(transfer_id, (total, index, len(part), offset), len(views)))
            views.append(piece_of(part, offset, offset + chunk_bytes))
    envelopes.append(encode_envelope(Envelope(_CHUNK, "", transfer_id, 0, None, encode_envelope(laid_out))))
    return join_batch(envelopes), views


def chunkable(body: bytes | Body, chunk_bytes: int) -> Parcel:
    """Return a large body in the form of a transfer, whose MessagePack fits into one chunk."""
    if isinstance(body, bytes):
        return Parcel.of_buffer(body)
    if not isinstance(body, Parcel):
        return Parcel.of_body(body)
    return body.with_body_beside() if len(body.body) > chunk_bytes else body


def _encode_piece(transfer_id: int, place: tuple[int, int, int, int], attachment: int) -> bytes:
    """Return the envelope of a piece. `place` is the total size, the part's index and size, and the offset in it."""
    meta = {_ATTACHMENTS: [attachment]}
    return encode_envelope(Envelope(_CHUNK, "", transfer_id, 0, meta, msgspec.Raw(_encode(place))))


def _left(transfer: Transfer) -> tuple[float, int]:
    return (transfer.size - transfer.sent) / transfer.weight, transfer.id
