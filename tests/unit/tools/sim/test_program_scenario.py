import pytest

from tools.sim.program_scenario import PLAIN_PROGRAMS, PROGRAMS
from tools.sim.report import run_seeds


def test_edited_workflows_repeat_nothing_and_skip_nothing():
    runs = run_seeds(PROGRAMS, [2, 6])
    assert all(sum(it.figures[name] for it in runs) for name in ("ended", "edited", "cancelled", "retried", "parked"))


@pytest.mark.long
def test_edits_meet_workflows_that_have_failed():
    """The first seed adds a parameter during the undos. The second adds a step beside a stored failure."""
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [904004, 904330])] == [None, None]


@pytest.mark.long
def test_a_check_foresees_a_race_that_a_removed_step_decides():
    """The winner ends with stored results alone, so the loser's open wait gets no stand-in."""
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [905992])] == [None]


@pytest.mark.long
def test_a_check_names_no_call_in_a_branch_that_a_stored_failure_cancels():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [907696])] == [None]


@pytest.mark.long
def test_a_check_has_no_doubt_about_new_steps_behind_a_removed_last_step():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [908830])] == [None]


def test_a_check_names_an_early_return_behind_a_cancelled_branch():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [911234])] == [None]


def test_a_retried_workflow_parks_where_the_check_predicts():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [915317])] == [None]


def test_a_check_gives_a_cancelled_call_no_entry_of_a_later_one():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [917039])] == [None]


def test_a_step_added_to_a_races_winner_parks_no_loser_whose_step_was_undone():
    assert [it.failure for it in run_seeds(PLAIN_PROGRAMS, [7])] == [None]
