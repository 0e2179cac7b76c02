"""Reads the `since=` and `until=` arguments: a time ago, a date, or an entry of the journal."""

import contextlib
import datetime
import re
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from fdn.durations import read_seconds
from fdn.errors import BadRequest, NotFound
from fdn.services.streams.consumers.messages import StreamAccess

__all__ = ("Moment", "read_moment", "resolve_moment")

Moment: TypeAlias = float | str | datetime.timedelta | datetime.date | Mapping[str, Any]
_EPOCH_MIN: Final = 1e9  # as a duration, this would be 31 years
_EPOCH_MAX: Final = 1e12
_JOURNAL_ID: Final = re.compile(r"journal:(.+)|([0-9a-f]{16}-.+)")


def read_moment(name: str, value: Any, now: float) -> float | str:
    """Return seconds since 1970, or the id of a journal entry. A date without a time zone is local.

    Raises:
        BadRequest: `value` names no moment.
    """
    with contextlib.suppress(ValueError, OverflowError, OSError):
        if type(value) is datetime.date:
            value = value.isoformat()
        if isinstance(value, str):
            value = value.removesuffix(" ago")
            if value.strip().lower() == "now":
                return now
            if found := _JOURNAL_ID.fullmatch(value.strip()):
                return found[1] or found[2]
            if re.match(r"\s*\d{4}-\d\d", value):
                value = datetime.datetime.fromisoformat(value.strip())
        if isinstance(value, datetime.datetime):
            return max(0.0, value.timestamp())
        seconds = read_seconds(value.get("at") if isinstance(value, Mapping) else value)
        is_span = isinstance(value, datetime.timedelta) or str(value).strip()[-1:].isalpha()
        if seconds >= 0 and not isinstance(value, bool):
            if is_span or seconds < _EPOCH_MIN:
                return max(0.0, now - seconds)
            if seconds < _EPOCH_MAX:
                return seconds
    hint = 'expected a time ago such as "2h", a date such as "2030-01-31T12:00", seconds since 1970, or "journal:ID"'
    raise BadRequest(f"{name}={value!r}", hint=hint)


async def resolve_moment(name: str, value: Moment, access: StreamAccess) -> float:
    """Return the seconds since 1970 of any moment.

    Raises:
        BadRequest: `value` names no moment.
        NotFound: No member has the journal entry.
    """
    moment = read_moment(name, value, access.wall())
    if not isinstance(moment, str):
        return moment
    query: dict[str, Any] = {"limit": 1000, "nodes": [moment.partition("-")[2]] if "-" in moment else None}
    while entries := (await access.ask("fdn.journal.read", query, access.timeout_s))["entries"]:
        for entry in entries:
            if entry["id"] == moment:
                return float(entry["at"])
        if entries[0]["at"] == query.get("until"):
            break
        query["until"] = entries[0]["at"]
    raise NotFound(f"{name}={value!r}: no member has this journal entry", hint="`fdn journal -o wide` shows the ids")
