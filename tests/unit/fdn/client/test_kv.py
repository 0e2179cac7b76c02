"""What a client asks of the store, on a virtual network and clock."""

from typing import Any
from unittest import mock

import pytest

from fdn.client.codec import Kind
from fdn.client.kv import ClientKv
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, Unreachable, to_wire
from tests.unit.fdn.client.virtual import Running, World

ROW = {"key": "k", "value": b"v", "modified": 9}


class Store:
    """A client's store, whose questions a test answers."""

    def __init__(self) -> None:
        self.world = World()
        self.world.connect()
        self.kv = ClientKv(self.world.run, self.world.verbs, lambda: self.world.now)

    def answer(self, asking: Running, wanted: str, body: Any, kind: int = Kind.REPLY) -> dict[str, Any]:
        asking.go()
        [question] = [each for each in self.world.sent("coordination") if each.kind == Kind.CALL]
        assert question.to == wanted
        self.world.hear("coordination", (kind, "", question.id, 0, None, body))
        asking.go()
        said: dict[str, Any] = question.body
        return said


@pytest.fixture
def store() -> Store:
    return Store()


def test_changes_are_numbered_in_a_session_of_their_own(store: Store):
    done = {"succeeded": True, "rows": [[]], "revision": 9}
    putting = store.kv.put("k", "v")
    assert store.answer(putting, "fdn.session.open", 7)["owner"] == "client"
    asked = store.answer(putting, "fdn.kv.txn", done)
    assert (asked["session"], asked["sequence"], asked["acknowledged"]) == (7, 1, 0)
    assert putting.value() == 9
    removing = store.kv.delete("k")
    asked = store.answer(removing, "fdn.kv.txn", done)
    assert (asked["sequence"], asked["acknowledged"]) == (2, 1)
    store.world.now += 1000  # longer than a session that nobody renews
    store.answer(store.kv.put("k", "v"), "fdn.session.open", 8)


def test_rows_are_read(store: Store):
    getting = store.kv.get("k", consistency="local")
    assert store.answer(getting, "fdn.kv.get", {"rows": [ROW]})["consistency"] == "local"
    assert getting.value() == ROW
    getting = store.kv.get("k")
    store.answer(getting, "fdn.kv.get", {"rows": []})
    assert getting.value() is None
    listing = store.kv.list("k")
    assert store.answer(listing, "fdn.kv.get", {"rows": [ROW]})["prefix"]
    assert listing.value() == [ROW]


def test_what_somebody_else_changed_is_a_conflict(store: Store):
    setting = store.kv.cas("k", "w", revision=3)
    store.answer(setting, "fdn.session.open", 7)
    store.answer(setting, "fdn.kv.txn", {"succeeded": False, "rows": [[ROW]], "revision": 10})
    with pytest.raises(Conflict) as conflict:
        setting.value()
    assert conflict.value.facts["row"] == ROW
    with pytest.raises(BadRequest):
        store.kv.cas("k", "w", revision=-1).value()


def test_a_session_that_could_not_be_begun_anew_is_begun_with_the_next_change(store: Store):
    done = {"succeeded": True, "rows": [[]], "revision": 9}
    putting = store.kv.put("k", "v")
    store.answer(putting, "fdn.session.open", 7)
    store.answer(putting, "fdn.kv.txn", done)
    store.world.now += 1000
    late = store.kv.put("k", "v", timeout=1.0)
    late.go()
    store.world.sent("coordination")
    store.world.now += 2
    late.go()
    with pytest.raises(DeadlineExceeded):
        late.value()
    store.world.sent("coordination")
    store.answer(store.kv.put("k", "v"), "fdn.session.open", 8)


def test_a_session_that_the_cluster_does_not_know_any_more_is_used_no_more(store: Store):
    putting = store.kv.put("k", "v")
    store.answer(putting, "fdn.session.open", 7)
    ended = Conflict("the session has ended", maybe_carried_out=True)
    store.answer(putting, "fdn.kv.txn", to_wire(ended), Kind.ERROR)
    with pytest.raises(Conflict, match="has ended"):
        putting.value()
    store.answer(store.kv.put("k", "v"), "fdn.session.open", 8)


def test_an_unlimited_timeout_is_sent_as_the_most_that_older_nodes_accept(store: Store):
    assert store.answer(store.kv.get("k", timeout=float("inf")), "fdn.kv.get", {"rows": []})["timeout_s"] == 3600


def scripted_kv(*answers):
    """Return a blocking store whose requests get `answers`. Its watches outlast only time-outs."""
    answer = mock.Mock(side_effect=answers)

    def call(*args, **options):
        yield from ()
        return answer()

    def do(steps):
        with pytest.raises(StopIteration) as stop:
            steps.send(None)
        return stop.value.value

    verbs = mock.Mock(call=call, timeout_s=1.0, pause_watch=lambda seconds: (step for step in ()))
    verbs.outlasts = lambda error: isinstance(error, DeadlineExceeded)
    return ClientKv(do, verbs, lambda: 0.0)


@pytest.mark.parametrize(
    ("use", "answers", "message"),
    [
        (lambda kv: kv.cas("k", "v"), [], "either revision="),
        (lambda kv: kv.put("k", "v"), [1, BadRequest("bad key")], "bad key"),
        (lambda kv: kv.txn([{"key": "k"}]), [1, Conflict("fenced")], "fenced"),
        (lambda kv: kv.wait("k", bool, timeout=0).send(None), [], "did not reach"),
        (lambda kv: anext(kv.watch(since=2)).send(None), [{"compacted": 77}], "7[78]"),
        (lambda kv: anext(kv.watch()).send(None), [{"revision": 1}, DeadlineExceeded("x"), BadRequest("bad")], "bad"),
    ],
)
def test_errors_reach_the_caller(use, answers, message):
    with pytest.raises(Error, match=message):
        use(scripted_kv(*answers))


def test_a_refusal_by_a_stopping_node_counts_as_no_try(store: Store):
    getting = store.kv.get("k")
    for _ in range(12):
        store.answer(getting, "fdn.kv.get", to_wire(Unreachable("stopping", stopping=True), node="n"), Kind.ERROR)
        store.world.now += 0.25
    store.answer(getting, "fdn.kv.get", {"rows": [ROW]})
    assert getting.value() == ROW
