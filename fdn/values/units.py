"""Parses and formats the numbers, durations ("250ms", "1m30s") and sizes ("64KiB") of settings and commands."""

import math
import re
from typing import Final

from fdn.values.text import unquote

__all__ = (
    "AmbiguousValue",
    "format_duration",
    "format_size",
    "parse_duration",
    "parse_long_duration",
    "parse_number",
    "parse_share",
    "parse_size",
)

# the units that `format_duration` writes; `_UNIT_NAMES` has all that are read
_SECONDS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_UNIT_NAMES: Final = {
    name: seconds
    for names, seconds in {
        "us \u03bcs usec microsecond microseconds": 1e-6,
        "ms msec msecs millisecond milliseconds": 1e-3,
        "s sec secs second seconds": 1.0,
        "m min mins minute minutes": 60.0,
        "h hr hrs hour hours": 3600.0,
        "d day days": 86400.0,
        "w week weeks": 604800.0,
    }.items()
    for name in names.split()
}
_NO_LIMIT: Final = ("inf", "infinity", "forever", "unlimited")
# digits with optional underscores, and a decimal point or comma; it captures one group
_NUMBER: Final = r"([0-9]+(?:_[0-9]+)*(?:[.,][0-9]+)?|\.[0-9]+)"
_DURATION_PART: Final = re.compile(_NUMBER + r"\s*([a-z\u03bc]+)\s*")
_BYTES: Final = {"B": 1, "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3, "TiB": 1024**4}
# lower case, with and without the final B: "kib" and "ki"; the empty unit means bytes
_SIZE_NAMES: Final = {"byte": 1, "bytes": 1} | {
    name.lower(): size for unit, size in _BYTES.items() for name in (unit, unit.removesuffix("B"))
}
_SIZE: Final = re.compile(_NUMBER + r"\s*([a-z]*)")
# A value with more digits than a double holds exactly is a typo or an attack, and is refused.
_CHARACTERS_MAX: Final = 32
# these units are refused; their days serve only the suggestion in the error message
_CALENDAR_DAYS: Final = {"mo": 30, "mon": 30, "month": 30, "months": 30, "y": 365, "yr": 365, "year": 365, "years": 365}


class AmbiguousValue(ValueError):
    """A value can be interpreted in two ways. The message names both."""


def parse_number(text: str, expected: str = "expected a number") -> float:
    """Parse a finite number with a decimal point or a decimal comma.

    Raises:
        ValueError: The text is not a number; `expected` is the message. A comma that may separate thousands raises
            `AmbiguousValue`.
    """
    text = unquote(text)
    if re.fullmatch(r"\+?[1-9][0-9]{0,2},[0-9]{3}", text):
        raise AmbiguousValue(
            f"{text} is ambiguous; write {text.replace(',', '')} or {text.replace(',', '.').rstrip('0').rstrip('.')}"
        )
    try:
        number = float(text.replace(",", "."))
    except ValueError:
        number = math.nan
    if not (text.isascii() and math.isfinite(number)):
        raise ValueError(expected)
    return number


def parse_share(text: str) -> float:
    """Parse a fraction that is written as 0.2 or 20%.

    Raises:
        ValueError: The text is not a number.
    """
    text = unquote(text)
    return parse_number(text.removesuffix("%")) / (100 if text.endswith("%") else 1)


def parse_duration(text: str) -> float:
    """Parse a duration, and return its seconds.

    A bare number is in seconds. Units go from the largest to the smallest, each at most once. "inf" is `math.inf`.
    Letter case and blanks around units do not matter.

    Raises:
        ValueError: The text is not a duration. The message says what is expected.
    """
    expected = 'expected seconds as a number, or a duration such as "250ms", "5s" or "1m30s"'
    text = unquote(text).casefold()
    if text in _NO_LIMIT:
        return math.inf
    if len(text) > _CHARACTERS_MAX or text.startswith("-"):
        raise ValueError(expected)
    if not text[-1:].isalpha():
        return parse_number(text, expected)
    if (whole := _DURATION_PART.fullmatch(text)) and whole[2] in _CALENDAR_DAYS:
        days = parse_number(whole[1]) * _CALENDAR_DAYS[whole[2]]
        raise ValueError(f'{expected}; months and years have no fixed length, so write days: "{days:g}d"')
    parts = [(number, _UNIT_NAMES.get(unit, 0.0)) for number, unit in _DURATION_PART.findall(text)]
    units = [unit for _, unit in parts]
    # refuse leftover text, an unknown unit (0.0), and units that repeat or do not descend
    if _DURATION_PART.sub("", text) or not all(units) or units != sorted(set(units), reverse=True):
        raise ValueError(expected)
    return math.fsum(parse_number(number) * unit for number, unit in parts)


def parse_long_duration(text: str) -> float:
    """Parse a duration that may last months, such as a retention, and return its seconds.

    "6M" is refused as ambiguous: `parse_duration` reads six minutes, but NATS and others read six months.

    Raises:
        ValueError: The text is not a duration, its only unit is a capital M, or it may be a date, such as 20261227.
    """
    seconds = parse_duration(text)
    if re.fullmatch(r"20\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])", digits := unquote(text)):
        raise AmbiguousValue(f"{digits} is ambiguous; write {digits}s for seconds, because a date is no duration")
    # N minutes are 60 N seconds, and N months 30 N days: hence `seconds / 2` in the message
    if seconds and (found := re.fullmatch(_NUMBER + r"\s*M", unquote(text))):
        raise AmbiguousValue(
            f"{found[0]} is ambiguous; write {found[1]}m for minutes, or {seconds / 2:g}d for months of 30 days"
        )
    return seconds


def parse_size(text: str) -> int:
    """Parse a size, and return its bytes. A bare number is in bytes, and the units are powers of 1024.

    Raises:
        ValueError: The text is not a size. The message says what is expected.
    """
    expected = 'expected a whole number of bytes, or a size such as "64KiB" or "8MiB"'
    match = _SIZE.fullmatch(unquote(text).lower()) if len(text) <= _CHARACTERS_MAX else None
    if match is None:
        raise ValueError(expected)
    number, unit = match.groups()
    if unit not in _SIZE_NAMES:
        if unit in {"k", "kb", "m", "mb", "g", "gb", "t", "tb"}:
            # 8MB may mean 8 000 000 or 8 388 608 bytes; a guess here would surprise half of the readers.
            raise ValueError(f'{expected}; units are powers of 1024 and written so: "{number}{unit[0].upper()}iB"')
        raise ValueError(expected)
    size = parse_number(number) * _SIZE_NAMES[unit]
    # the point in "1.000" may separate thousands
    if not size.is_integer() or (_SIZE_NAMES[unit] == 1 and number.endswith(".000")):
        raise ValueError(expected)
    # integer arithmetic keeps a size exact that a float would round
    return int(number) * _SIZE_NAMES[unit] if number.isdigit() else int(size)


def format_duration(seconds: float) -> str:
    """Format a duration so that `parse_duration` can read it. Below two minutes, it has three significant digits."""
    if seconds == 0:
        return "0s"
    if seconds >= 120:
        whole = round(seconds)
        parts = []
        for unit in ("d", "h", "m", "s"):
            count, whole = divmod(whole, int(_SECONDS[unit]))
            if count:
                parts.append(f"{count}{unit}")
        return "".join(parts)
    unit = "s" if seconds >= 1 else "ms" if seconds >= 1e-3 else "us"
    # the second formatting turns "1e+03" into "1000"
    return f"{float(f'{seconds / _SECONDS[unit]:.3g}'):g}{unit}"


def format_size(size: int) -> str:
    """Format a size for people, exactly if possible: 65536 is "64KiB", 1000 is "1000B", 1500000 is "1.4MiB"."""
    unit = max((unit for unit in _BYTES if _BYTES[unit] <= max(size, 1)), key=_BYTES.__getitem__)
    value = size / _BYTES[unit]
    return f"{int(value)}{unit}" if value.is_integer() else f"{value:.1f}{unit}"
