"""Batching of the replies that a listener sends back to its diallers.

A client has no listener of its own, so it gets its replies on the connection that it dialled. A ROUTER needs about 8 us
to send one message, while the node produces a reply in 2 us. So the first reply of an idle period leaves at once, and
the further replies of the same event loop pass leave as one batch. Shortly after a burst, the first reply is batched
too. Sent alone, it would wake both ends once more, and so would each message that it causes.

A batch may find its dialler's queue full. The batch is then held, and retried with backoff until it is sent, the
dialler is gone, or `HELD_S_MAX` has passed. Meanwhile, further replies to that dialler are refused. That keeps the
order, and holds at most one batch for each dialler.

Later messages may overtake a large REPLY to a dialler on another host (`fdn.transports.paced_replies`).
"""

import asyncio
import enum
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.chunked_transfers import encode_transfer
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer, Parcel, encode_alone
from fdn.transports.wire.batch import encode_envelope, join_batch
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.transports.paced_replies import PacedReplies

__all__ = ("HELD_S_MAX", "ListenerSender", "SendOutcome")

HELD_S_MAX: Final = 30.0
_BACKOFF_S_MIN: Final = 0.002  # the first delay before a held batch is retried; it doubles
_BACKOFF_S_MAX: Final = 0.1
# Smaller than the batches of a send queue, because `answers_hwm` of them may wait for a client that does not read.
_BATCH_BYTES_MAX: Final = 16 * 1024
_BATCH_MESSAGES_MAX: Final = 128
_BURST_MESSAGES: Final = 16  # a batch of at least this many envelopes is a burst
_BURST_S: Final = 0.02  # a dialler counts as busy for this long after a burst
_BUSY_MAX: Final = 1024  # diallers that are remembered as busy
# The sender of these kinds needs to know at once whether the send succeeded. A RUN is a batch already.
_UNBATCHED_KINDS: Final = frozenset({Kind.WELCOME, Kind.REFUSED, Kind.BYE, Kind.RUN})


class SendOutcome(enum.Enum):
    """The result of an attempt to send."""

    SENT = enum.auto()
    FULL = enum.auto()  # the dialler is connected, and its queue is full
    GONE = enum.auto()  # there is no such connection


_SENT: Final = SendOutcome.SENT  # a member of an enum is slow to look up
# (routing id, batch frame, attachments)
Write = Callable[[bytes, bytes, Sequence[Buffer]], SendOutcome]


class _ReplyBuffer:
    """The pending replies to one busy dialler.

    Attributes:
        packed: The encoded envelopes that leave at the end of the loop pass.
        size: The bytes of `packed`.
        held: A frame that found the dialler's queue full, and its number of envelopes; or None.
        until: The loop time at which the held frame is dropped.
        retry_delay_s: The seconds before the next retry of the held frame.
    """

    __slots__ = ("held", "packed", "retry_delay_s", "size", "until")

    def __init__(self) -> None:
        self.packed: list[bytes] = []
        self.size = 0
        self.held: tuple[bytes, int] | None = None
        self.until = 0.0
        self.retry_delay_s = _BACKOFF_S_MIN


