"""`sim healing`: a few fixed seeds on real nodes, and the targets of its summary."""

import pytest

from tools.sim.healing.command import misses, summarize
from tools.sim.healing.oracle import Record, lasting_wrong_actions
from tools.sim.healing.run import play
from tools.sim.healing.shop import Shop
from tools.sim.healing.story import Release, draw

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def slow_instance():
    return play(0)


@pytest.mark.long
def test_a_slow_instance_is_healed_and_its_seed_replays(slow_instance):
    assert "healed: slow instance" in slow_instance.verdict.reached
    assert misses(summarize([slow_instance])) == []
    assert play(0).digest == slow_instance.digest


@pytest.mark.long(keep_one_in=10)
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(30061, id="an outage fails the slow calls quickly"),
        pytest.param(30137, id="a broken instance waits behind another experiment"),
        pytest.param(30155, id="a harmless release comes just before the slowness shows"),
        pytest.param(870129, id="an outage spoils an ejection, and then hides the broken instance"),
        pytest.param(870175, id="a release that nothing reads stops the experiment"),
        pytest.param(870230, id="the window of the slowness has grown since the first experiment"),
        pytest.param(947160, id="an outage cancels the effect that the first experiment has seen"),
    ],
)
def test_a_fault_is_healed_in_time_although(seed, monkeypatch):
    monkeypatch.setattr("tools.sim.healing.story._mistake", lambda *_: None)  # further releases make another story
    assert misses(summarize([play(seed)])) == []


@pytest.mark.parametrize(
    "change",
    [
        {"lasting_wrong_actions": 1},
        {"revoked_values_in_force": 1},
        {"wrongly_praised": 1},
        {"other_breaches": 1},
        {"healed_share": 0.89},
        {"played": 500},
    ],
    ids=str,
)
def test_a_missed_target_or_a_long_run_without_its_rare_states_fails(slow_instance, change):
    assert misses(summarize([slow_instance]) | change)


GOOD = Release(at_s=5, path="web.timeout_s", value=6.0)
GUILTY = Release(at_s=20, path="web.timeout_s", value=0.002, is_guilty=True)


@pytest.mark.parametrize(
    ("value", "repeats", "is_wrong"),
    [(6.0, {}, False), (0.002, {}, False), (5.0, {}, True), (0.002, {GUILTY: 30}, False), (6.0, {GUILTY: 30}, True)],
)
def test_only_a_guilty_release_that_was_not_repeated_may_be_away(value, repeats, is_wrong):
    record = Record(story=draw(0), shop=Shop(draw(0), float), made=[GOOD, GUILTY], repeats=repeats)
    record.values = {GOOD.path: {"n1": value}}
    assert bool(lasting_wrong_actions(record)) == is_wrong
