"""The large replies to one dialler on another host. They leave in chunks, so that small messages pass between them.

`TransferScheduler` cuts the chunks, and a `ChunkWindow` paces them, as on a member's connection. Replies need no credit
and have no order. Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.chunked_transfers import TransferChunk, TransferScheduler, chunkable
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.wire.envelope import Envelope

__all__ = ("PacedReplies",)

_RETRY_S: Final = 0.05  # after a chunk has found the dialler's queue full


class PacedReplies:
    """The transfers of replies on one connection of a listener.

    Args:
        try_write: Hands a chunk to the network. It returns False if the dialler's queue is full.
        sample: Returns the connection's window at a loop time, or None if the system does not report its figures.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: Limits,
        try_write: Callable[[bytes, Sequence[Buffer]], bool],
        sample: Callable[[float], ChunkWindow | None],
    ) -> None:
        self._loop = loop
        self._limits = limits
        self._try_write = try_write
        self._sample = sample
        self._transfers = TransferScheduler(limits)
        self._transfers.grant(0)  # no limit
        self._held: TransferChunk | None = None  # the chunk that has found the dialler's queue full
        self._timer: asyncio.TimerHandle | None = None

    def takes(self, size: int) -> bool:
        """Return whether a reply leaves in chunks: it is large, or it is medium and would overfill the window."""
        if size > self._limits.chunk_bytes:
            return True
        if size <= self._limits.batch_bytes_max or (window := self._sample(self._loop.time())) is None:
            return False
        if not window.has_space(size) and self._transfers.takes_medium(size):
            return True
        window.on_sent(size)
        return False

    def put(self, transfer_id: int, reply: Envelope) -> bool:
        """Begin to send a reply. Return False if the waiting replies would exceed `answers_bytes_max`."""
        if 0 < self._transfers.queued_bytes > self._limits.answers_bytes_max - len(reply.body):
            return False
        owned = owned_parcel(reply.body) if type(reply.body) is Parcel else reply.body
        body = chunkable(owned, self._limits.chunk_bytes)
        self._transfers.next_id = transfer_id
        envelope = Envelope(reply.kind, reply.to, reply.id, reply.deadline_ms, reply.meta, body)
        self._transfers.put(envelope, deadline_at=0.0, on_expired=None, is_reply=True)
        self._send()
        return True

    def release(self) -> None:
        """Hand all chunks to the network at once, and pace no later reply."""
        self._sample = lambda now: None
        self._send()

    def close(self) -> int:
        """Drop the waiting replies, and return their number."""
        if self._timer is not None:
            self._timer.cancel()
        self._held = None
        return self._transfers.clear()

    def _send(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        while self._held or self._transfers:
            window = self._sample(self._loop.time())
            if window is not None and not window.chunk_bytes:
                self._timer = self._loop.call_later(window.poll_s, self._send)
                return
            bytes_max = self._limits.chunk_bytes if window is None else window.chunk_bytes
            # `bulk_bytes_per_s` concerns only members, so each chunk is due.
            chunk = self._held or self._transfers.next_chunk(self._transfers.resumes_at, 0, bytes_max=bytes_max)
            assert chunk is not None
            if not self._try_write(chunk.frame, chunk.attachments):
                self._held = chunk
                self._timer = self._loop.call_later(_RETRY_S, self._send)
                return
            self._held = None
            if chunk.done is not None:
                self._transfers.ended(chunk.done.id)  # forgets it, because a dialler refuses no reply
            if window is not None:
                window.on_sent(len(chunk.frame) + sum(map(len, chunk.attachments)))
