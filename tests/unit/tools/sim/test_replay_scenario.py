from tools.sim.replay_programs import CONSTRUCTS
from tools.sim.replay_scenario import REPLAY
from tools.sim.report import run_seeds


def test_each_construct_replays_alike():
    runs = run_seeds(REPLAY, range(34))
    assert [name for name in (*CONSTRUCTS, "replays") if not sum(it.figures[name] for it in runs)] == []


def test_timers_that_outlive_two_lost_races_keep_their_order():
    assert run_seeds(REPLAY, [902689])[0].failure is None
