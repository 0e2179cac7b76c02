"""Declares the dataclass fields of settings with their ranges and choices, and converts and validates their values."""

import copy
import dataclasses
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from fdn.values.durations import NO_LIMIT_S, Duration, read_seconds
from fdn.values.text import trim, unquote
from fdn.values.text_files import user_path

__all__ = (
    "TEMPORARY",
    "Seconds",
    "check_field",
    "duration",
    "is_path",
    "one_of",
    "read_field",
    "with_absolute_paths",
    "within",
)

TEMPORARY: Final = ":temp:"  # as `data_dir`: a new folder that is removed when its node stops
_KINDS: Final[dict[object, str]] = {
    float: "a number",
    int: "a whole number",
    str: "a string",
    bool: "true or false",
    tuple[str, ...]: "a list of strings",
}

if TYPE_CHECKING:

    class Seconds:
        """Tells type checkers that a field accepts any duration, and holds seconds."""

        def __get__(self, instance: object, owner: object) -> float: ...
        def __set__(self, instance: object, value: Duration) -> None: ...

else:
    Seconds = float


def within[T: (int, float)](default: T, low: T, high: T) -> T:
    """Declare a numeric field with its range. The result is typed as the number, which is what an instance holds."""
    value: T = dataclasses.field(default=default, metadata={"low": low, "high": high})
    return value


def duration(default: float, low: float, high: float) -> Seconds:
    """Declare a duration field with its range, in seconds."""
    return cast(Seconds, dataclasses.field(default=default, metadata={"low": low, "high": high, "seconds": True}))


def one_of(default: str, *others: str) -> str:
    """Declare a string field with its choices. The first choice is the default."""
    value: str = dataclasses.field(default=default, metadata={"choices": (default, *others)})
    return value


def is_path(name: str) -> bool:
    """Return whether the setting with this name holds a path."""
    return name.endswith(("_dir", "_file", "_topologies"))


def with_absolute_paths[SectionT](section: SectionT) -> SectionT:
    """Return settings whose paths name the same files after a change of the working directory.

    Settings without a relative path are returned as they are.
    """
    changed: dict[str, object] = {}
    for field in dataclasses.fields(section):  # type: ignore[arg-type]
        value = getattr(section, field.name)
        if isinstance(value, str):
            if (is_path(field.name) or field.name == "dir") and _is_relative(value):
                changed[field.name] = str(Path(value).absolute())
        elif isinstance(value, Mapping):
            tables = {name: with_absolute_paths(it) for name, it in value.items() if dataclasses.is_dataclass(it)}
            if any(it is not value[name] for name, it in tables.items()):
                changed[field.name] = {**value, **tables}
        elif dataclasses.is_dataclass(value) and (inner := with_absolute_paths(value)) is not value:
            changed[field.name] = inner
    if changed:
        section = copy.copy(
            section
        )  # `dataclasses.replace` would check the working directory's name like a user's text
        for name, value in changed.items():
            object.__setattr__(section, name, value)
    return section


def _is_relative(path: str) -> bool:
    return path not in ("", TEMPORARY) and not path.startswith(("/", "~"))


def read_field(field: dataclasses.Field[Any], value: object) -> object:
    """Convert a value from a file, a variable, a flag or Python to its field's form. `check_field` validates it.

    The field's name gives the unit: `_bytes` is a size, and a final `_s` is a duration. An infinite duration becomes
    the top of the field's range.

    Raises:
        ValueError: The value is not the duration, size, number or path that the field takes.
    """
    name, kind = field.name, field.type
    if value is field.default or isinstance(value, bool):
        return value
    if kind is float and ("seconds" in field.metadata or name.endswith("_s")) and not name.endswith("_per_s"):
        if isinstance(value, str) and field.metadata.get("high", 0) >= NO_LIMIT_S:
            from fdn.values.units import parse_long_duration

            value = parse_long_duration(value)
        seconds = value if isinstance(value, int | float) else read_seconds(value)
        return field.metadata.get("high", seconds) if seconds == math.inf else seconds
    if kind is str and is_path(name) and isinstance(value, str | os.PathLike):
        return user_path(value)
    if isinstance(value, list | tuple):
        return tuple(trim(item) if isinstance(item, str) else item for item in value)
    if not isinstance(value, str):
        return value
    text = unquote(value)
    if kind not in (int, float):
        return text.lower() if "choices" in field.metadata else text
    from fdn.values.units import parse_number, parse_size  # a program that passes numbers does not import it

    if kind is int and "bytes" in name:
        return parse_size(text)
    if kind is float and "bytes" in name and text[-1:].isalpha():
        return float(parse_size(text.removesuffix("/s")))
    return parse_number(text) if kind is float else text


def check_field(key: str, field: dataclasses.Field[Any], value: object) -> None:
    """Validate a value against the type, range and choices of its field.

    Raises:
        ValueError: The value is invalid. The message says what is expected.
    """
    kind = field.type
    if kind is float:
        has_right_type = isinstance(value, int | float) and not isinstance(value, bool)
    elif kind is int:
        has_right_type = isinstance(value, int) and not isinstance(value, bool)
    elif kind in (str, bool):
        has_right_type = type(value) is kind
    else:
        has_right_type = isinstance(value, tuple) and all(isinstance(item, str) for item in value)
    if not has_right_type:
        raise ValueError(f"expected {_KINDS[kind]}")
    if key == "data_dir" and value != TEMPORARY and re.fullmatch(r":\w+:", str(value)):
        raise ValueError(f'expected a folder, or "{TEMPORARY}" for data that ends with the node')
    if "low" in field.metadata:
        low, high = field.metadata["low"], field.metadata["high"]
        if not low <= value <= high:  # NaN is in no range
            from fdn.values.units import format_size

            written = f" ({format_size(low)} to {format_size(high)})" if "_bytes" in key else ""
            raise ValueError(
                f"expected {low:g} to {high:g}{written}" if kind is float else f"expected {low} to {high}{written}"
            )
    if "choices" in field.metadata and value not in field.metadata["choices"]:
        raise ValueError("expected " + " or ".join(f'"{choice}"' for choice in field.metadata["choices"] if choice))
