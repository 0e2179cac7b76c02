"""Durations as arguments of the public API: seconds, text such as "250ms", a `timedelta`, or `math.inf`."""

import math
from typing import TYPE_CHECKING, Any, Final, TypeAlias, overload

from fdn.errors import BadRequest

if TYPE_CHECKING:
    from datetime import timedelta

    Duration: TypeAlias = float | str | timedelta
else:
    Duration = float | str  # a program that passes no timedelta does not import datetime

__all__ = ("NO_LIMIT_S", "TTL_S_MAX", "Duration", "positive_seconds", "read_seconds", "refuse_months", "to_seconds")

NO_LIMIT_S: Final = 365 * 86_400.0  # stands for `math.inf`: in milliseconds it fits the wire, and no timer overflows
TTL_S_MAX: Final = 86_400.0  # the longest session that consensus grants


def read_seconds(value: Any) -> float:
    """Return the seconds of a duration in any form. The result may be negative or infinite.

    Raises:
        ValueError: `value` is not a duration.
    """
    if isinstance(value, str):
        from fdn.values.units import parse_duration  # a program that passes numbers does not import it

        return parse_duration(value)
    try:
        if hasattr(value, "dtype") and getattr(value.dtype, "kind", "") == "m":  # `float` ignores a timedelta64's unit
            value = value / value.dtype.type(1, "s")
        seconds = float(value.total_seconds() if hasattr(value, "total_seconds") else value)
    except TypeError, ValueError, OverflowError:
        seconds = math.nan
    if math.isnan(seconds):
        raise ValueError('expected seconds as a number, or a duration such as "250ms", "5s" or "1m30s"')
    return seconds


def positive_seconds(name: str, value: Duration) -> float:
    """Convert a time limit to seconds.

    Raises:
        BadRequest: `value` is not a duration above 0.
    """
    if (seconds := to_seconds(name, value, required=True)) <= 0:
        raise BadRequest(f"{name}={value!r}", hint="expected a number of seconds above 0; math.inf sets no limit")
    return seconds


def refuse_months(name: str, value: Duration | None) -> None:
    """Refuse an ambiguous duration for a period that may last months: "6M" could mean minutes or months.

    Raises:
        BadRequest: `value` is text such as "6M", or is text that is not a duration.
    """
    if isinstance(value, str):
        from fdn.values.units import parse_long_duration

        try:
            parse_long_duration(value)
        except ValueError as cause:
            raise BadRequest(f"{name}={value!r}: {cause}") from None


@overload
def to_seconds(
    name: str, value: Duration, *, error: type[Exception] = ..., longest: float | None = ..., required: bool = ...
) -> float: ...
@overload
def to_seconds(name: str, value: None, *, error: type[Exception] = ..., longest: float | None = ...) -> None: ...
def to_seconds(
    name: str,
    value: Duration | None,
    *,
    error: type[Exception] = BadRequest,
    longest: float | None = NO_LIMIT_S,
    required: bool = False,
) -> float | None:
    """Convert a duration argument to seconds. The caller checks the lower bound.

    Args:
        error: The exception to raise when `value` is not a duration.
        longest: The result for `math.inf`, and for anything from `NO_LIMIT_S` upwards. None keeps such values.
        required: Whether None is refused. Otherwise None is returned.
    """
    if value is None and not required:
        return None
    try:
        seconds = read_seconds(value)
    except ValueError as cause:
        raise error(f"{name}={value!r}: {cause}") from None
    return seconds if longest is None or seconds < NO_LIMIT_S else longest
