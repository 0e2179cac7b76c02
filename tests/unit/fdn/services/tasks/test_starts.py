"""The start of a task lies ahead, unless the submitter names a past time in full."""

import datetime

import pytest

import fdn
from fdn.services.tasks.face.definition import define_task
from fdn.services.tasks.face.submission import new_task

NOW = datetime.datetime(2026, 12, 26, 12)


def start_of(at, name="close_shop"):
    return datetime.datetime.fromtimestamp(new_task(name, None, (), {}, NOW.timestamp, at=at).at)


@pytest.mark.parametrize(
    ("at", "start"),
    [
        ("31 Dec 23:00", "2026-12-31 23:00"),
        ("5 January 9am", "2027-01-05 09:00"),
        ("25 Dec", "2027-12-25 00:00"),
        ("26 Dec 13:00", "2026-12-26 13:00"),
        ("29 Feb 09:00", "2028-02-29 09:00"),
        ("Tomorrow 09:00", "2026-12-27 09:00"),
        ("04:30", "2026-12-27 04:30"),
        ("12:30", "2026-12-26 12:30"),
        ("now", "2026-12-26 12:00"),
        ("20270131", "2027-01-31 00:00"),
        (datetime.date(2027, 1, 31), "2027-01-31 00:00"),
        (NOW.timestamp() - 5, "2026-12-26 11:59:55"),
    ],
)
def test_a_start_means_the_next_such_time(at, start, caplog):
    assert (start_of(at), caplog.text) == (datetime.datetime.fromisoformat(start), "")


@pytest.mark.parametrize("at", ["2h", "2h ago", 60, 0, "31 Feb", "journal:1", "", "3000-01-01", datetime.timedelta(1)])
def test_a_start_that_is_no_point_in_time_is_refused(at):
    with pytest.raises(fdn.BadRequest, match="at="):
        start_of(at)


@pytest.mark.parametrize("at", ["31 Dec 2025 23:00", "26 Dec 09:00", "today 09:00", datetime.datetime(2026, 1, 1)])
def test_a_start_in_the_past_gets_one_note(at, caplog):
    name = f"late{abs(hash(at))}"
    assert start_of(at, name) == start_of(at, name) < NOW
    assert caplog.text.count("lies in the past") == 1


def test_the_leader_gets_a_cron_expression_that_every_version_reads():
    assert define_task(lambda: None, name="nightly", cron="@daily").policy().cron == "0 0 * * *"
