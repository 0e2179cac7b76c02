"""Chunking and reassembly of a client's large messages.

The chunks of one message are a *transfer*. A client sends one transfer at a time, whose only part is the encoded body.
A node sends a whole transfer in one batch, or a paced reply with one chunk in each batch.

Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

import msgpack

from fdn.client.bodies import NIL
from fdn.client.codec import Kind, Meta, ReceivedEnvelope, batch, decode, envelope
from fdn.errors import BadRequest

__all__ = ("BULK", "CHUNK_BYTES", "FEATURE", "ChunkReader", "ChunkWriter", "Frames", "PathWindow", "SizeLimits")

FEATURE: Final = "chunks"
BULK: Final = "bulk"  # the `to` field of a CREDIT that concerns transfers
_FRAME_BYTES_ASSUMED: Final = 16 * 1024 * 1024  # the frame limit of a node that states none
CHUNK_BYTES: Final = 1024 * 1024
_FIRST_ATTACHMENT: Final = {Meta.ATTACHMENTS: [0]}
# A MessagePack extension of type 3: the body is the attachment with index 0.
_BODY_IS_ATTACHED: Final = b"\xd5\x03\x00\x00"

Frames = tuple[bytes, memoryview]  # a batch and its attachment


class PathWindow(Protocol):
    """The bound on the chunks in flight to a node; see `fdn.transports.chunk_window`."""

    poll_s: float

    @property
    def chunk_bytes(self) -> int: ...

    def has_space(self, size: int) -> bool: ...

    def on_sent(self, size: int) -> None: ...


class SizeLimits:
    """The body sizes that a node accepts on one connection, as its WELCOME states them.

    Attributes:
        frame_bytes_max: The largest body that fits into one frame.
        body_bytes_max: The largest body at all, in chunks if necessary.
    """

    def __init__(self, welcome: Mapping[str, Any]) -> None:
        self.frame_bytes_max = _count(welcome.get("frame_bytes_max")) or _FRAME_BYTES_ASSUMED
        self.body_bytes_max = max(self.frame_bytes_max, _count(welcome.get("body_bytes_max")))

    def refusal(self, size: int, channel: str) -> BadRequest:
        """Return the error for a body above `body_bytes_max`."""
        return BadRequest(
            f"a body of {size} bytes exceeds {self.body_bytes_max}, "
            "the most that this client's node takes on this channel",
            hint="split the value, or keep it in a blob or a file and store its name"
            if channel == "coordination"
            else "send it in parts, as a stream (items=), or raise data.body_bytes_max on every node",
        )


class ChunkWriter:
    """Splits the large bodies of one connection into chunks, within the node's credit for transfers.

    Attributes:
        number: The number of the newest transfer.
        offset: The bytes of the open transfer that have been sent; 0 if no transfer is open.
    """

    def __init__(self, welcome: Mapping[str, Any]) -> None:
        self.number = 0
        self.offset = 0
        self._chunk_bytes = min(CHUNK_BYTES, SizeLimits(welcome).frame_bytes_max)
        self._granted = _count(welcome.get("bulk"))  # the total bytes of the transfers that may begin; 0 is no limit
        self._begun = 0

    @property
    def may_write(self) -> bool:
        """Whether a transfer is open, or the credit allows a new one."""
        return bool(self.offset) or not self._granted or self._begun < self._granted

    def covers(self, size: int) -> bool:
        """Return whether further transfers of `size` bytes in all need no further credit."""
        return not self._granted or self._begun + size <= self._granted

    def grant(self, total: int) -> None:
        """Raise the credit to `total`, the cumulative bytes of the transfers that may begin."""
        # 0 means no limit, and stays 0.
        self._granted = self._granted and max(self._granted, total)

    def next_chunk(self, body: bytes, bytes_max: int = CHUNK_BYTES) -> Frames:
        """Return the next chunk of a body. The first chunk begins a transfer."""
        if not self.offset:
            self.number += 1
            self._begun += len(body)
        view = memoryview(body)[self.offset : self.offset + min(self._chunk_bytes, bytes_max)]
        # The transfer's size, the part's index, the part's size, and the chunk's offset in the part.
        head = msgpack.packb((len(body), 0, len(body), self.offset))
        self.offset += len(view)
        return batch([envelope(Kind.CHUNK, "", self.number, 0, _FIRST_ATTACHMENT, head)]), view

    def end(self, kind: int, to: str, number: int, deadline_ms: int, meta: Mapping[int, Any] | None) -> bytes:
        """Return the frame that completes the transfer. It carries the message's envelope without the body."""
        message = envelope(kind, to, number, deadline_ms, {**(meta or {}), **_FIRST_ATTACHMENT}, _BODY_IS_ATTACHED)
        return self._close(msgpack.packb(message))

    def abort(self) -> bytes:
        """Return the frame that aborts the transfer."""
        return self._close(NIL)

    def _close(self, body: bytes) -> bytes:
        self.offset = 0
        return batch([envelope(Kind.CHUNK, "", self.number, 0, None, body)])


class ChunkReader:
    """Reassembles the transfers that a node sends on one connection."""

    def __init__(self) -> None:
        # by the number of an open transfer, its chunks and their attachments
        self._open: dict[int, tuple[list[ReceivedEnvelope], list[bytes]]] = {}

    def on_batch(self, envelopes: Sequence[ReceivedEnvelope], attachments: Sequence[bytes]) -> list[ReceivedEnvelope]:
        """Take a batch of one transfer. Return the message that it completes, or nothing."""
        number = envelopes[0].id
        chunks, data = self._open.setdefault(number, ([], []))
        chunks += envelopes
        data += attachments
        # Only the end of a transfer has no attachment.
        return _reassembled(*self._open.pop(number)) if len(envelopes) > len(attachments) else []


def _reassembled(chunks: Sequence[ReceivedEnvelope], attachments: Sequence[bytes]) -> list[ReceivedEnvelope]:
    """Return the message of a whole transfer, or nothing if the transfer is aborted or malformed."""
    *data_chunks, end = chunks
    parts: dict[int, list[bytes]] = {}
    for chunk, data in zip(data_chunks, attachments, strict=False):
        match chunk.body:
            case [_, int(part), _, _]:
                parts.setdefault(part, []).append(data)
    if type(end.body) is not bytes or not len(data_chunks) == len(attachments) == sum(map(len, parts.values())):
        return []
    return decode(batch([end.body]), [b"".join(each) for each in parts.values()])


def _count(value: object) -> int:
    return value if type(value) is int and value > 0 else 0
