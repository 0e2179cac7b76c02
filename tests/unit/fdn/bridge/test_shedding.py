"""The load shedder keeps an overloaded program useful, and refuses nothing otherwise."""

import pytest

from fdn.bridge.replier_shedding import LoadShedder


def after_replies(*lateness):
    shedder = LoadShedder()
    for second, is_late in enumerate(lateness, 1):
        shedder.on_reply(0, second, is_late=is_late)
    return shedder


@pytest.mark.parametrize("lateness", [(), (True,), (True, False, True)])
def test_single_late_replies_refuse_nothing(lateness):
    assert after_replies(*lateness).admits(60, 8, len(lateness))


@pytest.mark.parametrize(
    ("ahead", "deadline_at", "now", "admits"),
    [(2, 9, 4, True), (5, 9, 4, False), (0, 4.5, 4, False), (60, 0, 4, True), (0, 5.1, 5, True)],
)
def test_an_overloaded_program_gets_what_can_end_in_time(ahead, deadline_at, now, admits):
    assert after_replies(False, True, True, False).admits(ahead, deadline_at, now) == admits
