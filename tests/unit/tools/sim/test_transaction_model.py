from tools.sim.history import Operation, Outcome
from tools.sim.linearizability import check
from tools.sim.transaction_model import Transactions

MODEL = Transactions("ab")


def txn(begins, ends, expected, puts, succeeded=None, **now):
    outcome = Outcome.UNKNOWN if ends is None else Outcome.OK
    output = None if ends is None else [succeeded, {"a": None, "b": None} | now]
    return Operation(0, "txn", "pair", [expected, puts], begins, output, ends, outcome)


def test_all_or_nothing_in_one_order():
    history = [
        txn(1, 4, {}, {"a": "1", "b": "1"}, True, a="1", b="1"),
        txn(2, 3, {"a": None}, {"a": "2"}, True, a="2"),
        txn(5, 6, {"a": "2"}, {"b": "3"}, False, a="1", b="1"),
    ]
    assert check(history, MODEL).linearizable


def test_half_of_one_is_seen():
    verdict = check([txn(1, 2, {}, {"a": "1", "b": "1"}, True, a="1", b="1"), txn(3, 4, {}, {}, True, a="1")], MODEL)
    assert verdict.linearizable is False
    assert len(verdict.window) == 2


def test_a_transaction_without_a_reply_may_or_may_not_have_applied():
    pending = txn(1, None, {"a": None}, {"a": "1"})
    assert check([pending, txn(3, 4, {}, {}, True, a="1")], MODEL).linearizable
    assert check([pending, txn(3, 4, {}, {}, True)], MODEL).linearizable
    assert not check([pending, txn(3, 4, {}, {}, True, a="1"), txn(5, 6, {}, {}, True)], MODEL).linearizable
