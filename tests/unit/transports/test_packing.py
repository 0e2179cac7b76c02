import random
import zlib

import pytest

from fdn.transports.compression import (
    COMPRESS_BYTES_MAX,
    COMPRESS_BYTES_MIN,
    COMPRESSED_MARK,
    FrameCompressor,
    decompress_frame,
)
from fdn.transports.errors import MalformedBatch

TEXT = b"\x01" + b"all work and no play makes " * 1000
NOISE = random.Random(0).randbytes(5000)


def packed(data: bytes, size: int | None = None, codec: int = 1) -> bytes:
    return (
        bytes((COMPRESSED_MARK, codec)) + (len(data) if size is None else size).to_bytes(4, "big") + zlib.compress(data)
    )


def test_packed_frames_round_trip():
    packer = FrameCompressor()
    frame = packer.compress(TEXT)
    assert frame[0] == COMPRESSED_MARK
    assert len(frame) < len(TEXT) / 10
    assert decompress_frame(frame) == decompress_frame(memoryview(frame)) == TEXT
    assert (packer.frames, packer.bytes_in, packer.bytes_out) == (1, len(TEXT), len(frame))


def test_small_large_and_incompressible_frames_stay_unpacked():
    packer = FrameCompressor()
    for frame in (TEXT[: COMPRESS_BYTES_MIN - 1], TEXT * (COMPRESS_BYTES_MAX // len(TEXT) + 1), NOISE):
        assert packer.compress(frame) is frame
    assert packer.frames == 0


def test_a_sender_whose_frames_do_not_shrink_stops_trying_for_longer_each_time(monkeypatch: pytest.MonkeyPatch):
    tried: list[int] = []
    compress = zlib.compress

    def counted(data: bytes, level: int) -> bytes:
        tried.append(len(data))
        return compress(data, level)

    monkeypatch.setattr(zlib, "compress", counted)
    packer = FrameCompressor()
    rests = []
    for _ in range(3):
        while len(tried) < 4:
            packer.compress(NOISE)
        tried.clear()
        rest = 0
        while not tried:
            packer.compress(NOISE)
            rest += 1
        rests.append(rest - 1)
    assert rests == [64, 128, 256]
    while not packer.frames:
        packer.compress(TEXT)  # it finds out that they shrink now
    tried.clear()
    for _ in range(10):
        packer.compress(TEXT)
    assert len(tried) == 10


@pytest.mark.parametrize(
    "frame",
    [
        bytes((COMPRESSED_MARK,)),
        packed(TEXT)[:6],
        packed(TEXT, codec=2),
        packed(TEXT)[:-1],
        packed(TEXT) + b"x",
        packed(TEXT, len(TEXT) - 1),
        packed(TEXT, len(TEXT) + 1),
        bytes((COMPRESSED_MARK, 1)) + (100).to_bytes(4, "big") + b"no such thing",
    ],
    ids=["head", "empty", "codec", "cut", "more", "shorter", "longer", "garbage"],
)
def test_a_frame_not_packed_as_declared_is_malformed(frame: bytes):
    with pytest.raises(MalformedBatch):
        decompress_frame(frame)


@pytest.mark.long
def test_a_bomb_is_refused_before_it_goes_off():
    bomb = zlib.compress(bytes(200_000_000), 9)  # 190 KB
    head = bytes((COMPRESSED_MARK, 1))
    with pytest.raises(MalformedBatch, match="no more than 1048576 are packed"):
        decompress_frame(head + (200_000_000).to_bytes(4, "big") + bomb)
    with pytest.raises(MalformedBatch, match="does not unpack to the 1000 bytes"):
        decompress_frame(head + (1000).to_bytes(4, "big") + bomb)
