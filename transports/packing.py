"""Compression of batch frames with zlib, for slow networks.

Whole batches are compressed, because small messages of one kind share far more with each other than within themselves.
The codec is zlib at its fastest level, because the standard library of every language has it.

Measured on one core, batches of 6 to 60 KB of records and source text shrink to 0.23 to 0.31 of their size. Compression
runs at 106 to 181 MB/s, and decompression at 409 MB/s or more. Random bytes take 41 MB/s and do not shrink. So
compression pays only on networks below about 1 Gbit/s. It is off by default, and skips small batches. A sender whose
batches do not shrink backs off exponentially.

Wire format: docs/spec/0001-wire.md, section 4.14.
"""

import zlib
from typing import Final

from fdn.transports.errors import MalformedBatch

__all__ = ("PACKED", "PACKED_BYTES_MAX", "PACKED_BYTES_MIN", "ZLIB", "Packer", "unpack")

ZLIB: Final = "zlib"  # the feature, in HELLO and WELCOME
PACKED: Final = 0x5A
PACKED_BYTES_MIN: Final = 1024  # smaller frames are not worth compressing
PACKED_BYTES_MAX: Final = 1024 * 1024  # limits decompression bombs: 16 MiB of zeros fit into 16 KiB, and take 30 ms
_CODEC_ZLIB: Final = 1
_HEAD_BYTES: Final = 6
_LEVEL: Final = 1
_WORTH: Final = 0.9  # a frame is sent compressed only if it shrinks to this share of its size
_PATIENCE: Final = 4  # consecutive frames that do not shrink enough, after which the sender backs off
_REST_MIN: Final = 64  # frames that the first backoff skips; it doubles
_REST_MAX: Final = 8192


class Packer:
    """Compresses the outgoing frames of one connection.

    Attributes:
        frames: The number of compressed frames.
        bytes_in: Their bytes before compression.
        bytes_out: Their bytes after compression.
    """

    def __init__(self) -> None:
        self.frames = 0
        self.bytes_in = 0
        self.bytes_out = 0
        self._futile = 0
        self._rest = 0  # frames that the current backoff still skips
        self._resting = _REST_MIN

    def pack(self, frame: bytes) -> bytes:
        """Return the compressed frame, or `frame` itself if it is too small, too large, incompressible or skipped."""
        size = len(frame)
        if not PACKED_BYTES_MIN <= size <= PACKED_BYTES_MAX:
            return frame
        if self._rest:
            self._rest -= 1
            return frame
        packed = zlib.compress(frame, _LEVEL)
        if len(packed) + _HEAD_BYTES > _WORTH * size:
            self._futile += 1
            if self._futile >= _PATIENCE:
                self._futile, self._rest = 0, self._resting
                self._resting = min(_REST_MAX, 2 * self._resting)
            return frame
        self._futile, self._resting = 0, _REST_MIN
        self.frames += 1
        self.bytes_in += size
        self.bytes_out += len(packed) + _HEAD_BYTES
        return bytes((PACKED, _CODEC_ZLIB)) + size.to_bytes(4, "big") + packed


def unpack(frame: bytes | memoryview) -> bytes:
    """Return the batch frame inside a compressed frame. Its announced size and `PACKED_BYTES_MAX` bound the output.

    Raises:
        MalformedBatch: The frame violates the specification, or announces more than `PACKED_BYTES_MAX`.
    """
    if len(frame) <= _HEAD_BYTES or frame[1] != _CODEC_ZLIB:
        raise MalformedBatch("unknown compression format", len(frame))
    size = int.from_bytes(frame[2:_HEAD_BYTES], "big")
    if size > PACKED_BYTES_MAX:
        raise MalformedBatch(f"it would unpack to {size} bytes; no more than {PACKED_BYTES_MAX} are packed", len(frame))
    decompressor = zlib.decompressobj()
    try:
        unpacked = decompressor.decompress(frame[_HEAD_BYTES:], size + 1)
    except zlib.error as error:
        raise MalformedBatch(f"it cannot be unpacked: {error}", len(frame)) from error
    if len(unpacked) != size or not decompressor.eof or decompressor.unused_data:
        raise MalformedBatch(f"it does not unpack to the {size} bytes that it says", len(frame))
    return unpacked
