import random

import pytest

from fdn.testing import virtual
from tools.sim.replay_programs import CONSTRUCTS, Tree
from tools.sim.replay_scenario import REPLAY, compare
from tools.sim.report import run_seeds


def test_each_construct_replays_alike():
    runs = run_seeds(REPLAY, range(34))
    names = (*CONSTRUCTS, "replays", "expiries", "cancels")
    assert [name for name in names if not sum(it.figures[name] for it in runs)] == []


def test_timers_that_outlive_two_lost_races_keep_their_order():
    assert run_seeds(REPLAY, [902689])[0].failure is None


def test_timers_that_expire_together_precede_a_new_call():
    assert run_seeds(REPLAY, [44])[0].failure is None


def tree(kind, number, *parts):
    return Tree(kind, number, parts)


LATE_STEP = tree("sequence", 0, tree("yields", 39), tree("step", 2))
MANY = [tree("yields", 40 * it) for it in range(16)]  # each ends at once, and notes its number
PROGRAMS = {
    "a branch that begins late": tree("background", 0, tree("equal", 1), LATE_STEP),
    "a busy branch beside a wait": tree("gather", 1, tree("signal", 1), LATE_STEP),
    "as_completed": tree("as_completed", 1, *MANY),
    "a set of tasks": tree("wait", 0, *MANY),
    "a time limit around a step": tree("limit", 0, tree("equal", 1)),
    "a swallowed cancellation": tree("finally", 0, tree("bare_except", 1, tree("child", 2))),
    "timers that outlive two races": tree(
        "sequence",
        0,
        tree(
            "race",
            1,
            tree("race", 2, tree("as_completed", 3, tree("sleep", 4)), tree("signal", 954)),
            tree("gather", 5, tree("as_completed", 7, tree("sleep", 8))),
        ),
        tree("yields", 14),
        tree("equal", 10),
    ),
}


@pytest.mark.parametrize("name", PROGRAMS)
@virtual
async def test_a_replay_takes_the_path_of_the_first_run_with(name):
    for draw in range(6):  # of the order of the outcomes
        await compare(PROGRAMS[name], random.Random(draw))
