"""Reassembly of large incoming messages from their chunks. `fdn.transports.chunked_transfers` is the sending side.

A *transfer* is one message that travels in chunks. It consists of *parts*, which become the message's attachments.

An announced size is not trusted. When a transfer begins, its bytes count against a limit per peer and a total limit.
Memory is used only as bytes arrive, because an anonymous mapping has no pages before they are written. Chunks must
arrive in order and without gaps, or the transfer is dropped. A complete message counts until it is consumed.

A buffer is reused once no view of it remains. Fresh memory costs a page fault every 4 KiB, which is an eighth of the
time in which a large message arrives.

When a new transfer would exceed the total limit, transfers that barely progress are evicted. A peer that announces much
and sends nothing must not lock other peers out.

Pure: the caller provides the clock. Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

import mmap
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.transports.buffer_ownership import RECEIVED_MEMORY
from fdn.transports.errors import RemoteProtocolError
from fdn.transports.leases import Leasable
from fdn.transports.limits import Limits
from fdn.transports.parcel import Body, Buffer, Parcel, resolve_attachments
from fdn.transports.wire.batch import WIRE_VERSION, decode_batch
from fdn.transports.wire.envelope import NIL, Envelope

if TYPE_CHECKING:
    from fdn.transports.stats import AssemblyStats

__all__ = ("Assembled", "BufferPool", "Reassembly", "TransferRefusal")

# a chunk's body: the transfer's total bytes, the part's index and size, and the offset in that part
_chunk_decoder = msgspec.msgpack.Decoder(tuple[int, int, int, int])
# an end's body: the message's encoded envelope, or None if the sender has aborted the transfer
_end_decoder = msgspec.msgpack.Decoder(bytes | None)
# the header of a batch of one envelope; 0x91 is MessagePack's array of one element
_ONE_ENVELOPE: Final = bytes((WIRE_VERSION, 0x91))
# buffers are allocated in multiples of this size
_ROUNDED_BYTES: Final = 1024 * 1024
_SLOW_AGE_S_MIN: Final = 1.0  # a younger transfer never counts as slow
_SLOW_BYTES_PER_S: Final = 64 * 1024
_TOTAL_MAX: Final = 1 << 48  # a larger total is malformed, and the sum of such totals would not fit into a CREDIT


class _PartBuffer(Leasable, mmap.mmap):
    """The memory of one part, which is written again only when no view of it remains."""


RECEIVED_MEMORY.add(_PartBuffer)


class BufferPool:
    """Allocates and accounts for the memory of the chunked transfers of all peers.

    Args:
        limits: Provides `assembly_bytes_max`, the limit for all peers together, and `pooled_bytes_max`.

    Attributes:
        free_capacity: Called with the bytes by which a new transfer would exceed the limit. It frees that many, or
            returns False.
    """

    def __init__(self, limits: Limits) -> None:
        self._bytes_max = limits.assembly_bytes_max
        self._pooled_max = limits.pooled_bytes_max
        self._buffers: list[_PartBuffer] = []
        self._used = False  # since the last `trim`
        self.held_bytes = 0
        self.free_capacity: Callable[[int], bool] = lambda excess: False

    def reserve(self, size: int) -> bool:
        """Count the bytes of a new transfer. Return False if they would exceed the limit.

        A transfer of any size passes while nothing is held.
        """
        excess = self.held_bytes + size - self._bytes_max
        if self.held_bytes and excess > 0 and not self.free_capacity(excess):
            return False
        self.held_bytes += size
        return True

    def release(self, size: int) -> None:
        """Stop counting bytes that were consumed or will not arrive."""
        self.held_bytes -= size

    def buffer(self, size: int) -> memoryview:
        """Return memory for one part: an unused pooled buffer, or a new one."""
        self._used = True
        for pooled in self._buffers:
            # A buffer of more than twice the size would waste memory.
            if size <= len(pooled) <= 2 * size and not pooled.is_leased:
                return pooled.view()[:size]
        rounded = -(-size // _ROUNDED_BYTES) * _ROUNDED_BYTES
        # The mapping is anonymous, and private: a forked child keeps its content when this process reuses it.
        fresh = _PartBuffer(-1, rounded, flags=mmap.MAP_PRIVATE)
        if sum(map(len, self._buffers)) + rounded <= self._pooled_max:
            self._buffers.append(fresh)
        return fresh.view()[:size]

    def trim(self) -> None:
        """Free the pooled buffers if no buffer was requested since the previous call. Call it periodically."""
        if not self._used:
            self._buffers.clear()
        self._used = False

    @property
    def pooled_bytes(self) -> int:
        return sum(map(len, self._buffers))


class Assembled(msgspec.Struct, frozen=True):
    """A reassembled message.

    Attributes:
        size: The bytes to pass to `Reassembly.consumed` once the message has been consumed.
    """

    envelope: Envelope
    size: int


class TransferRefusal(msgspec.Struct, frozen=True):
    """The refusal of a transfer, which the caller must report to the sender."""

    transfer: int
    reason: str


class _Incoming:
    """One incoming transfer.

    Attributes:
        total: The announced bytes of the whole transfer.
        began_at: When the transfer began.
        left: The bytes of `total` that no part has announced yet.
        parts: The complete parts.
        buffer: The buffer of the current part, or None.
        filled: The bytes written to `buffer`.
    """

    __slots__ = ("began_at", "buffer", "filled", "left", "parts", "total")

    def __init__(self, total: int, began_at: float) -> None:
        self.total = self.left = total
        self.began_at = began_at
        self.parts: list[Buffer] = []
        self.buffer: memoryview | None = None
        self.filled = 0

    @property
    def arrived(self) -> int:
        """The bytes received so far."""
        return sum(map(len, self.parts)) + self.filled


class Reassembly:
    """Reassembles the chunked transfers of one peer on one connection.

    Each transfer's announced total is counted in two places, and must be returned to both exactly once:

    - The pool: `_begin` reserves the total. `consumed`, `_drop` or `close` releases it.
    - The bulk window: `_begin` adds the total to `_begun`. `consumed`, `_drop` or a refusal adds it to `_consumed`,
      from which the next grant follows. A missed path would shrink the peer's window for good.

    So the caller must pass the size of every `Assembled` to `consumed`. `close` does not release those messages.

    Args:
        pool: The memory that all peers share.
        limits: The limits on transfers, and the size of the bulk window.
        clock: Returns the time, for the rate of each transfer.

    Attributes:
        granted: The cumulative bulk credit. The peer may begin a transfer while the bytes of its earlier transfers are
            below this total.
    """

    def __init__(self, pool: BufferPool, limits: Limits, clock: Callable[[], float] = lambda: 0.0) -> None:
        self._pool = pool
        self._limits = limits
        self._clock = clock
        self._window = limits.bulk_window_bytes
        self._incoming: dict[int, _Incoming] = {}
        # cumulative bytes of transfers; refused and dropped transfers count as consumed
        self._begun = self._consumed = 0
        self._held = 0  # bytes of complete messages that are not consumed yet
        self.granted = self._window
        self._completed = self._refused = self._given_up = self._lost = self._malformed = 0

    def on_chunk(self, transfer: int, body: Body) -> Assembled | TransferRefusal | None:
        """Process one CHUNK. Return the message that it completes, the refusal of its transfer, or None.

        Args:
            body: A chunk, whose data is the one attachment, or the end of the transfer.
        """
        if type(body) is Parcel:
            return self._on_data_chunk(transfer, body)
        incoming = self._incoming.pop(transfer, None)
        if incoming is None:
            return None  # the transfer was refused, or was malformed
        try:
            message = _end_decoder.decode(body)
        except ValueError, RecursionError:
            self._drop(incoming, malformed=True)
            return None
        if message is None:
            self._given_up += 1
            self._drop(incoming)
            return None
        envelope = self._message(incoming, message)
        if envelope is None:
            self._drop(incoming, malformed=True)
            return None
        self._completed += 1
        self._held += incoming.total
        return Assembled(envelope, incoming.total)

    def consumed(self, size: int) -> int | None:
        """Release a consumed message. Return the new total to grant if a grant is due, else None."""
        self._held -= size
        self._pool.release(size)
        return self._on_consumed(size)

    def regrant(self) -> int | None:
        """Return the new total to grant if refused or dropped transfers have made a grant due, else None."""
        return self._on_consumed(0)

    def slow_transfers(self) -> list[tuple[float, int, int]]:
        """Return the transfers that barely progress, as (bytes per second, bytes held, transfer id)."""
        now = self._clock()
        paces = [
            (each.arrived / (now - each.began_at), each.total, number)
            for number, each in self._incoming.items()
            if now - each.began_at >= _SLOW_AGE_S_MIN
        ]
        return [each for each in paces if each[0] < _SLOW_BYTES_PER_S]

    def evict(self, transfer: int) -> TransferRefusal:
        """Drop a slow transfer to free its memory. Return the refusal for its sender."""
        self._refused += 1
        self._drop(self._incoming.pop(transfer))
        return TransferRefusal(transfer, "the buffer is full, and this transfer was too slow")

    def close(self) -> None:
        """Drop the incomplete transfers, because the connection has ended."""
        for incoming in self._incoming.values():
            self._pool.release(incoming.total)
        self._lost += len(self._incoming)
        self._incoming.clear()

    def stats(self) -> "AssemblyStats":
        """Return the counters of this connection."""
        from fdn.transports.stats import AssemblyStats

        return AssemblyStats(
            open=len(self._incoming),
            held_bytes=self._held + sum(each.total for each in self._incoming.values()),
            whole=self._completed,
            refused=self._refused,
            given_up=self._given_up,
            lost=self._lost,
            malformed=self._malformed,
        )

    def _on_data_chunk(self, transfer: int, chunk: Parcel) -> TransferRefusal | None:
        try:
            total, part, size, offset = _chunk_decoder.decode(chunk.body)
        except ValueError, RecursionError:
            self._malformed += 1
            return None
        incoming = self._incoming.get(transfer)
        if incoming is None:
            if (part, offset) != (0, 0) or total > _TOTAL_MAX:
                self._malformed += 1  # or the transfer was refused while this chunk was in flight
                return None
            refusal = self._begin(transfer, total)
            if refusal is not None:
                return refusal
            incoming = self._incoming[transfer]
        if not self._store_chunk(incoming, total, part, size, offset, chunk.attachments):
            del self._incoming[transfer]
            self._drop(incoming, malformed=True)
        return None

    def _begin(self, transfer: int, total: int) -> TransferRefusal | None:
        """Open a new transfer, or return its refusal if it exceeds a limit."""
        limits = self._limits
        reason = ""
        if not 0 < total <= limits.transfer_bytes_max:
            reason = f"{total} bytes at once exceed {limits.transfer_bytes_max} (data.body_bytes_max)"
        elif len(self._incoming) >= limits.transfers_max:
            reason = f"{len(self._incoming)} transfers of one peer are under way (transfers_max={limits.transfers_max})"
        elif self._begun >= self.granted:
            reason = f"{self._begun} bytes were begun where {self.granted} were granted"
        elif not self._pool.reserve(total):
            reason = (
                f"{self._pool.held_bytes} bytes of large messages wait or are under way here "
                f"(data.assembly_bytes_max={limits.assembly_bytes_max})"
            )
        # the sender counts a refused transfer against its window too; a peer's `total` may be negative
        self._begun += max(total, 0)
        if reason:
            self._refused += 1
            self._consumed += max(total, 0)
            return TransferRefusal(transfer, reason)
        self._incoming[transfer] = _Incoming(total, self._clock())
        return None

    def _store_chunk(
        self, incoming: _Incoming, total: int, part: int, size: int, offset: int, attachments: Sequence[Buffer]
    ) -> bool:
        """Store a chunk. Return False if it is not the next chunk of the transfer, or contradicts the earlier ones."""
        if len(attachments) != 1 or total != incoming.total or part != len(incoming.parts):
            return False
        data = attachments[0]
        if offset == 0 and incoming.buffer is None:
            if not 0 <= size <= incoming.left or part >= self._limits.attachments_max:
                return False
            incoming.left -= size
            if len(data) == size:  # the chunk is the whole part, so a view of the frame suffices
                incoming.parts.append(data)
                return True
            if len(data) > size:
                return False
            incoming.buffer, incoming.filled = self._pool.buffer(size), 0
        buffer = incoming.buffer
        ends = offset + len(data)
        if buffer is None or offset != incoming.filled or len(buffer) != size or ends > size or not data:
            return False
        buffer[offset:ends] = data
        incoming.filled = ends
        if ends == size:
            incoming.parts.append(buffer.toreadonly())
            incoming.buffer, incoming.filled = None, 0
        return True

    def _message(self, incoming: _Incoming, message: bytes) -> Envelope | None:
        """Return the transfer's envelope with its parts attached, or None if it is incomplete or malformed."""
        if incoming.buffer is not None or incoming.left:
            return None
        try:
            envelopes, _ = decode_batch(_ONE_ENVELOPE + message)
        except RemoteProtocolError:
            return None
        valid, _ = resolve_attachments(envelopes, incoming.parts)
        if len(valid) != 1:
            return None
        [envelope] = valid
        if envelope.body is None:
            envelope.body = NIL
        return envelope

    def _drop(self, incoming: _Incoming, malformed: bool = False) -> None:
        self._malformed += malformed
        self._pool.release(incoming.total)
        self._consumed += incoming.total

    def _on_consumed(self, size: int) -> int | None:
        """Count consumed bytes.

        Return a new total if it adds a quarter of the window, or any credit for a blocked peer.
        """
        self._consumed += size
        total = self._consumed + self._window
        if 4 * (total - self.granted) < self._window and not (self._begun >= self.granted and total > self.granted):
            return None
        if total <= self.granted:
            return None
        self.granted = total
        return total
