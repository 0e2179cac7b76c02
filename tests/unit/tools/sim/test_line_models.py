import pytest

from tools.sim.history import Operation, Outcome
from tools.sim.line_models import Holders, WorkQueue
from tools.sim.linearizability import check


def op(name, claim=None, output=None, *, at, until=None):
    return Operation(0, name, "x", claim, at, output, until, Outcome.UNKNOWN if until is None else Outcome.OK)


LOCK_GOOD = {
    "one after the other": [
        op("acquire", "a", 5, at=0, until=1),
        op("release", "a", True, at=2, until=3),
        op("acquire", "b", 7, at=0, until=5),
    ],
    "a lease ended while its owner thought he held it": [
        op("acquire", "a", 5, at=0, until=1),
        op("expire", "a", at=2),
        op("acquire", "b", 7, at=0, until=5),
        op("write", "a", False, at=6, until=7),
        op("write", "b", True, at=6, until=7),
        op("release", "a", False, at=8, until=9),
    ],
    "nobody knows who got it": [
        op("acquire", "a", at=0),
        op("expire", "a", at=3),
        op("acquire", "b", 9, at=4, until=5),
    ],
    "observed": [op("acquire", "a", 5, at=0, until=3), op("observe", None, ["a"], at=1, until=2)],
}
LOCK_BAD = {
    "two at once": [op("acquire", "a", 5, at=0, until=1), op("acquire", "b", 7, at=2, until=3)],
    "before the lease could have ended": [
        op("acquire", "a", 5, at=0, until=1),
        op("expire", "a", at=4),
        op("acquire", "b", 7, at=2, until=3),
    ],
    "a token that goes down": [
        op("acquire", "a", 5, at=0, until=1),
        op("release", "a", True, at=2, until=3),
        op("acquire", "b", 5, at=4, until=5),
    ],
    "an old token opens the door": [
        op("acquire", "a", 5, at=0, until=1),
        op("expire", "a", at=2),
        op("acquire", "b", 7, at=3, until=4),
        op("write", "a", True, at=6, until=7),
    ],
    "a leader whom nobody elected": [op("observe", None, ["a"], at=1, until=2)],
}


@pytest.mark.parametrize("name", LOCK_GOOD)
def test_the_lock_model_accepts_legal_histories(name):
    verdict = check(LOCK_GOOD[name], Holders())
    assert verdict.linearizable, str(verdict)


@pytest.mark.parametrize("name", LOCK_BAD)
def test_the_lock_model_rejects_illegal_histories(name):
    verdict = check(LOCK_BAD[name], Holders())
    assert verdict.linearizable is False
    assert verdict.window


def test_a_semaphore_gives_out_no_more_than_it_has():
    first, second = op("acquire", ["a", 2], 1, at=0, until=1), op("acquire", ["b", 1], 2, at=0, until=1)
    assert check([first, second], Holders(3)).linearizable
    third = op("acquire", ["c", 1], 3, at=2, until=3)
    verdict = check([first, second, third], Holders(3))
    assert verdict.linearizable is False
    assert third in verdict.window


def test_a_queue_hands_out_the_first_and_again_what_was_lost():
    pushes = [op("push", "one", at=0, until=1), op("push", "two", at=2, until=3)]
    takes = [op("take", "a", "one", at=4, until=5), op("take", "b", "two", at=4, until=5)]
    assert check([*pushes, *takes], WorkQueue()).linearizable
    lost = [op("expire", "a", at=6), op("take", "c", "one", at=7, until=8), op("done", "a", False, at=9, until=10)]
    assert check([*pushes, *takes, *lost], WorkQueue()).linearizable
    for wrong in (
        [*pushes, op("take", "a", "two", at=4, until=5)],
        [*pushes, *takes, op("take", "c", "one", at=7, until=8)],
        [*pushes, *takes, op("done", "a", True, at=6, until=7), op("expire", "a", at=8), lost[1]],
    ):
        assert check(wrong, WorkQueue()).linearizable is False


def test_an_operation_that_no_model_knows():
    for model in (Holders(), WorkQueue()):
        with pytest.raises(ValueError, match="expected"):
            check([op("steal", at=0, until=1)], model)
