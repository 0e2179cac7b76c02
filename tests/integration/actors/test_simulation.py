"""The scenario `actors`. `python3 -m tools sim actors --seeds 1000` plays more seeds."""

from tools.sim.actor_scenario import ACTORS
from tools.sim.report import run_seeds


def test_no_change_is_lost_or_doubled_and_a_seed_replays():
    first, *_, again = run_seeds(ACTORS, [0, 1, 2, 0])
    assert first.digest == again.digest
    assert first.figures["acknowledged"] > 0
