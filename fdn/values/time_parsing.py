"""Parses the points in time that users pass, such as `since` and `until`.

A *moment* is a time ago, a date, a time of day, seconds since 1970, or the id of a journal entry. The parser accepts
every time format that fdn prints. `read_start` accepts the same dates, but resolves incomplete ones into the future. A
date without a time zone is local time. The module does no I/O, and reads no clock.

A bare number could be several of these. The first matching rule decides:

1. Digits that form a valid compact date are that date: `20261227`, `202612271430`.
2. Text that looks like a partial or mistyped date is refused as ambiguous: "2026", "202612". An `int` skips this rule.
3. 0 sets no limit.
4. A number below `_EPOCH_MIN` is seconds ago: `3600`.
5. A number below `_EPOCH_MAX` is seconds since 1970: `1800000000`. A larger one is refused.
"""

import calendar
import contextlib
import datetime
import re
from collections.abc import Generator, Mapping
from typing import Any, Final, TypeAlias

from fdn.errors import BadRequest, NotFound
from fdn.values.durations import read_seconds
from fdn.values.text import unquote
from fdn.values.units import AmbiguousValue, format_duration, parse_long_duration

__all__ = ("Moment", "read_moment", "read_start", "search_journal")

Moment: TypeAlias = float | str | datetime.timedelta | datetime.date | Mapping[str, Any]

_HINT: Final = (
    'expected a time ago such as "2h", a date such as "2030-01-31T12:00", a time such as "14:30", seconds since 1970, '
    '"journal:ID", or 0 for no limit'
)
_START_HINT: Final = (
    'expected a datetime, seconds since 1970, "2030-01-31 12:00", "tomorrow 09:00" or "04:30"; pass a delay as after='
)
# seconds since 1970: the year 2286
_START_MAX: Final = 1e10
_DAYS_AHEAD: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_EPOCH_MIN: Final = 1e9  # from here on, a number is seconds since 1970; as a duration, it would be 31 years
_EPOCH_MAX: Final = 1e12
_YEAR_S: Final = 365 * 86_400.0
# an id after "journal:", or a bare id: 16 hex digits, a dash and the node
_JOURNAL_ID: Final = re.compile(r"journal:(.+)|([0-9a-f]{16}-.+)")
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DATE: Final = re.compile(
    r"(?P<year>\d{4})(?P<mark>[-/]?)(?P<month>\d\d)(?P=mark)(?P<day>\d\d)"
    rf"|(?P<named_day>\d\d?) (?P<name>{'|'.join(_MONTHS)})[a-z]*(?: (?P<named_year>\d{{4}})\b)?"
    r"|(?P<word>today|yesterday|tomorrow)"
)
_TIME: Final = re.compile(
    r"(?:(?P<hour>\d\d?)(?:[:.]?(?P<minute>\d\d)(?:[:.]?(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r" ?(?P<half>[ap]m)?)? ?(?P<zone>z|utc|gmt|[+-]\d\d(?::?\d\d)?)?"
)


def read_moment(name: str, value: Any, now: float) -> float | str:
    """Parse a moment, and return its seconds since 1970, or the id of a journal entry.

    Args:
        name: The parameter or option, for the error message. `until` and `--until` end a period; any other name begins
            one.
        value: The argument. 0 sets no limit: a period begins at the oldest record, or ends now.

    Raises:
        BadRequest: `value` is not a moment, or is ambiguous.
    """
    is_end = name.endswith("until")
    try:
        moment = _read(value, now, is_end)
    except AmbiguousValue as error:
        raise BadRequest(f"{name}={value!r}: {error}") from None
    except ValueError, OverflowError, OSError:
        raise BadRequest(f"{name}={value!r}", hint=_HINT) from None
    if isinstance(moment, str):
        return moment
    if not is_end and moment > now + 100 * _YEAR_S:
        raise BadRequest(f"{name}={value!r} lies more than a century ahead", hint=_HINT)
    return max(0.0, moment)


