import pytest

from fdn.topologies.swim.awareness import LocalHealth


@pytest.fixture
def awareness():
    return LocalHealth(7)


def test_a_healthy_node_keeps_the_pace(awareness):
    awareness.on_probe_succeeded()
    assert (awareness.score, awareness.multiplier) == (0, 1)


def test_silent_helpers_count_against_us_and_responsive_helpers_do_not(awareness):
    awareness.on_probe_failed(nacks_expected=3, nacks_received=3)
    assert awareness.score == 0
    awareness.on_probe_failed(nacks_expected=3, nacks_received=1)
    assert awareness.score == 2
    awareness.on_probe_failed(nacks_expected=0, nacks_received=0)
    assert awareness.score == 3
    awareness.on_accused()
    assert awareness.multiplier == 5


def test_the_score_has_bounds(awareness):
    for _ in range(20):
        awareness.on_probe_failed(3, 0)
    assert awareness.score == 7
    for _ in range(20):
        awareness.on_probe_succeeded()
    assert awareness.score == 0


def test_more_nacks_than_were_expected_are_no_cure(awareness):
    awareness.on_accused()
    awareness.on_probe_failed(nacks_expected=1, nacks_received=2)
    assert awareness.score == 1


def test_awareness_can_be_switched_off():
    awareness = LocalHealth(0)
    awareness.on_accused()
    assert awareness.multiplier == 1


def test_a_delayed_node_notices_at_once_and_extends_its_timeouts_accordingly(awareness):
    awareness.on_lag(0.2)
    assert awareness.score == 0
    awareness.on_lag(0.6)
    assert awareness.score == 1
    awareness.on_lag(2.0)
    assert awareness.score == 2
    awareness.on_lag(1.0)
    assert awareness.score == 2  # it is as late as it was, not later and later
    awareness.on_lag(1000.0)
    assert awareness.score == 3
    awareness.on_probe_succeeded()
    assert awareness.score == 2


def test_a_delay_does_not_improve_an_already_poor_health_score():
    awareness = LocalHealth(7)
    awareness.on_probe_failed(5, 0)
    awareness.on_lag(1.0)
    assert awareness.score == 5
