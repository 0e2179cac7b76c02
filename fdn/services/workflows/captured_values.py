"""Detection of steps that a replay confuses, because a lambda or a partial hides their arguments. Pure.

A step's key has only the arguments of `flow.step`. Calls that differ only in *captured* values match their entries by
order. Captured values cannot join the key, because a correct workflow may capture a time or a client.
"""

import dataclasses
import datetime
import enum
import functools
import os
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from fdn.services.tasks.records import StepRow
from fdn.services.workflows.call_identity import Call

__all__ = ("CapturedValues", "captured_digest")

_PLAIN: Final = (str, int, enum.Enum, datetime.date, os.PathLike)
_ITEMS_MAX: Final = 16
_TEXT_CHARACTERS_MAX: Final = 1024


def captured_digest(function: Callable[..., Any]) -> int:
    """Return a checksum of the plain values in a closure, in a lambda's defaults or in a partial; 0 if it has none."""
    if isinstance(function, functools.partial):
        values = [*function.args, *function.keywords.values()]
    elif (cells := getattr(function, "__closure__", None)) or getattr(function, "__name__", "") == "<lambda>":
        values = [*map(_content, cells or ()), *(getattr(function, "__defaults__", None) or ())]
    else:
        return 0
    try:
        texts = [str(it)[:_TEXT_CHARACTERS_MAX] for value in values for it in _members(value) if isinstance(it, _PLAIN)]
    except Exception:  # a value without a text, such as a huge integer, must not fail the step
        return 0
    return zlib.crc32(repr(texts).encode()) if texts else 0


class CapturedValues:
    """The stored steps of one pass, by their captured values."""

    def __init__(self, steps: Iterable[StepRow]) -> None:
        self._keys: dict[tuple[str, int], list[str]] = {}
        for step in steps:
            if step.captured:
                self._keys.setdefault(_identity(step), []).append(step.key)

    def is_confused(self, row: StepRow, known: StepRow | None, calls: Mapping[str, Call]) -> bool:
        """Return whether a call misses the entry with its own captured values, and takes another entry or runs again.

        `known` is the entry that the call has taken. `calls` has the call that has taken each key.
        """
        if not self._keys or (known is not None and known.captured in (0, row.captured)):
            return False
        takers = (calls.get(key) for key in self._keys.get(_identity(row), ()))
        return any(known is not None if it is None else it.row.captured != row.captured for it in takers)


def _identity(step: StepRow) -> tuple[str, int]:
    """Return a step's key without its occurrence, and the checksum of its captured values."""
    return step.key.rpartition(":")[0], step.captured


def _content(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return None


def _members(value: Any) -> Iterable[object]:
    """Return the first members of a tuple or a dataclass, or else the value itself."""
    if isinstance(value, tuple):
        return value[:_ITEMS_MAX]
    if dataclasses.is_dataclass(value):
        names = [it.name for it in dataclasses.fields(value)[:_ITEMS_MAX]]
        # An attribute of an ORM's model may load a row, so read only the stored values.
        return [vars(value).get(it) if hasattr(value, "__dict__") else getattr(value, it) for it in names]
    return (value,)
