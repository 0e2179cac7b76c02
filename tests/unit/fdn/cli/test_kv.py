import json
from typing import Any

import pytest

from fdn.cli.root import run
from fdn.errors import Denied, NoQuorum, Unreachable
from tests.unit.fdn.cli.fakes import FakeCluster

ROW = {"key": "color", "value": b"red", "created": 3, "modified": 5, "version": 2, "session": 0}


@pytest.fixture
def store(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.answers["fdn.kv.get"] = lambda me, asked: {"rows": [ROW] if asked["key"] in ("color", "") else []}
    return world


def test_a_value_is_printed_as_it_is(store: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["kv", "get", "color", "--consistency", "local"]) == 0
    assert capsys.readouterr().out == "red\n"
    assert store.asked[-1][2]["consistency"] == "local"
    assert run(["kv", "get", "color", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == ROW | {"value": "red"}
    assert run(["kv", "get", "colour"]) == 4


def test_a_binary_value_is_shown_in_digits(store: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    store.answers["fdn.kv.get"] = lambda me, asked: {"rows": [ROW | {"value": b"\xff\x00"}]}
    assert run(["kv", "get", "color", "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["value"], told["encoding"]) == ("ff00", "hex")


def test_a_key_is_set_only_if_it_is_what_was_read(store: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    store.answers["fdn.kv.txn"] = lambda me, asked: {"succeeded": not asked["when"], "rows": [[]], "revision": 7}
    assert run(["kv", "put", "color", "blue", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"key": "color", "revision": 7}
    assert store.asked[-1][2]["then"] == [{"op": "put", "key": "color", "value": b"blue"}]
    assert run(["kv", "put", "color", "blue", "--revision", "5"]) == 8
    assert store.asked[-1][2]["when"] == [{"key": "color", "modified": 5}]


def test_a_transaction_whose_condition_fails_prints_its_result_and_exits_with_a_conflict(store, capsys):
    store.answers["fdn.kv.txn"] = lambda me, asked: {"succeeded": not asked["when"], "rows": [], "count": 0}
    for when, status in (([], 0), ([{"key": "job", "version": 0}], 8)):
        assert run(["kv", "txn", json.dumps({"when": when}), "--json"]) == status
        assert json.loads(capsys.readouterr().out)["succeeded"] == (not status)


def test_nothing_to_remove(store: FakeCluster) -> None:
    store.answers["fdn.kv.txn"] = lambda me, asked: {"succeeded": True, "rows": [[]], "count": 0, "revision": 7}
    assert run(["kv", "del", "color"]) == 4
    assert run(["kv", "del", "color", "--prefix"]) == 0


@pytest.mark.usefixtures("store")
def test_a_transaction_has_to_be_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["kv", "txn", "{"]) == 2
    assert run(["kv", "txn", "[]"]) == 2
    assert "not a JSON object" in capsys.readouterr().err


def test_a_watch_outlasts_an_outage(store, capsys, monkeypatch):
    monkeypatch.setattr("fdn.cli.watch_loop.sleep", lambda seconds: None)

    def changed(revision: int, value: bytes | None) -> dict[str, Any]:
        now = None if value is None else ROW | {"value": value}
        change = {"revision": revision, "key": "color", "now": now}
        return {"changes": [change], "next": revision + 1, "compacted": 0, "nonces": (0, 0)}

    since: list[int] = []
    lost = Unreachable("the node was lost", maybe_carried_out=True)
    outage = [lost, Unreachable("no node answers"), NoQuorum("no leader")]
    answers = [changed(5, b"red\x1b[2J"), *outage, changed(6, None), Denied("the key is revoked")]

    def answer(me: Any, asked: dict[str, Any]) -> Any:
        since.append(asked["since"])
        following = answers.pop(0)
        if isinstance(following, Exception):
            raise following
        return following

    store.answers["fdn.kv.watch"] = answer
    assert run(["kv", "watch"]) == Denied.code
    out, err = capsys.readouterr()
    assert out == "5  color  red\ufffd[2J\n6  color  (deleted)\n"
    assert "no node answers; trying again" in err
    assert since == [0, 6, 6, 6, 6, 7]