def read_start(name: str, value: Any, now: float) -> float:
    """Parse a start time, and return its seconds since 1970.

    A time without a date, or a date without a year, means its next occurrence. A duration is refused.

    Raises:
        BadRequest: `value` is not a point in time.
    """
    text = " ".join(unquote(value).lower().split()) if isinstance(value, str) else ""
    try:
        if (start := _read_date_and_time(text, now, is_ahead=True)) is None:
            moment = _read(value, now, False)
            # a result that changes with `now` is a duration, which is no start time
            if isinstance(moment, str) or (text != "now" and moment != _read(value, now + 1, False)):
                raise ValueError(value)
            start = moment
    except AmbiguousValue as error:
        raise BadRequest(f"{name}={value!r}: {error}", hint=_START_HINT) from None
    except ValueError, OverflowError, OSError:
        raise BadRequest(f"{name}={value!r} is not a point in time", hint=_START_HINT) from None
    if not 0 < start < min(_START_MAX, now + 100 * _YEAR_S):
        raise BadRequest(f"{name}={value!r} lies before 1970, or more than a century ahead", hint=_START_HINT)
    return start


def search_journal(name: str, entry_id: str) -> Generator[dict[str, Any], Mapping[str, Any], float]:
    """Find the time of a journal entry, without doing I/O.

    The generator yields the payloads of `fdn.journal.read` requests, and the caller sends the replies in.

    Raises:
        NotFound: No member has the entry.
    """
    query: dict[str, Any] = {"limit": 1000, "nodes": [entry_id.partition("-")[2]] if "-" in entry_id else None}
    # page backwards in time; the first entry of a page is its oldest
    while entries := (yield query)["entries"]:
        for entry in entries:
            if entry["id"] == entry_id:
                return float(entry["at"])
        # the page reaches no further back than the last one
        if entries[0]["at"] == query.get("until"):
            break
        query = query | {"until": entries[0]["at"]}
    raise NotFound(f"{name}={entry_id!r}: no member has this journal entry", hint="`fdn journal -o wide` shows the ids")


def _read(value: Any, now: float, is_end: bool) -> float | str:
    """Return the seconds since 1970 or the journal id of any moment. `is_end` says that the moment ends a period."""
    # a record, such as a journal entry, stands for its time
    if isinstance(value, Mapping):
        value = value.get("at")
    if isinstance(value, datetime.datetime):
        return value.timestamp()
    if isinstance(value, datetime.date):
        return datetime.datetime.combine(value, datetime.time()).timestamp()
    if isinstance(value, str):
        return _read_text(" ".join(unquote(value).split()), now, is_end)
    if type(value) is int and value > 0 and (at := _read_compact_date(str(value))) is not None:
        return at
    if isinstance(value, bool) or (seconds := read_seconds(value)) < 0:
        raise ValueError(value)
    return now - seconds if isinstance(value, datetime.timedelta) else _read_number(seconds, now, is_end)


def _read_text(text: str, now: float, is_end: bool) -> float | str:
    if found := _JOURNAL_ID.fullmatch(text):
        return found[1] or found[2]
    if text.lower() == "now":
        return now
    if text.lower().endswith(" ago"):
        return now - parse_long_duration(text[:-4])
    if re.fullmatch("[0-9]+", text):
        if (at := _read_compact_date(text)) is not None:
            return at
        _refuse_partial_date(text, now)
    elif (at := _read_date_and_time(text.lower(), now, is_end=is_end)) is not None:
        return at
    # an ISO week date, such as 2030-W05-4
    elif re.match(r"\d{4}-W", text):
        return datetime.datetime.fromisoformat(text).timestamp()
    seconds = parse_long_duration(text)
    # with a unit, the text is always a time ago
    return now - seconds if text[-1].isalpha() else _read_number(seconds, now, is_end)


def _read_number(seconds: float, now: float, is_end: bool) -> float:
    """Interpret a number as seconds ago if it is small, and as seconds since 1970 otherwise."""
    # 0 sets no limit: a period begins in 1970, or ends now (below)
    if seconds == 0 and not is_end:
        return 0.0
    if seconds < _EPOCH_MIN:
        return now - seconds
    if seconds >= _EPOCH_MAX:  # probably milliseconds
        raise ValueError(seconds)
    return seconds


