import msgspec
import pytest

from fdn.runtime.bulk.messages import (
    BULK_CHUNK_BYTES_MAX,
    DIGEST_BYTES,
    Ack,
    BulkChunk,
    Refuse,
    RefuseCode,
    decode,
    encode,
)
from fdn.topologies.errors import RemoteProtocolError

PIECE = BulkChunk(7, "fdn.records", 3, 0, b"abc", b"d" * DIGEST_BYTES)


@pytest.mark.parametrize("message", [PIECE, Ack(7, 3), Refuse(7, RefuseCode.BUSY)])
def test_messages_round_trip(message):
    assert decode(encode(message)) == message
    assert decode(msgspec.Raw(encode(message))) == message


def test_the_wire_bytes_of_a_chunk():
    """The protocol of docs/spec/0002-members.md, section 4.9."""
    assert encode(BulkChunk(1, "fdn.swim", 9, 0, b"ab")).hex(" ") == (
        "97 a5 50 69 65 63 65 01 a8 66 64 6e 2e 73 77 69 6d 09 00 c4 02 61 62 c4 00"
    )


def test_a_later_version_may_append_and_name_further_codes():
    packed = msgspec.msgpack.encode(["Refuse", 7, "out_of_sorts", "and more"])
    assert decode(packed) == Refuse(7, "out_of_sorts")


@pytest.mark.parametrize(
    "said",
    [
        None,
        [],
        ["Piece"],
        ["Shout", 1],
        ["Ack", -1, 0],
        ["Ack", 1, -1],
        ["Ack", 1, 2**53 + 1],
        ["Piece", 1, "fdn.swim", 0, 0, b""],
        ["Piece", 1, "fdn.swim", 9, 0, b""],
        ["Piece", 1, "", 9, 0, b"a"],
        ["Piece", 1, "p" * 65, 9, 0, b"a"],
        ["Piece", 1, "fdn.swim", 10**6, 0, bytes(BULK_CHUNK_BYTES_MAX + 1)],
        ["Piece", 1, "fdn.swim", 9, 0, b"a", bytes(DIGEST_BYTES + 1)],
        ["Refuse", 1, "x" * 65],
    ],
)
def test_a_message_past_the_limits_is_refused(said):
    with pytest.raises(RemoteProtocolError, match="no bulk message"):
        decode(msgspec.msgpack.encode(said))


@pytest.mark.parametrize("data", [b"", b"\xc1", encode(PIECE)[:-1], b"\x91" * 5000 + b"\xc0"])
def test_garbage_is_no_message(data):
    with pytest.raises(RemoteProtocolError, match="no bulk message"):
        decode(data)
