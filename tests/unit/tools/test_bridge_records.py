"""The judges of `soak bridge` find each planted fault, and spare its look-alike."""

import pytest

from tools.soaks.bridge.records import Exchange, hung, two_holders, wrong_answers
from tools.soaks.bridge.stage import difference


def record(row, sent, received, at=0, tag="t"):
    return Exchange("c", row, tag, at, at + 1, sent, received)


@pytest.mark.parametrize(
    ("records", "wrong"),
    [
        ([("call", "a", "a!"), ("call", "b", "fdn.error unreachable x")], 0),
        ([("call", "a", "b!")], 1),
        ([("call", "a", "fdn.error denied x")], 1),
        ([("state", "fdn.kv.get t", "ok 1 other")], 1),
        ([("state", "fdn.kv.get t", "fdn.error not_found x")], 0),
        ([("state", "fdn.kv.put t t", "ok 1"), ("state", "fdn.kv.get t", "fdn.error not_found x")], 1),
        ([("group", "", "publish-1")] * 2, 1),
        ([("work", "", "submit-1")] * 2, 0),
        ([("group", "", "store-1")], 1),
    ],
)
def test_wrong_replies_are_detected(records, wrong):
    assert len(wrong_answers([record(*it) for it in records])) == wrong


@pytest.mark.parametrize(("token", "at", "count"), [(6, 20, 0), (6, 5, 1), (5, 20, 1), (4, 20, 1)])
def test_two_holders(token, at, count):
    first = [record("lock", "acquire", "ok 5"), record("lock", "release", "ok", 10)]
    assert two_holders([*first, record("lock", "acquire", f"ok {token}", at, "second")]) == count


@pytest.mark.parametrize(("kills", "count"), [({"c": [(4, 7)]}, 0), ({"c": [(1, 2)]}, 1), ({"java": [(4, 7)]}, 1)])
def test_only_the_death_of_its_own_bridge_excuses_a_missing_reply(kills, count):
    assert len(hung([record("call", "a", "", 5)], kills)) == count


@pytest.mark.parametrize(
    ("bridged", "found"),
    [({"x": "ab"}, (0, 0, 0)), ({"x": "ba"}, (0, 0, 1)), ({"x": "abb"}, (0, 1, 0)), ({"x": "a", "y": "b"}, (1, 1, 0))],
)
def test_a_bridged_run_must_equal_the_direct_run(bridged, found):
    assert difference({"x": "ab"}, bridged) == found
