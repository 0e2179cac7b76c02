import datetime
import zoneinfo

import pytest

from fdn.errors import ConfigError
from fdn.runtime.clocks.cron import Cron, plain_cron


def at(text: str, zone: str = "UTC") -> float:
    return datetime.datetime.fromisoformat(text).replace(tzinfo=zoneinfo.ZoneInfo(zone)).timestamp()


def test_every_five_minutes():
    cron = Cron("*/5 * * * *")
    assert cron.first(at("2026-01-01T12:01:30")) == at("2026-01-01T12:05:00")
    assert cron.first(at("2026-01-01T12:05:00")) == at("2026-01-01T12:10:00")
    assert cron.after(at("2026-01-01T12:05:00"), at("2026-01-01T12:05:03")) == (at("2026-01-01T12:10:00"), 0)


@pytest.mark.parametrize(
    ("expression", "plain", "first"),
    [
        ("@daily", "0 0 * * *", "2026-01-02T00:00"),
        (" @Weekly", "0 0 * * 0", "2026-01-04T00:00"),
        ("0 9 * * sat-sun", "0 9 * * sat,sun", "2026-01-03T09:00"),
        ("0 0 9 * * wed,6-1", "0 0 9 * * wed,sat,sun,mon", "2026-01-03T09:00"),
        ("0 0 1 Nov-Feb *", "0 0 1 nov,dec,jan,feb *", "2026-02-01T00:00"),
        ("0  9 * * 5-7", "0  9 * * 5-7", "2026-01-02T09:00"),
    ],
)
def test_nicknames_and_wrapping_ranges_have_a_plain_form(expression, plain, first):
    assert (plain_cron(expression), Cron(expression).first(at("2026-01-01T12:00"))) == (plain, at(first))


@pytest.mark.parametrize(
    ("expression", "warnings"),
    [("*/90 * * * *", 1), ("*/45 * * * *", 1), ("0 */36 * * *", 1), ("0 0 */45 * *", 1), ("*/60 */6 */2 * *", 0)],
)
def test_a_step_with_other_intervals_than_it_seems_gets_one_warning(expression, warnings, caplog):
    plain_cron.cache_clear()
    assert Cron(expression, is_stored=True).first(0) == Cron(expression, is_stored=True).first(0)
    assert caplog.text.count("starts again each") == warnings


def test_missed_occurrences_are_counted():
    cron = Cron("*/5 * * * *")
    assert cron.after(at("2026-01-01T12:05:00"), at("2026-01-01T12:17:00")) == (at("2026-01-01T12:20:00"), 2)


def test_a_clock_that_goes_back_a_little_repeats_nothing():
    cron = Cron("0 12 * * *")
    assert cron.after(at("2026-01-01T12:00:00"), at("2026-01-01T11:59:58")) == (at("2026-01-02T12:00:00"), 0)


def test_a_long_sleep_is_not_walked_through():
    now = at("2030-01-01T00:00:00")
    due, missed = Cron("* * * * * *").after(at("2026-01-01T00:00:00"), now)
    assert (due, missed) == (now + 1.0, 1000)


def test_hours_follow_the_time_zone():
    assert Cron("30 9 * * *", "Europe/Berlin").first(at("2026-07-01T00:00:00")) == at("2026-07-01T07:30:00")
    assert Cron("30 9 * * *", "Europe/Berlin").first(at("2026-01-01T00:00:00")) == at("2026-01-01T08:30:00")


def test_an_hour_that_is_leapt_over_is_not_a_run_lost():
    # At 2:00 on 29 March 2026 the clocks of Berlin go to 3:00.
    cron = Cron("30 2 * * *", "Europe/Berlin")
    assert cron.first(at("2026-03-28T12:00:00")) == at("2026-03-29T03:00:00", "Europe/Berlin")


def test_an_hour_that_comes_twice_is_one_run():
    cron = Cron("30 2 * * *", "Europe/Berlin")
    first = cron.first(at("2026-10-24T12:00:00"))
    assert cron.after(first, first)[0] == at("2026-10-26T02:30:00", "Europe/Berlin")


@pytest.mark.parametrize("expression", ["", "x", "* * * *", "61 * * * *", "0 0 30 2 *", "@reboot", "0 0 * * sat-x"])
def test_an_invalid_expression_is_refused(expression: str):
    with pytest.raises(ConfigError, match="cron="):
        Cron(expression)


@pytest.mark.parametrize("zone", ["Mars/Olympus", "../etc/passwd", "/etc/passwd", ""])
def test_an_invalid_time_zone_is_refused(zone: str):
    with pytest.raises(ConfigError, match="time zone"):
        Cron("* * * * *", zone)


@pytest.mark.parametrize(
    ("expression", "now_utc", "due_utc"),
    [
        ("30 2 * * *", "2026-10-25T00:10", "2026-10-25T00:30"),
        ("30 2 * * *", "2026-10-25T01:10", "2026-10-26T01:30"),
        ("0 30 2 * * *", "2026-10-25T00:30", "2026-10-26T01:30"),
        ("15,45 2,3 * * *", "2026-10-25T01:10", "2026-10-25T02:15"),
        ("*/30 * * * *", "2026-10-25T01:10", "2026-10-25T01:30"),
        ("20 30 2 * * *", "2026-03-29T00:10", "2026-03-29T01:00"),
    ],
)
def test_a_fixed_time_is_due_once_when_summer_time_ends_or_begins(expression, now_utc, due_utc):
    assert Cron(expression, "Europe/Berlin").first(at(now_utc)) == at(due_utc)
