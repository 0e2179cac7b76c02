import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import KeyChange, KeyValue, TxnResult
from fdn.coordination.requests.messages import (
    Answer,
    Answers,
    Changes,
    Question,
    QuestionKind,
    Questions,
    decode,
    encode,
)

ROW = KeyValue("k", b"v", 1, 2, 2)


@pytest.mark.parametrize(
    "message",
    [
        Questions((Question(1, QuestionKind.COMMAND, b"..."), Question(2, QuestionKind.LOCAL_READ, b"", 0.5))),
        Answers(
            (
                Answer(1, TxnResult(True, ((ROW,),), 2)),
                Answer(2, LogIndex(7)),
                Answer(3, None),
                Answer(4, error={"code": "x"}),
            )
        ),
        Answers((Answer(5, Changes((KeyChange(2, "k", ROW, None),), 3)),)),
    ],
)
def test_messages_come_back_as_they_were(message):
    assert decode(encode(message)) == message


@pytest.mark.parametrize("data", [b"", b"\xc0", encode(["Questions", 1]), encode(["Nonsense", []]), b"\x91" * 10_000])
def test_nonsense_is_refused(data):
    with pytest.raises(ValueError, match=r"\w"):
        decode(data)
