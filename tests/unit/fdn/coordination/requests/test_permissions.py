from typing import Any

import msgspec
import pytest

from fdn.consensus.claims import AddClaim, ClaimKind, PushItem, RemoveClaim, ResizeSemaphore
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import (
    Add,
    Compare,
    Delete,
    Get,
    Guard,
    OpenSession,
    Operator,
    Property,
    Put,
    SessionCommand,
    Txn,
)
from fdn.coordination.requests.messages import (
    CatchUpRequest,
    ConsensusRequest,
    ConsensusRequestKind,
    KeyWatchRequest,
    WaitQueueRequest,
    WatchSet,
)
from fdn.coordination.requests.permissions import denial_of
from fdn.errors import Denied, Error
from fdn.keys.request_permissions import acts_of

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
        (ConsensusRequestKind.READ, Get("a/b"), [("read", "a/b")]),
        (ConsensusRequestKind.LOCAL_READ, Get("a/b", True), [("read", "a/>")]),
        (ConsensusRequestKind.WATCH, KeyWatchRequest("a/", True, 0, 1.0), [("read", "a/>")]),
        (
            ConsensusRequestKind.WATCH,
            KeyWatchRequest("a", False, 0, 0.0, WatchSet(("b",), ("c/",), 1.0)),
            [("read", "a"), ("read", "b"), ("read", "c/>")],
        ),
        (ConsensusRequestKind.COPY, CatchUpRequest(7), [("read", ">")]),
        (ConsensusRequestKind.LINE, WaitQueueRequest(ClaimKind.QUEUE, ""), [("hold", "queue/>")]),
        (ConsensusRequestKind.RENEW, 7, []),
        (ConsensusRequestKind.COMMAND, OpenSession("n1", 1.0), []),
        (ConsensusRequestKind.COMMAND, SessionCommand(LogIndex(1), 1, 0, TXN), OF_TXN),
        (
            ConsensusRequestKind.COMMAND,
            SessionCommand(LogIndex(1), 1, 0, AddClaim(ClaimKind.ELECTION, "chief")),
            [("hold", "election/chief")],
        ),
        (
            ConsensusRequestKind.COMMAND,
            SessionCommand(LogIndex(1), 1, 0, RemoveClaim(ClaimKind.BARRIER, "gate", 1)),
            [("hold", "barrier/gate")],
        ),
        (
            ConsensusRequestKind.COMMAND,
            SessionCommand(LogIndex(1), 1, 0, PushItem("jobs", b"")),
            [("hold", "queue/jobs")],
        ),
        (
            ConsensusRequestKind.COMMAND,
            SessionCommand(LogIndex(1), 1, 0, ResizeSemaphore("db", 3)),
            [("hold", "semaphore/db")],
        ),
        (ConsensusRequestKind.COMMAND, "no command", []),
    ],
)
def test_each_request_is_checked_for_its_actions(about: ConsensusRequestKind, body: Any, acts: list[tuple[str, str]]):
    question = ConsensusRequest(1, about, msgspec.msgpack.encode(body))
    asked: list[tuple[str, str]] = []

    def allow(*act: str) -> Error | None:
        asked.append(act)  # type: ignore[arg-type]
        return None

    assert denial_of(question, allow) is None
    assert asked == acts
    denied = Denied("no")
    assert denial_of(question, lambda act, what: denied) is (denied if acts else None)


@pytest.mark.parametrize(
    ("read", "further"),
    [(Get("fdn.ttl/a"), []), (Get("fdn.ttl/b"), ["fdn.ttl/b"]), (Get("fdn.ttl/a", True), ["fdn.ttl/>"])],
)
def test_the_right_to_compare_a_key_covers_its_expiry(read: Get, further: list[str]):
    acts: list[tuple[str, ...]] = []
    command = msgspec.msgpack.encode(SessionCommand(1, 1, 0, Txn(TXN.when, (read,))))
    denial_of(ConsensusRequest(1, ConsensusRequestKind.COMMAND, command), lambda *act: acts.append(act))
    request = {"when": [{"key": "a"}], "then": [{"op": "get", "key": read.key, "prefix": read.prefix}]}
    assert acts == list(acts_of("fdn.kv.txn", request)) == [("read", key) for key in ("a", *further)]


def test_the_right_to_write_a_key_covers_its_expiry_and_the_mark_of_its_sequence():
    acts: list[tuple[str, ...]] = []
    mark = "fdn.counter/a/fdn.sequence"
    puts = (Put(mark, b""), Put("fdn.ttl/fdn.counter/a", b""))
    txn = Txn((Compare(mark, Property.VERSION, Operator.EQUAL, 0),), puts)
    command = msgspec.msgpack.encode(SessionCommand(1, 1, 0, txn))
    denial_of(ConsensusRequest(1, ConsensusRequestKind.COMMAND, command), lambda *act: acts.append(act))
    request = {"when": [{"key": mark}], "then": [{"op": "put", "key": it.key} for it in puts]}
    assert acts == list(acts_of("fdn.kv.txn", request)) == [("write", "fdn.counter/a")] * 3
