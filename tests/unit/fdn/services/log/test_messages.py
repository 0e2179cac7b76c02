import msgspec
import pytest

from fdn.services.log import messages
from fdn.services.log.records import LogBatch, LogMetadata

HEAD = ["s", "u", 2, "n/1"]
NIL = msgspec.Raw(b"\xc0")


@pytest.mark.parametrize(
    ("message", "wire"),
    [
        (messages.SealLog(*HEAD, LogMetadata("s", epoch=2)), [1, *HEAD, {"name": "s", "epoch": 2}, True]),
        (messages.SealedLog(*HEAD, end=(1, 9), boot=7), [2, *HEAD, [1, 9], 7, 0, False, None, 0]),
        (
            messages.Replicate(*HEAD, round=5, after=(1, 9), commit=8, batches=[LogBatch(index=10, epoch=2, last=4)]),
            [3, *HEAD, 5, [1, 9], 8, [[10, 2, 4, 0.0, 0, b"", b""]], None, None, 0],
        ),
        (messages.Replicated(*HEAD, round=5, version=3, ends={2: 10}), [4, *HEAD, 5, 3, {2: 10}, 0]),
        (messages.LeaderRequest(stream="s", number=1, request="info", body=NIL), [5, "s", 1, "info", None, False]),
        (messages.LeaderReply(number=1, body=NIL), [6, 1, None, None]),
        (messages.LogMessageChunk(number=1, index=0, count=2, data=b"x"), [7, 1, 0, 2, b"x"]),
    ],
)
def test_a_message_has_the_specified_form_and_may_grow(message, wire):
    # A struct of 16 fields has a wide map header, also if it omits most fields. MessagePack allows both headers.
    compact = msgspec.msgpack.encode(msgspec.msgpack.decode(msgspec.msgpack.encode(message)))
    assert compact == msgspec.msgpack.encode(wire)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode([*wire, "new"]), type=messages.StreamMessage) == message
