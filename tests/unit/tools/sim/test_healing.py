"""`sim healing`: a few fixed seeds on real nodes, and the targets of its summary."""

import pytest

from tools.sim.healing.command import misses, summarize
from tools.sim.healing.run import play

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def slow_instance():
    return play(0)


def test_a_slow_instance_is_healed_and_its_seed_replays(slow_instance):
    assert "healed: slow instance" in slow_instance.verdict.reached
    assert misses(summarize([slow_instance])) == []
    assert play(0).digest == slow_instance.digest


@pytest.mark.parametrize(
    "change",
    [
        {"lasting_wrong_actions": 1},
        {"wrongly_praised": 1},
        {"other_breaches": 1},
        {"healed_share": 0.89},
        {"played": 500},
    ],
    ids=str,
)
def test_a_missed_target_or_a_long_run_without_its_rare_states_fails(slow_instance, change):
    assert misses(summarize([slow_instance]) | change)