class ListenerSender:
    """The sending half of a listener. It names each dialler by its routing id, `source`.

    Args:
        loop: The event loop whose passes delimit the batches.
        limits: Provides `frame_bytes_max` and `body_bytes_max`.
        write: Hands one message to the network: routing id, batch frame, attachments.

    Attributes:
        refused: The number of envelopes that were refused or dropped.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits, write: Write) -> None:
        self._loop = loop
        self._limits = limits
        self._paced: dict[bytes, PacedReplies] = {}
        self._frame_bytes_max = limits.frame_bytes_max
        self._body_bytes_max = limits.body_bytes_max
        # the id of the last chunked transfer
        self._transfers = 0
        self._write = write
        # a dialler has a buffer while its replies are batched or held; without one, a reply leaves at once
        self._buffers: dict[bytes, _ReplyBuffer] = {}
        # after a burst, even a dialler's first reply is batched until this time
        self._busy_until: dict[bytes, float] = {}
        self._pass_ends = False  # `_end_pass` is scheduled
        self._closed = False
        self.refused = 0

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> SendOutcome:
        """Send one envelope, at once or at the end of this loop pass. SENT means that it was accepted.

        Args:
            takes_chunks: Whether the dialler accepts a body above the frame limit as a chunked transfer.

        Raises:
            LocalProtocolError: The envelope cannot be encoded, or does not fit into one frame.
        """
        buffer, body = self._buffers.get(source), envelope.body
        # `pop` uses the busy mark up, even if it has expired
        if buffer is None and source in self._busy_until and self._loop.time() < self._busy_until.pop(source):
            buffer = self._open_buffer(source)
        is_large = body is not None and (type(body) is Parcel or len(body) >= _BATCH_BYTES_MAX)
        if buffer is None or is_large or envelope.kind in _UNBATCHED_KINDS:
            return self._send_now(source, buffer, envelope, is_large and takes_chunks)
        packed = encode_envelope(envelope)
        if buffer.size + len(packed) > _BATCH_BYTES_MAX:
            self._flush(source, buffer)
        if buffer.held is not None:
            self.refused += 1
            return SendOutcome.FULL
        buffer.packed.append(packed)
        buffer.size += len(packed)
        if len(buffer.packed) >= _BATCH_MESSAGES_MAX:
            self._flush(source, buffer)
        return _SENT

    def pace(self, source: bytes, sample: Callable[[float], ChunkWindow | None]) -> None:
        """Send a dialler's large replies within the window that `sample` returns for a loop time."""

        def try_write(frame: bytes, attachments: Sequence[Buffer]) -> bool:
            outcome = self._write(source, frame, attachments)
            if outcome is SendOutcome.GONE:
                self.refused += paced.close()
                self._paced.pop(source, None)
            return outcome is not SendOutcome.FULL

        from fdn.transports.paced_replies import PacedReplies

        paced = self._paced[source] = PacedReplies(self._loop, self._limits, try_write, sample)

    def release(self, source: bytes) -> None:
        """Hand a dialler's large replies to the network without a window, from now on."""
        if (paced := self._paced.get(source)) is not None:
            paced.release()

    def forget(self, source: bytes) -> None:
        """Release a dialler's large replies, and drop those that its queue does not take."""
        self.release(source)
        if (paced := self._paced.pop(source, None)) is not None:
            self.refused += paced.close()

    def flush(self, source: bytes) -> None:
        """Send a dialler's pending batch before the end of the loop pass."""
        if (buffer := self._buffers.get(source)) is not None:
            self._flush(source, buffer)

    def close(self) -> None:
        """Send the envelopes that wait for the end of the pass, without retries. Idempotent."""
        if not self._closed:
            self._closed = True
            for source in list(self._paced):
                self.forget(source)
            for source, buffer in self._buffers.items():
                self._flush(source, buffer)
            self._buffers.clear()
            self._busy_until.clear()

    def _open_buffer(self, source: bytes) -> _ReplyBuffer:
        buffer = self._buffers[source] = _ReplyBuffer()
        if not self._pass_ends:
            self._pass_ends = True
            self._loop.call_soon(self._end_pass)
        return buffer

    def _send_now(self, source: bytes, buffer: _ReplyBuffer | None, envelope: Envelope, may_chunk: bool) -> SendOutcome:
        """Send an envelope in a message of its own, after the dialler's pending batch."""
        if source in self._paced:
            if envelope.kind == Kind.BYE:  # the dialler reads nothing after it
                self.release(source)
            elif may_chunk and envelope.kind == Kind.REPLY and self._paced[source].takes(len(envelope.body)):
                return self._send_paced(source, buffer, envelope)
        attachments: Sequence[Buffer]
        if may_chunk and len(envelope.body) > self._body_bytes_max:  # as one message, which is sent whole or not at all
            self._transfers += 1
            frame, attachments = encode_transfer(self._transfers, envelope, self._body_bytes_max)
        else:
            frame, attachments = encode_alone(envelope, self._frame_bytes_max)
        outcome = _SENT
        if buffer is not None:
            outcome = self._flush(source, buffer)
        if outcome is _SENT:
            outcome = self._write(source, frame, attachments)
        if outcome is not _SENT:
            self.refused += 1
        # the first reply has left alone; the empty buffer batches the further replies of this pass
        elif buffer is None and not self._closed:
            self._open_buffer(source)
        return outcome

    def _send_paced(self, source: bytes, buffer: _ReplyBuffer | None, reply: Envelope) -> SendOutcome:
        """Begin the transfer of a large reply, after the dialler's pending batch."""
        outcome = _SENT if buffer is None else self._flush(source, buffer)
        self._transfers += 1
        if outcome is _SENT and not self._paced[source].put(self._transfers, reply):
            outcome = SendOutcome.FULL
        self.refused += outcome is not _SENT
        return outcome if source in self._paced else SendOutcome.GONE

    def _end_pass(self) -> None:
        """Flush each pending batch, and forget the diallers that got no batched reply in this loop pass."""
        self._pass_ends = False
        for source, buffer in list(self._buffers.items()):
            if buffer.packed:
                self._flush(source, buffer)
                self._pass_ends = True  # a pass that has sent replies marks the next pass as busy
            elif buffer.held is None:
                del self._buffers[source]
        if self._pass_ends:
            self._loop.call_soon(self._end_pass)

    def _flush(self, source: bytes, buffer: _ReplyBuffer) -> SendOutcome:
        """Send a dialler's pending batch. If the dialler's queue is full, hold the batch and schedule a retry."""
        if buffer.held is not None:
            return SendOutcome.FULL
        if not buffer.packed:
            return _SENT
        frame, count = join_batch(buffer.packed), len(buffer.packed)
        buffer.packed.clear()
        buffer.size = 0
        outcome = self._write(source, frame, ())
        if outcome is SendOutcome.FULL and not self._closed:
            buffer.held = frame, count
            buffer.until = self._loop.time() + HELD_S_MAX
            self._loop.call_later(buffer.retry_delay_s, self._retry, source, buffer)
        elif outcome is not _SENT:
            self.refused += count
        elif count >= _BURST_MESSAGES:
            if len(self._busy_until) >= _BUSY_MAX:
                self._busy_until.clear()
            self._busy_until[source] = self._loop.time() + _BURST_S
        return outcome

    def _retry(self, source: bytes, buffer: _ReplyBuffer) -> None:
        if self._closed or buffer.held is None:
            return
        frame, count = buffer.held
        outcome = self._write(source, frame, ())
        if outcome is SendOutcome.FULL and self._loop.time() < buffer.until:
            buffer.retry_delay_s = min(2 * buffer.retry_delay_s, _BACKOFF_S_MAX)
            self._loop.call_later(buffer.retry_delay_s, self._retry, source, buffer)
            return
        if outcome is not _SENT:
            self.refused += count
        del self._buffers[source]  # the dialler is idle, because no reply was accepted meanwhile
