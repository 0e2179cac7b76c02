from tools.sim.replay_programs import CONSTRUCTS
from tools.sim.replay_scenario import REPLAY
from tools.sim.report import run_seeds


def test_each_construct_replays_alike():
    runs = run_seeds(REPLAY, range(34))
    assert [name for name in (*CONSTRUCTS, "replays") if not sum(it.figures[name] for it in runs)] == []
