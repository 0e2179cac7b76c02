"""Chunking and reassembly of a client's messages that exceed one frame.

The chunks of one message are a *transfer*. A client sends one transfer at a time, whose only part is the encoded body.
A node sends a whole transfer in one batch. Wire format: `docs/spec/0001-wire.md`, section 4.12.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgpack

from fdn.client.codec import Kind, Meta, ReceivedEnvelope, batch, decode, envelope
from fdn.errors import BadRequest

__all__ = ("BULK", "FEATURE", "ChunkWriter", "Frames", "SizeLimits", "reassembled")

FEATURE: Final = "chunks"
BULK: Final = "bulk"  # the `to` field of a CREDIT that concerns transfers
_FRAME_BYTES_ASSUMED: Final = 16 * 1024 * 1024  # the frame limit of a node that states none
_CHUNK_BYTES: Final = 1024 * 1024
_FIRST_ATTACHMENT: Final = {Meta.ATTACHMENTS: [0]}
# A MessagePack extension of type 3: the body is the attachment with index 0.
_BODY_IS_ATTACHED: Final = b"\xd5\x03\x00\x00"
_NIL: Final = b"\xc0"

Frames = tuple[bytes, memoryview]  # a batch and its attachment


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
        self._chunk_bytes = min(_CHUNK_BYTES, SizeLimits(welcome).frame_bytes_max)
        self._granted = _count(welcome.get("bulk"))  # the total bytes of the transfers that may begin; 0 is no limit
        self._begun = 0

    @property
    def may_write(self) -> bool:
        """Whether a transfer is open, or the credit allows a new one."""
        return bool(self.offset) or not self._granted or self._begun < self._granted

    def grant(self, total: int) -> None:
        """Raise the credit to `total`, the cumulative bytes of the transfers that may begin."""
        # 0 means no limit, and stays 0.
        self._granted = self._granted and max(self._granted, total)

    def next_chunk(self, body: bytes) -> Frames:
        """Return the next chunk of a body. The first chunk begins a transfer."""
        if not self.offset:
            self.number += 1
            self._begun += len(body)
        view = memoryview(body)[self.offset : self.offset + self._chunk_bytes]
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
        return self._close(_NIL)

    def _close(self, body: bytes) -> bytes:
        self.offset = 0
        return batch([envelope(Kind.CHUNK, "", self.number, 0, None, body)])


def reassembled(chunks: Sequence[ReceivedEnvelope], attachments: Sequence[bytes]) -> list[ReceivedEnvelope]:
    """Return the message of a batch that holds one whole transfer, or nothing if the batch is malformed."""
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
