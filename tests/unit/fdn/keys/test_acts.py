from typing import Any

import pytest

from fdn.keys.request_permissions import _UNTYPED, acts_of
from fdn.parts import Permission


@pytest.mark.parametrize(
    ("request_", "payload", "acts"),
    [
        ("fdn.node.members", None, []),
        ("fdn.federation.exports", None, []),
        ("fdn.session.open", None, [("hold", ">")]),
        ("fdn.node.leave", None, [("admin", "node.leave")]),
        ("fdn.node.receivers", {"subscribe": "jobs.>"}, [("subscribe", "jobs.>")]),
        ("fdn.node.receivers", {"publish": "a", "call": "b"}, [("publish", "a"), ("call", "b")]),
        ("fdn.topology.set", "hyparview", [("admin", "topology.set")]),
        ("fdn.kv.get", {"key": "a/b"}, [("read", "a/b")]),
        ("fdn.kv.get", {"key": "a/b", "prefix": True}, [("read", "a/>")]),
        ("fdn.kv.get", None, [("read", "")]),
        ("fdn.kv.watch", {"key": "a/"}, [("read", "a/>")]),
        ("fdn.kv.watch", {"key": "a/b", "prefix": False}, [("read", "a/b")]),
        (
            "fdn.kv.txn",
            {
                "when": [{"key": "a", "version": 0}],
                "then": [{"op": "put", "key": "b"}, {"op": "delete", "key": "c/", "prefix": True}],
                "otherwise": [{"op": "get", "key": "d"}, {"op": "add", "key": "e"}],
                "guards": [{"name": "nightly", "token": 1}],
            },
            [("read", "a"), ("write", "b"), ("write", "c/>"), ("read", "d"), ("write", "e"), ("hold", "lock/nightly")],
        ),
        ("fdn.kv.txn", {"then": []}, [("write", ">")]),  # it does nothing, and yet takes a place in the log
        ("fdn.line.enter", {"name": "nightly", "session": 1}, [("hold", "lock/nightly")]),
        ("fdn.line.push", {"kind": "queue", "name": "jobs"}, [("hold", "queue/jobs")]),
        ("fdn.line.push", {"kind": "lock", "name": "jobs"}, [("hold", "queue/jobs")]),
        ("fdn.line.resize", {"name": "db"}, [("hold", "semaphore/db")]),
        ("fdn.quorum.store", {"key": "carts/a", "stamp": [1, 1]}, [("admin", "quorum.store")]),
        ("fdn.line.look", {"kind": "semaphore"}, [("hold", "semaphore/>")]),
        ("fdn.quorum.write", {"name": "flags", "key": "a", "replicas": ["n1"]}, [("write", "fdn.quorum/flags/a")]),
        ("fdn.eventual.read", {"kind": "counter", "name": "hits"}, [("read", "fdn.eventual/counter/hits")]),
        ("fdn.eventual.read", {"kind": "set", "name": "seen"}, [("read", "fdn.eventual/set/seen/>")]),
        ("fdn.eventual.change", {"kind": "map", "name": "m", "key": "k"}, [("write", "fdn.eventual/map/m/k")]),
        ("fdn.eventual.root", None, [("admin", "eventual.root")]),
    ],
)
def test_each_request_maps_to_its_actions(request_: str, payload: Any, acts: list[tuple[str, str]]):
    assert list(acts_of(request_, payload)) == acts


@pytest.mark.parametrize("payload", [7, "x", [1], {"then": 5}, {"then": [7]}, {b"key": b"x"}])
def test_a_payload_that_is_none_harms_nobody(payload: Any):
    for request in ("fdn.kv.get", "fdn.kv.txn", "fdn.line.enter"):
        assert all(isinstance(what, str) for _, what in acts_of(request, payload))


@pytest.mark.parametrize(
    ("payload", "subject"),
    [
        ({"book": "a", "page": "b"}, "notes/a/b"),
        ({"book": "{page}", "page": "b"}, "notes/{page}/b"),
        ({"book": "a", "page": 7}, "notes/a/>"),
        ({"book": "", "page": "b"}, "notes/>"),
        (["a", "b"], "notes/>"),
    ],
)
def test_a_declared_subject_takes_fields_of_the_payload(payload, subject, monkeypatch):
    monkeypatch.setitem(_UNTYPED, "fdn.notes.get", (Permission("read", "notes/{book}/{page}"), False))
    assert list(acts_of("fdn.notes.get", payload)) == [("read", subject)]


@pytest.mark.parametrize(
    ("operation", "names"),
    [
        ({"op": "put", "key": "fdn.alerts/ledger"}, "alerts"),
        ({"op": "add", "key": "fdn.streams/orders"}, "streams"),
        ({"op": "delete", "key": "fdn.config/head"}, "config"),
        ({"op": "put", "key": "fdn.upgrade/run"}, "upgrade"),
        (
            {"op": "delete", "key": "fdn.", "prefix": True},
            "alerts backup config healing partitions streams tuning upgrade",
        ),
        ({"op": "delete", "key": "fdn."}, ""),
        ({"op": "get", "key": "fdn.alerts/ledger"}, ""),
        ({"op": "add", "key": "fdn.counter/visits"}, ""),
    ],
)
def test_changing_the_rows_of_a_part_needs_admin(operation, names):
    for branch in ("then", "otherwise"):
        needed = {what for act, what in acts_of("fdn.kv.txn", {branch: [operation]}) if act == "admin"}
        assert needed == {f"rows.{name}" for name in names.split()}
