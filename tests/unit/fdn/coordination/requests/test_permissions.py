from typing import Any

import msgspec
import pytest

from fdn.consensus.claims import ClaimKind, Enter, Leave, Push, Resize
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import (
    Add,
    Compare,
    Delete,
    Do,
    Get,
    Guard,
    OpenSession,
    Operator,
    Property,
    Put,
    Txn,
)
from fdn.coordination.requests.messages import CopyFor, LineFor, Question, QuestionKind, WatchFor, WatchSet
from fdn.coordination.requests.permissions import objection
from fdn.errors import Denied, Error
from fdn.keys.acts import acts_of

TXN = Txn(
    (Compare("a", Property.VERSION, Operator.EQUAL, 0),),
    (Put("b", b""), Delete("c/d", True)),
    (Get("e"), Add("f")),
    (Guard(ClaimKind.LOCK, "nightly", 1),),
)
OF_TXN = [("read", "a"), ("write", "b"), ("write", "c/>"), ("read", "e"), ("write", "f"), ("hold", "lock/nightly")]


@pytest.mark.parametrize(
    ("about", "body", "acts"),
    [
        (QuestionKind.READ, Get("a/b"), [("read", "a/b")]),
        (QuestionKind.LOCAL_READ, Get("a/b", True), [("read", "a/>")]),
        (QuestionKind.WATCH, WatchFor("a/", True, 0, 1.0), [("read", "a/>")]),
        (
            QuestionKind.WATCH,
            WatchFor("a", False, 0, 0.0, WatchSet(("b",), ("c/",), 1.0)),
            [("read", "a"), ("read", "b"), ("read", "c/>")],
        ),
        (QuestionKind.COPY, CopyFor(7), [("read", ">")]),
        (QuestionKind.LINE, LineFor(ClaimKind.QUEUE, ""), [("hold", "queue/>")]),
        (QuestionKind.RENEW, 7, []),
        (QuestionKind.COMMAND, OpenSession("n1", 1.0), []),
        (QuestionKind.COMMAND, Do(LogIndex(1), 1, 0, TXN), OF_TXN),
        (QuestionKind.COMMAND, Do(LogIndex(1), 1, 0, Enter(ClaimKind.ELECTION, "chief")), [("hold", "election/chief")]),
        (QuestionKind.COMMAND, Do(LogIndex(1), 1, 0, Leave(ClaimKind.BARRIER, "gate", 1)), [("hold", "barrier/gate")]),
        (QuestionKind.COMMAND, Do(LogIndex(1), 1, 0, Push("jobs", b"")), [("hold", "queue/jobs")]),
        (QuestionKind.COMMAND, Do(LogIndex(1), 1, 0, Resize("db", 3)), [("hold", "semaphore/db")]),
        (QuestionKind.COMMAND, "no command", []),
    ],
)
def test_what_a_question_does(about: QuestionKind, body: Any, acts: list[tuple[str, str]]):
    question = Question(1, about, msgspec.msgpack.encode(body))
    asked: list[tuple[str, str]] = []

    def allow(*act: str) -> Error | None:
        asked.append(act)  # type: ignore[arg-type]
        return None

    assert objection(question, allow) is None
    assert asked == acts
    denied = Denied("no")
    assert objection(question, lambda act, what: denied) is (denied if acts else None)


@pytest.mark.parametrize(
    ("read", "further"),
    [(Get("fdn.ttl/a"), []), (Get("fdn.ttl/b"), ["fdn.ttl/b"]), (Get("fdn.ttl/a", True), ["fdn.ttl/>"])],
)
def test_the_right_to_compare_a_key_covers_its_expiry(read: Get, further: list[str]):
    acts: list[tuple[str, ...]] = []
    command = msgspec.msgpack.encode(Do(1, 1, 0, Txn(TXN.when, (read,))))
    objection(Question(1, QuestionKind.COMMAND, command), lambda *act: acts.append(act))
    request = {"when": [{"key": "a"}], "then": [{"op": "get", "key": read.key, "prefix": read.prefix}]}
    assert acts == list(acts_of("fdn.kv.txn", request)) == [("read", key) for key in ("a", *further)]