def _read_compact_date(digits: str) -> float | None:
    """Read 20261227, 202612271430 or 20261227143005."""
    if re.fullmatch(r"(19[7-9]|2[01]\d)\d{5}(\d{4}|\d{6})?", digits):
        with contextlib.suppress(ValueError):
            return datetime.datetime.fromisoformat(f"{digits[:8]}T{digits[8:] or '00'}").timestamp()
    return None


def _refuse_partial_date(digits: str, now: float) -> None:
    """Raise `AmbiguousValue` if a number could be a year, a month, a mistyped date, or a date with an hour."""
    number = int(digits)
    # round numbers, multiples of 100 here and of 3600 below, are taken as seconds
    if re.fullmatch(r"20[1-9]\d(0[1-9]|1[0-2])?", digits) and number % 100:
        date = f"{digits[:4]}-{digits[4:] or '01'}-01"
    elif re.fullmatch(r"20[1-9]\d{5}", digits) and number % 3600:
        date = f"{digits[:4]}-MM-DD"
    elif len(digits) == 10 and _read_compact_date(f"{digits}00") and number > now + _YEAR_S:
        date = f"{digits[:8]}T{digits[8:]}:00"
        raise AmbiguousValue(f"it is ambiguous; write {date} for a date, or {digits}.0 for seconds since 1970")
    else:
        return
    raise AmbiguousValue(f"it is ambiguous; write {date} for a date, or {format_duration(number)} for seconds ago")


def _read_date_and_time(text: str, now: float, *, is_end: bool = False, is_ahead: bool = False) -> float | None:
    """Return the seconds since 1970 of a date, a time of day, or both. Return None if `text` has another form.

    `is_end` says that the time ends a period. `is_ahead` resolves a missing date or year into the future.
    """
    date = _DATE.match(text)
    if date is None and not re.match(r"\d\d?(:\d\d| ?[ap]m)", text):
        return None
    rest = text[date.end() :] if date else text
    if date and date["mark"] == "" and rest[:1] not in ("t", " ", "-"):  # 1800000000.5 is a number
        return None
    if re.fullmatch(r"-\d\d:\d\d", rest):
        raise AmbiguousValue(f"it is ambiguous; write T{rest[1:]} for a time of day, or T00:00{rest} for a time zone")
    if (time := _TIME.fullmatch(re.sub(r"^,?[t _-]", "", rest))) is None:
        return None
    hour, minute, second = (int(time[part] or 0) for part in ("hour", "minute", "second"))
    if time["half"]:
        if not 1 <= hour <= 12:
            return None
        hour = hour % 12 + 12 * (time["half"] == "pm")
    # the named zones z, utc and gmt all mean +00
    offset = time["zone"] and ("+00" if time["zone"].isalpha() else time["zone"])
    zone = datetime.time.fromisoformat(f"00{offset}").tzinfo if offset else None
    if date and date["word"] == "tomorrow" and not is_ahead:
        return None
    day = _day(date, datetime.datetime.fromtimestamp(now, zone).date(), is_ahead)
    local = datetime.datetime.combine(day, datetime.time(hour, minute, second), zone)
    if is_ahead and date is None and local.timestamp() < now:
        local += datetime.timedelta(days=1)
    at = local.timestamp()
    fraction = time["fraction"] or "0"
    # fdn truncates printed times to milliseconds. A period that ends at such a time must include the printed record.
    return at + float(f"0.{fraction}{'999' * (is_end and len(fraction) == 3)}")


def _day(date: re.Match[str] | None, today: datetime.date, is_ahead: bool) -> datetime.date:
    """Return the day of a matched date. A missing year is its next occurrence if `is_ahead`, or else its latest."""
    if date is None or date["word"]:
        return today + datetime.timedelta(days=_DAYS_AHEAD[date["word"]] if date else 0)
    if date["year"]:
        return datetime.date(int(date["year"]), int(date["month"]), int(date["day"]))
    month, day = _MONTHS.index(date["name"]) + 1, int(date["named_day"])
    if date["named_year"]:
        year = int(date["named_year"])
    elif is_ahead:
        year = today.year + ((month, day) < (today.month, today.day))
        while (month, day) == (2, 29) and not calendar.isleap(year):
            year += 1
    else:  # the dashboard prints no year
        year = today.year - ((month, day) > (today.month, today.day))
    return datetime.date(year, month, day)
