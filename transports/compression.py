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

__all__ = ("COMPRESSED_MARK", "COMPRESS_BYTES_MAX", "COMPRESS_BYTES_MIN", "FrameCompressor", "decompress_frame")

COMPRESSED_MARK: Final = 0x5A
COMPRESS_BYTES_MIN: Final = 1024  # smaller frames are not worth compressing
COMPRESS_BYTES_MAX: Final = 1024 * 1024  # limits decompression bombs: 16 MiB of zeros fit into 16 KiB, and take 30 ms
_CODEC_ZLIB: Final = 1
_HEAD_BYTES: Final = 6
_LEVEL: Final = 1
_RATIO_MAX: Final = 0.9  # a frame is sent compressed only if it shrinks to this share of its size
_FAILURES_MAX: Final = 4  # consecutive frames that do not shrink enough, after which the sender backs off
_SKIP_FRAMES_MIN: Final = 64  # frames that the first backoff skips; it doubles
_SKIP_FRAMES_MAX: Final = 8192


class FrameCompressor:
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
        self._failures = 0
        self._skip_left = 0  # frames that the current backoff still skips
        self._next_skip = _SKIP_FRAMES_MIN

    def compress(self, frame: bytes) -> bytes:
        """Return the compressed frame, or `frame` itself if it is too small, too large, incompressible or skipped."""
        size = len(frame)
        if not COMPRESS_BYTES_MIN <= size <= COMPRESS_BYTES_MAX:
            return frame
        if self._skip_left:
            self._skip_left -= 1
            return frame
        compressed = zlib.compress(frame, _LEVEL)
        if len(compressed) + _HEAD_BYTES > _RATIO_MAX * size:
            self._failures += 1
            if self._failures >= _FAILURES_MAX:
                self._failures, self._skip_left = 0, self._next_skip
                self._next_skip = min(_SKIP_FRAMES_MAX, 2 * self._next_skip)
            return frame
        self._failures, self._next_skip = 0, _SKIP_FRAMES_MIN
        self.frames += 1
        self.bytes_in += size
        self.bytes_out += len(compressed) + _HEAD_BYTES
        return bytes((COMPRESSED_MARK, _CODEC_ZLIB)) + size.to_bytes(4, "big") + compressed


def decompress_frame(frame: bytes | memoryview) -> bytes:
    """Return the batch frame inside a compressed frame. Its announced size and `COMPRESS_BYTES_MAX` bound the output.

    Raises:
        MalformedBatch: The frame violates the specification, or announces more than `COMPRESS_BYTES_MAX`.
    """
    if len(frame) <= _HEAD_BYTES or frame[1] != _CODEC_ZLIB:
        raise MalformedBatch("unknown compression format", len(frame))
    size = int.from_bytes(frame[2:_HEAD_BYTES], "big")
    if size > COMPRESS_BYTES_MAX:
        raise MalformedBatch(
            f"it would unpack to {size} bytes; no more than {COMPRESS_BYTES_MAX} are packed", len(frame)
        )
    decompressor = zlib.decompressobj()
    try:
        decompressed = decompressor.decompress(frame[_HEAD_BYTES:], size + 1)
    except zlib.error as error:
        raise MalformedBatch(f"it cannot be unpacked: {error}", len(frame)) from error
    if len(decompressed) != size or not decompressor.eof or decompressor.unused_data:
        raise MalformedBatch(f"it does not unpack to the {size} bytes that it says", len(frame))
    return decompressed
