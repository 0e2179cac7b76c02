import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import KeyChange, KeyValue, TxnResult
from fdn.coordination.requests.messages import (
    ConsensusReply,
    ConsensusReplyBatch,
    ConsensusRequest,
    ConsensusRequestBatch,
    ConsensusRequestKind,
    KeyWatchReply,
    decode,
    encode,
)

ROW = KeyValue("k", b"v", 1, 2, 2)


@pytest.mark.parametrize(
    "message",
    [
        ConsensusRequestBatch(
            (
                ConsensusRequest(1, ConsensusRequestKind.COMMAND, b"..."),
                ConsensusRequest(2, ConsensusRequestKind.LOCAL_READ, b"", 0.5),
            )
        ),
        ConsensusReplyBatch(
            (
                ConsensusReply(1, TxnResult(True, ((ROW,),), 2)),
                ConsensusReply(2, LogIndex(7)),
                ConsensusReply(3, None),
                ConsensusReply(4, error={"code": "x"}),
            )
        ),
        ConsensusReplyBatch((ConsensusReply(5, KeyWatchReply((KeyChange(2, "k", ROW, None),), 3)),)),
    ],
)
def test_messages_come_back_as_they_were(message):
    assert decode(encode(message)) == message


@pytest.mark.parametrize("data", [b"", b"\xc0", encode(["Questions", 1]), encode(["Nonsense", []]), b"\x91" * 10_000])
def test_nonsense_is_refused(data):
    with pytest.raises(ValueError, match=r"\w"):
        decode(data)
